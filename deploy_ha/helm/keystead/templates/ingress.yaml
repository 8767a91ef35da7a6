{{- /* Without the service for clients, the internal one is the backend. */}}
{{- $service := print (include "keystead.fullname" .) (.Values.server.service.enabled | ternary "" "-internal") }}
{{- with $ingress := .Values.server.ingress }}
{{- if .enabled }}
{{- /* Values for Vault's chart expect its default, HTTP, and lack this annotation. */}}
{{- $annotations := .annotations }}
{{- $given := include "keystead.yaml" (list $ .annotations) | fromYaml }}
{{- $protocol := "nginx.ingress.kubernetes.io/backend-protocol" }}
{{- if and (eq (include "keystead.settings" $ | fromYaml).scheme "https") (not (hasKey $given $protocol)) }}
{{- $annotations = set $given $protocol "HTTPS" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "keystead.metadata" (dict "root" $ "labels" .labels "annotations" $annotations) }}
spec:
  {{- with include "keystead.fields" (pick . "ingressClassName" "tls") }}
  {{- nindent 2 . }}
  {{- end }}
  rules:
    {{- range required "server.ingress.hosts is empty. Add an entry with `host`." (.hosts | default nil) }}
    - host: {{ .host | default "" | quote }}
      http:
        paths:
          {{- with $ingress.extraPaths }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          {{- range .paths | default (list "/") }}
          - path: {{ . }}
            pathType: {{ $ingress.pathType }}
            backend: { service: { name: {{ $service }}, port: { name: api } } }
          {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.server.route }}
{{- if .enabled }}
---
apiVersion: route.openshift.io/v1
kind: Route
{{ include "keystead.metadata" (dict "root" $ "labels" .labels "annotations" .annotations) }}
spec:
  {{- with include "keystead.fields" (pick . "host" "tls") }}
  {{- nindent 2 . }}
  {{- end }}
  to: { kind: Service, name: {{ $service }} }
  port: { targetPort: api }
{{- end }}
{{- end }}
