{{- with print (include "keystead.wrongNames" .) (include "keystead.wrongValues" .) }}
{{- fail (print "These values cannot work:" .) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
{{ include "keystead.metadata" (dict "root" . "suffix" "-config") }}
data:
  config.hcl: |
    {{- (include "keystead.settings" . | fromYaml).config | nindent 4 }}
