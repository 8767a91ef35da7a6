{{- $account := .Values.server.serviceAccount }}
{{- $name := include "keystead.serviceAccount" . }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
{{ include "keystead.metadata" (dict "root" . "name" $name "labels" $account.extraLabels "annotations" $account.annotations) }}
{{- if $account.createSecret }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
{{ include "keystead.metadata" (dict "root" . "name" $name "suffix" "-token" "annotations" (dict "kubernetes.io/service-account.name" $name)) }}
{{- end }}
{{- end }}
{{- if $account.serviceDiscovery.enabled }}
{{- $fullname := include "keystead.fullname" . }}
---
# With `service_registration "kubernetes"`, a node labels its pod with its state.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "keystead.metadata" (dict "root" . "suffix" "-pod-labels") }}
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames:
      {{- range until (include "keystead.replicas" . | int) }}
      - {{ $fullname }}-{{ . }}
      {{- end }}
    verbs: [patch]
  {{- if regexMatch `\bauto_join\b` (include "keystead.settings" . | fromYaml).code }}
  # With `auto_join`, it also searches for the other pods.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "keystead.metadata" (dict "root" . "suffix" "-pod-labels") }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $fullname }}-pod-labels }
subjects:
  - { kind: ServiceAccount, name: {{ $name }} }
{{- end }}
{{- if .Values.server.authDelegator.enabled }}
{{- /* These objects have no namespace, so their name has it. */}}
{{- $role := printf "%s-%s-auth" (include "keystead.namespace" .) (include "keystead.fullname" .) }}
---
# The auth method kubernetes reviews tokens, reads the labels of namespaces for selectors, and
# checks at a renewal that the service account still exists.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "keystead.labels" . | nindent 4 }}
rules:
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  - { apiGroups: [""], resources: [namespaces, serviceaccounts], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "keystead.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ include "keystead.namespace" . }} }
{{- end }}
