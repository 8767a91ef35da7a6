{{- define "keystead.name" -}}
{{ .Values.nameOverride | default "keystead" }}
{{- end }}

{{/* Name of the objects. With nameOverride, it is formed as in Vault's chart. */}}
{{- define "keystead.fullname" -}}
{{- $suffix := .Values.nameOverride | default "" }}
{{- $name := contains $suffix .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $suffix) }}
{{- .Values.fullnameOverride | default $name }}
{{- end }}

{{- define "keystead.namespace" -}}
{{ .Values.global.namespace | default .Release.Namespace }}
{{- end }}

{{- define "keystead.serviceAccount" -}}
{{- $account := .Values.server.serviceAccount }}
{{- $account.name | default ($account.create | ternary (include "keystead.fullname" .) "default") }}
{{- end }}

{{/* Labels of all objects, which also select the pods. */}}
{{- define "keystead.labels" -}}
app.kubernetes.io/name: {{ include "keystead.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
component: server
{{- end }}

{{/* Domain of the pods' host names. */}}
{{- define "keystead.domain" -}}
{{ include "keystead.fullname" . }}-internal.{{ include "keystead.namespace" . }}.svc
{{- end }}

{{/* The scheme that global.tlsDisable asks for. Templates use that of "keystead.settings". */}}
{{- define "keystead.scheme" -}}
{{ if .Values.global.tlsDisable }}http{{ else }}https{{ end }}
{{- end }}

{{/* One of dev, standalone and ha. Unlike in Vault's chart, the default is ha. */}}
{{- define "keystead.mode" -}}
{{- $ha := toString .Values.server.ha.enabled }}
{{- $standalone := toString .Values.server.standalone.enabled }}
{{- if .Values.server.dev.enabled }}dev
{{- else if or (eq $ha "true") (eq $standalone "false") }}ha
{{- else if or (eq $ha "false") (eq $standalone "true") .Values.server.standalone.config }}standalone
{{- else }}ha
{{- end }}
{{- end }}

{{- define "keystead.replicas" -}}
{{ eq (include "keystead.mode" .) "ha" | ternary .Values.server.ha.replicas 1 }}
{{- end }}

{{/* Not empty if the release has a ServiceMonitor. */}}
{{- define "keystead.hasMonitor" -}}
{{ if or .Values.serverTelemetry.serviceMonitor.enabled (.Values.global.serverTelemetry).prometheusOperator }}true{{ end }}
{{- end }}

{{/* A value that is YAML or a template. Use: include "keystead.yaml" (list . VALUE) */}}
{{- define "keystead.yaml" -}}
{{- $value := last . -}}
{{- if kindIs "string" $value }}{{ tpl $value (first .) | trim }}{{ else }}{{ toYaml $value }}{{ end -}}
{{- end }}

{{/* The fields of a dictionary that are not empty. Use: include "keystead.fields" (dict NAME VALUE ...) */}}
{{- define "keystead.fields" -}}
{{- $fields := dict }}
{{- range $name, $value := . }}{{ if $value }}{{ $_ := set $fields $name $value }}{{ end }}{{ end }}
{{- if $fields }}{{ toYaml $fields }}{{ end }}
{{- end }}

{{/* The field `metadata`. Use: include "keystead.metadata" (dict "root" $ "suffix" "-ui" "labels" L "annotations" A) */}}
{{- define "keystead.metadata" -}}
metadata:
  name: {{ .name | default (include "keystead.fullname" .root) }}{{ .suffix | default "" }}
  namespace: {{ include "keystead.namespace" .root }}
  labels:
    {{- include "keystead.labelsWith" (list .root .labels) | nindent 4 }}
  {{- with .annotations }}
  annotations: {{- include "keystead.yaml" (list $.root .) | nindent 4 }}
  {{- end }}
{{- end }}

{{/* The labels of all objects, and further ones. Use: include "keystead.labelsWith" (list . LABELS) */}}
{{- define "keystead.labelsWith" -}}
{{- $labels := include "keystead.labels" (first .) | fromYaml }}
{{- if last . }}{{ $labels = merge $labels (include "keystead.yaml" . | fromYaml) }}{{ end }}
{{- toYaml $labels }}
{{- end }}

{{/*
What follows from the values and from the configuration file, as YAML:
  source, config    the name of the value with the configuration file, and its rendered text
  code              that text without comments
  listener          the part of it about the listener on port 8200
  storage, seals    the types of its storage and of its seals
  scheme            what that listener speaks
  usesSecret        whether it needs the Secret server.tlsSecret
  dataPath, mounts  the data directory, and the paths of the operator's volumes
  sealedIsReady     whether the readiness probe accepts a sealed pod
*/}}
{{- define "keystead.settings" -}}
{{- $server := .Values.server }}
{{- $mode := include "keystead.mode" . }}
{{- $source := "server.ha.raft.config" }}
{{- $config := $server.ha.raft.config }}
{{- if and (eq $mode "standalone") $server.standalone.config }}
{{- $source = "server.standalone.config" }}{{ $config = $server.standalone.config }}
{{- else if and (eq $mode "ha") $server.ha.config (not $server.ha.raft.enabled) }}
{{- $source = "server.ha.config" }}{{ $config = $server.ha.config }}
{{- end }}
{{- $config = eq $mode "dev" | ternary "" (tpl $config . | trim) }}
{{- $code := regexReplaceAll `("(?:[^"\\\n]|\\.)*")|#.*|//.*|/\*(?s:.*?)\*/` $config "${1}" }}

{{- $listener := "" }}
{{- range regexSplit `\blistener\b` $code -1 | rest }}
{{- if and (regexMatch `\baddress"?\s*[=:]\s*"[^"]*:8200"` .) (not (regexMatch `\baddress"?\s*[=:]\s*"(127\.|localhost|\[::1\])` .)) }}
{{- $listener = . }}
{{- end }}
{{- end }}
{{- $scheme := eq $mode "dev" | ternary "http" (include "keystead.scheme" .) }}
{{- if $listener }}
{{- $scheme = regexMatch `\btls_disable"?\s*[=:]\s*"?(?i:1|t|true)\b` $listener | ternary "http" "https" }}
{{- end }}

{{- $block := `(?:^|[\s{,])"?%s"?[\s:=\[{]+"?(\w+)` }}
{{- $pattern := printf $block "(?:storage|backend)" }}
{{- $storage := regexReplaceAll $pattern (regexFind $pattern $code) "${1}" }}
{{- $seals := list (get ($server.extraEnvironmentVars | default dict) "VAULT_SEAL_TYPE") }}
{{- range regexFindAll (printf $block "seal") $code -1 }}{{ $seals = append $seals (regexFind `\w+$` .) }}{{ end }}

{{- $mounts := list }}
{{- range $server.volumeMounts }}{{ $mounts = append $mounts (clean .mountPath) }}{{ end }}
{{- range $server.extraVolumes }}{{ $mounts = append $mounts (printf "%s/%s" (.path | default "/vault/userconfig") .name | clean) }}{{ end }}
{{- $dataPath := clean $server.dataStorage.mountPath }}
{{- if and (not $server.dataStorage.enabled) (has "/vault/data" $mounts) }}{{ $dataPath = "/vault/data" }}{{ end }}
{{- if eq $storage "file" }}
{{- /* No environment variable overrides the path of this storage, so the volume has to be there. */}}
{{- $path := regexReplaceAll `(?s).*"([^"]*)"$` (regexFind `(?s)"?(storage|backend)"?[\s:=\[{]+"?file.*?\bpath"?\s*[=:]\s*"[^"]*"` $code) "${1}" }}
{{- if and $path (not (hasPrefix (print $dataPath "/") $path)) }}{{ $dataPath = clean $path }}{{ end }}
{{- end }}

{{- $probe := $server.readinessProbe }}
{{- toYaml (dict
    "source" $source "config" $config "code" $code "listener" $listener "scheme" $scheme
    "storage" $storage "seals" (without (compact $seals) "shamir") "dataPath" $dataPath "mounts" $mounts
    "usesSecret" (regexMatch `_file"?\s*[=:]\s*"/etc/keystead/[^/"]*"` $code)
    "sealedIsReady" (or (not $probe.enabled) (regexMatch `sealedcode=[23]|seal-status|livez` ($probe.path | default "")))) }}
{{- end }}

{{/* Values files of Vault's chart use these names in templates. */}}
{{- define "vault.name" -}} {{ include "keystead.name" . }} {{- end }}
{{- define "vault.fullname" -}} {{ include "keystead.fullname" . }} {{- end }}
{{- define "vault.namespace" -}} {{ include "keystead.namespace" . }} {{- end }}
{{- define "vault.scheme" -}} {{ include "keystead.scheme" . }} {{- end }}
