{{- $settings := include "keystead.settings" . | fromYaml }}
{{- $selectors := dict "release" "prometheus" }}
{{- if include "keystead.hasMonitor" . }}
{{- with .Values.serverTelemetry.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "keystead.metadata" (dict "root" $ "labels" (.selectors | default $selectors)) }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "keystead.labels" $ | nindent 6 }}
      keystead-internal: "true"
  endpoints:
    - port: api
      path: /v1/sys/metrics
      params: { format: [prometheus] }
      scheme: {{ $settings.scheme }}
      {{- with include "keystead.fields" (pick . "interval" "scrapeTimeout" "authorization" "tlsConfig") }}
      {{- nindent 6 . }}
      {{- end }}
      {{- if and (eq $settings.scheme "https") (not .tlsConfig) }}
      tlsConfig:
        {{- if $settings.usesSecret }}
        serverName: {{ include "keystead.fullname" $ }}.{{ include "keystead.namespace" $ }}.svc
        ca: { secret: { name: {{ $.Values.server.tlsSecret }}, key: ca.crt } }
        {{- else if .authorization }}
        {{- fail "Set serverTelemetry.serviceMonitor.tlsConfig, so that Prometheus sends its token only to this server." }}
        {{- else }}
        # The chart does not know the CA of this certificate. Prometheus sends no token.
        insecureSkipVerify: true
        {{- end }}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.serverTelemetry.prometheusRules }}
{{- if and .rules (or .enabled ($.Values.global.serverTelemetry).prometheusOperator) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "keystead.metadata" (dict "root" $ "labels" (.selectors | default $selectors)) }}
spec:
  groups:
    - name: {{ include "keystead.fullname" $ }}
      rules: {{- toYaml .rules | nindent 8 }}
{{- end }}
{{- end }}
