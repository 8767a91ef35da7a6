{{- /* A service for clients. `values` has the names of server.service. */}}
{{- define "keystead.service" }}
{{- $values := .values }}
{{- $type := $values.type | default "ClusterIP" }}
{{- $fields := pick $values "clusterIP" "ipFamilyPolicy" "ipFamilies" "publishNotReadyAddresses" }}
{{- $port := dict "name" "api" "port" (int $values.port) "targetPort" $values.targetPort }}
{{- if ne $type "ClusterIP" }}
{{- $_ := merge $fields (pick $values "externalTrafficPolicy") }}
{{- $_ := set $port "nodePort" (int $values.nodePort) }}
{{- end }}
{{- if eq $type "LoadBalancer" }}
{{- $_ := merge $fields (pick $values "loadBalancerIP" "loadBalancerSourceRanges") }}
{{- end -}}
apiVersion: v1
kind: Service
{{ include "keystead.metadata" (dict "root" .root "suffix" .suffix "annotations" $values.annotations) }}
spec:
  type: {{ $type }}
  {{- with include "keystead.fields" $fields }}
  {{- nindent 2 . }}
  {{- end }}
  selector: {{- include "keystead.labelsWith" (list .root .selector) | nindent 4 }}
  ports:
    - {{ include "keystead.fields" $port | indent 6 | trim }}
    {{- if and .root.Values.server.kes.enabled (not .suffix) }}
    - { name: kes, port: 7373 }
    {{- end }}
{{- end }}
{{- $service := .Values.server.service -}}

# Host names of the pods, also of those that are sealed.
apiVersion: v1
kind: Service
{{ include "keystead.metadata" (dict "root" . "suffix" "-internal" "labels" (dict "keystead-internal" "true")) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- with include "keystead.fields" (pick $service "ipFamilyPolicy" "ipFamilies") }}
  {{- nindent 2 . }}
  {{- end }}
  selector: {{- include "keystead.labels" . | nindent 4 }}
  ports:
    - { name: api, port: 8200 }
    - { name: cluster, port: 8201 }
{{- if $service.enabled }}
---
# For clients: all unsealed nodes.
{{ include "keystead.service" (dict "root" . "values" $service) }}
{{- range $name, $active := dict "active" "true" "standby" "false" }}
{{- $own := get $service $name }}
{{- if and $own.enabled (eq (include "keystead.mode" $) "ha") }}
{{- $values := omit $service "type" "annotations" "clusterIP" "nodePort" "loadBalancerIP" }}
{{- $nodePort := get $service (print $name "NodePort") }}
{{- /* Only with settings of its own does this service get the type and the annotations of the main one. */}}
{{- if or $own.annotations $nodePort }}
{{- $annotations := dict }}
{{- range compact (list $own.annotations $service.annotations) }}
{{- $_ := merge $annotations (include "keystead.yaml" (list $ .) | fromYaml) }}
{{- end }}
{{- $_ := merge $values (dict "type" $service.type "nodePort" $nodePort "annotations" $annotations) }}
{{- end }}
---
{{ include "keystead.service" (dict "root" $ "suffix" (print "-" $name) "values" $values "selector" (dict "vault-active" $active)) }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.ui }}
{{- if eq (toString .enabled) "true" }}
{{- $renamed := dict "type" .serviceType "port" .externalPort "nodePort" .serviceNodePort
    "ipFamilyPolicy" .serviceIPFamilyPolicy "ipFamilies" .serviceIPFamilies }}
---
{{ include "keystead.service" (dict "root" $ "suffix" "-ui" "values" (merge $renamed .)) }}
{{- end }}
{{- end }}
