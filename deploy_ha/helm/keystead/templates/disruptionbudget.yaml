{{- with .Values.server.ha.disruptionBudget }}
{{- if .enabled }}
# A drain of machines stops one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "keystead.metadata" (dict "root" $) }}
spec:
  maxUnavailable: {{ kindIs "invalid" .maxUnavailable | ternary 1 .maxUnavailable }}
  selector:
    matchLabels: {{- include "keystead.labels" $ | nindent 6 }}
{{- end }}
{{- end }}
