{{- with .Values.server.networkPolicy }}
{{- if .enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "keystead.metadata" (dict "root" $) }}
spec:
  podSelector:
    matchLabels: {{- include "keystead.labels" $ | nindent 6 }}
  ingress:
    - ports: [{ port: 8200 }, { port: 8201 }]
      from:
        - podSelector:
            matchLabels: {{- include "keystead.labels" $ | nindent 14 }}
    {{- if $.Values.server.kes.enabled }}
    - ports: [{ port: 7373 }]
      {{- with $.Values.server.kes.from }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- with .ingress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with .egress }}
  egress: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
