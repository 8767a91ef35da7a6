{{/* The value at a path such as server.image, as JSON in the field `value`. Use: (list . PATH) */}}
{{- define "keystead.valueAt" -}}
{{- $value := (first .).Values.AsMap }}
{{- range splitList "." (last .) }}
{{- if kindIs "map" $value }}{{ $value = get $value . }}{{ else }}{{ $value = "" }}{{ end }}
{{- end }}
{{- toJson (dict "value" $value) }}
{{- end }}

{{/* The paths of all unknown names, with a space before each. */}}
{{- define "keystead.unknownNames" -}}
{{- $names := .Files.Get "names.yaml" | fromYaml }}
{{- range $parent, $children := $names.supported }}
{{- /* A parent chart shares its own values in `global`. */}}
{{- if or $.Chart.IsRoot (ne $parent "global") }}
{{- range $name, $_ := (include "keystead.valueAt" (list $ $parent) | fromJson).value | default dict }}
{{- $path := printf "%s.%s" $parent $name }}
{{- if not (or (has $name $children) (hasKey $names.withoutEffect $path) (hasKey $names.refused $path)) }} {{ $path }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* A line for each value of names.yaml that is refused, and for each unknown name in a strict part. */}}
{{- define "keystead.wrongNames" -}}
{{- $names := .Files.Get "names.yaml" | fromYaml }}
{{- range $path := include "keystead.unknownNames" . | splitList " " | compact }}
{{- if has (regexReplaceAll `\.[^.]*$` $path "") $names.strict }}
- {{ $path }} is unknown. Remove it, or correct its name: values.yaml lists the names.
{{- end }}
{{- end }}
{{- range $path, $remedy := $names.refused }}
{{- $value := (include "keystead.valueAt" (list $ $path) | fromJson).value }}
{{- if and $value (not (has (toString $value) (list "-" "false"))) }}
- {{ $path }} is not supported. {{ $remedy }}
{{- end }}
{{- end }}
{{- end }}

{{/* A line for each value with which the pods cannot work. */}}
{{- define "keystead.wrongValues" -}}
{{- $server := .Values.server }}
{{- $settings := include "keystead.settings" . | fromYaml }}
{{- $mode := include "keystead.mode" . }}
{{- if or (eq (toString $server.enabled) "false") (and (eq (toString .Values.global.enabled) "false") (ne (toString $server.enabled) "true")) }}
- The server is disabled, and this chart has nothing else. Set server.enabled to true.
{{- end }}
{{- $tag := toString $server.image.tag }}
{{- if regexMatch `^vault$|(^|/)(hashicorp/vault|openbao/openbao)[^/]*$` $server.image.repository }}
- server.image.repository is an image of Vault or OpenBao. Set it and server.image.tag to your image of Keystead.
{{- else if and (eq $server.image.repository "keystead") (regexMatch `^\d+\.\d` $tag) (ne (regexFind `^\d+` $tag) (regexFind `^\d+` .Chart.AppVersion)) }}
- server.image.tag {{ $tag }} is not a version of Keystead. Remove it, or set server.image.repository too.
{{- end }}
{{- if and (eq $mode "ha") (eq (toString $server.ha.raft.enabled) "false") (not $server.ha.config) }}
- server.ha.raft.enabled is false, but Keystead has no Consul storage. Set it to true.
{{- end }}
{{- if and (ne $mode "dev") (not $server.dataStorage.enabled) (not (has $settings.dataPath $settings.mounts)) }}
- server.dataStorage.enabled is false, but a node stores its data on disk. Set it to true, or add a volume at {{ $settings.dataPath }} to server.volumeMounts.
{{- end }}
{{- if ne ($server.podManagementPolicy | default "Parallel") "Parallel" }}
- server.podManagementPolicy must be Parallel: after an outage, the first pod is not ready without the others.
{{- end }}
{{- if and (eq $mode "ha") (eq (toString $server.updateStrategyType) "RollingUpdate") $settings.sealedIsReady (not $settings.seals) }}
- server.readinessProbe accepts sealed pods, so a rolling update would seal all of them. Remove its path, or set server.updateStrategyType to OnDelete.
{{- end }}
{{- range $name, $command := dict "preStop" $server.preStop "postStart" $server.postStart "livenessProbe.execCommand" $server.livenessProbe.execCommand }}
{{- if and $command (regexMatch `(^|/)((ba|da|a)?sh|sleep|env)$|\.sh$` (first $command)) }}
- server.{{ $name }} needs a shell, and the image has none. Remove it, or run the script in server.extraContainers.
{{- end }}
{{- end }}
{{- range $field := list "affinity" "topologySpreadConstraints" }}
{{- $text := include "keystead.yaml" (list $ (get $server $field)) }}
{{- if and (ne (include "keystead.name" $) "vault") (regexMatch `(?m)app\.kubernetes\.io/name"?: *["']?vault["']? *([,}]|$)|key: app\.kubernetes\.io/name\s+operator: In\s+values:\s+- vault$` $text) }}
- server.{{ $field }} selects pods with the name vault, which these pods do not have. Set nameOverride to vault.
{{- end }}
{{- end }}
{{- if and $server.kes.enabled (not (regexMatch `(?s)"?kes"?[\s:=\[]*\{.*:7373"` $settings.code)) }}
- server.kes.enabled is true, but the server has no listener "kes" on port 7373. Add one with address = "[::]:7373" to {{ $settings.source }}, and do not use server.dev.
{{- end }}
{{- if and $server.kes.from (not $server.networkPolicy.enabled) }}
- server.kes.from needs a network policy. Set server.networkPolicy.enabled to true.
{{- end }}
{{- if ne $mode "dev" }}{{ include "keystead.wrongConfig" . }}{{ end }}
{{- end }}

{{/* A line for each part of the configuration file with which the pods cannot work. */}}
{{- define "keystead.wrongConfig" -}}
{{- $server := .Values.server }}
{{- $settings := include "keystead.settings" . | fromYaml }}
{{- $source := $settings.source }}
{{- $isWhole := not (contains "-config" ($server.extraArgs | default "")) }}
{{- $storages := eq (include "keystead.replicas" .) "1" | ternary (list "raft" "file" "inmem") (list "raft") }}
{{- if and (or $settings.storage $isWhole) (not (has $settings.storage $storages)) }}
- {{ $source }} has {{ with $settings.storage }}storage "{{ . }}"{{ else }}no storage{{ end }}, which cannot work here. Use storage "raft".
{{- end }}
{{- range $settings.seals }}
{{- if has . (list "ocikms" "alicloudkms" "kmip") }}
- The seal "{{ . }}" is not supported. Use awskms, azurekeyvault, gcpckms, static, transit or pkcs11, or remove it to use unseal keys.
{{- end }}
{{- end }}
{{- if regexMatch `service_registration"?[\s:=\[{]+"?consul` $settings.code }}
- {{ $source }} has service_registration "consul". Use "kubernetes", or remove the block.
{{- end }}
{{- with regexFind `\b(HOST_IP|POD_IP|HOSTNAME|API_ADDR|TRANSIT_ADDR|RAFT_ADDR)\b` (regexReplaceAll `\bnode_id\b.*` $settings.code "") }}
- {{ $source }} has the placeholder {{ . }}, which this chart does not replace. Let listeners use "[::]:8200", and remove api_addr and cluster_addr: the chart sets them.
{{- end }}
{{- if and $isWhole (not $settings.listener) }}
- {{ $source }} has no listener that other pods reach on port 8200. Add one with address = "[::]:8200".
{{- end }}
{{- if and (kindIs "bool" .Values.global.tlsDisable) (ne $settings.scheme (include "keystead.scheme" .)) }}
- global.tlsDisable is {{ .Values.global.tlsDisable }}, but the listener in {{ $source }} speaks {{ upper $settings.scheme }}. Change one of them.
{{- end }}
{{- if and $settings.listener (eq $settings.scheme "https") }}
{{- $file := regexFind `[^"]*"$` (regexFind `tls_cert_file"?\s*[=:]\s*"[^"]*"` $settings.listener) | trimSuffix `"` }}
{{- $isMounted := false }}
{{- range append $settings.mounts "/etc/keystead" }}{{ if hasPrefix (print . "/") (print $file "/") }}{{ $isMounted = true }}{{ end }}{{ end }}
{{- if not $isMounted }}
- No volume has the tls_cert_file {{ quote $file }} of {{ $source }}. Add its Secret to server.extraVolumes, or use HTTP with tls_disable and global.tlsDisable.
{{- end }}
{{- end }}
{{- /* `helm template` sees no Secrets. A parent chart can create this one in the same release. */}}
{{- $namespace := include "keystead.namespace" . }}
{{- if and $settings.usesSecret .Chart.IsRoot (not .Values.extraObjects) }}
{{- if and (lookup "v1" "ConfigMap" $namespace "") (not (lookup "v1" "Secret" $namespace $server.tlsSecret)) }}
- The Secret {{ $server.tlsSecret }} with the certificate is missing in the namespace {{ $namespace }}. Create it as KUBERNETES.md describes, or set global.tlsDisable to true for HTTP.
{{- end }}
{{- end }}
{{- end }}

{{/* A line for each value that is set and has no effect. */}}
{{- define "keystead.withoutEffect" -}}
{{- $server := .Values.server }}
{{- $settings := include "keystead.settings" . | fromYaml }}
{{- range $path, $reason := (.Files.Get "names.yaml" | fromYaml).withoutEffect }}
{{- if (include "keystead.valueAt" (list $ $path) | fromJson).value }}
- {{ $path }}: {{ $reason }}
{{- end }}
{{- end }}
{{- range include "keystead.unknownNames" . | splitList " " | compact }}
- {{ . }}: this name is unknown
{{- end }}
{{- range $name, $value := omit .Values.AsMap "global" "server" "ui" "serverTelemetry" "fullnameOverride" "nameOverride" "extraObjects" }}
{{- if not (has $name (list "injector" "csi")) }}
- {{ $name }}: this name is unknown
{{- else if ne (toString ($value).enabled) "false" }}
- {{ $name }}: this chart has only the server
{{- end }}
{{- end }}
{{- range $path, $config := dict "server.ha.config" $server.ha.config "server.standalone.config" $server.standalone.config }}
{{- if and $config (ne $path $settings.source) }}
- {{ $path }}: another mode is enabled
{{- end }}
{{- end }}
{{- if and (regexMatch `\bauto_join\b` $settings.code) (not (regexMatch `provider\W+(k8s|aws)\b` $settings.code)) }}
- auto_join in {{ $settings.source }}: use provider=k8s, or name each pod with leader_api_addr
{{- end }}
{{- if and (include "keystead.hasMonitor" .) (not .Values.serverTelemetry.serviceMonitor.authorization) (not (contains "unauthenticated_metrics_access" $settings.code)) }}
- serverTelemetry.serviceMonitor: it needs `authorization`, or unauthenticated_metrics_access in the listener
{{- end }}
{{- end }}
