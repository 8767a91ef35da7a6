{{- $server := .Values.server }}
{{- $settings := include "keystead.settings" . | fromYaml }}
{{- $scheme := $settings.scheme }}
{{- $name := include "keystead.fullname" . }}
{{- $isDev := $server.dev.enabled }}
{{- $host := printf "$(HOSTNAME).%s" (include "keystead.domain" .) }}
{{- $variables := dict
    "VAULT_RAFT_NODE_ID" "$(HOSTNAME)"
    "VAULT_RAFT_PATH" $settings.dataPath
    "VAULT_API_ADDR" (tpl ($server.ha.apiAddr | default (printf "%s://%s:8200" $scheme $host)) .)
    "VAULT_CLUSTER_ADDR" (tpl ($server.ha.clusterAddr | default (printf "https://%s:8201" $host)) .) }}
{{- $args := list "server" "-config=/etc/keystead" }}
{{- if $isDev }}
{{- $variables = dict "TMPDIR" $settings.dataPath "VAULT_DEV_ROOT_TOKEN_ID" $server.dev.devRootToken }}
{{- $args = list "server" "-dev" "-dev-listen-address=[::]:8200" }}
{{- end }}
{{- $_ := set $variables "VAULT_ADDR" (printf "%s://127.0.0.1:8200" $scheme) }}
{{- if $settings.usesSecret }}{{ $_ := set $variables "VAULT_CACERT" "/etc/keystead/ca.crt" }}{{ end }}
{{- with $server.logLevel }}{{ $_ := set $variables "VAULT_LOG_LEVEL" . }}{{ end }}
{{- with $server.logFormat }}{{ $_ := set $variables "VAULT_LOG_FORMAT" . }}{{ end }}
{{- $claims := dict }}
{{- range $claim, $storage := dict "data" $server.dataStorage "audit" $server.auditStorage }}
{{- if and $storage.enabled (not $isDev) }}{{ $_ := set $claims $claim $storage }}{{ end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "keystead.metadata" (dict "root" . "annotations" $server.statefulSet.annotations) }}
spec:
  serviceName: {{ $name }}-internal
  replicas: {{ include "keystead.replicas" . }}
  # All pods start at once, because a pod is not ready before it is unsealed. A rolling update restarts
  # one pod at a time, each when the one before is ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ $server.updateStrategyType | default ($settings.sealedIsReady | ternary "OnDelete" "RollingUpdate") }}
  minReadySeconds: 10
  {{- with $server.persistentVolumeClaimRetentionPolicy }}
  persistentVolumeClaimRetentionPolicy: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- include "keystead.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "keystead.labelsWith" (list . $server.extraLabels) | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum $settings.config }}
        {{- with $server.annotations }}
        {{- include "keystead.yaml" (list $ .) | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "keystead.serviceAccount" . }}
      {{- with .Values.global.imagePullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ if kindIs "string" . }}{{ . }}{{ else }}{{ .name }}{{ end }}
        {{- end }}
      {{- end }}
      {{- range $field := list "affinity" "topologySpreadConstraints" "tolerations" "nodeSelector" "priorityClassName" "hostAliases" "hostNetwork" "shareProcessNamespace" }}
      {{- with get $server $field }}
      {{ $field }}: {{- include "keystead.yaml" (list $ .) | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- if $server.hostNetwork }}
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      securityContext:
        {{- with $server.statefulSet.securityContext.pod }}
        {{- include "keystead.yaml" (list $ .) | nindent 8 }}
        {{- else }}
        runAsNonRoot: true
        {{- if not .Values.global.openshift }}
        runAsUser: {{ int64 $server.uid }}
        runAsGroup: {{ int64 $server.gid }}
        fsGroup: {{ int64 $server.gid }}
        {{- end }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
        {{- end }}
      # At SIGTERM, the server transfers leadership and completes the requests in flight.
      terminationGracePeriodSeconds: {{ $server.terminationGracePeriodSeconds }}
      {{- with $server.extraInitContainers }}
      initContainers: {{- include "keystead.yaml" (list $ .) | nindent 8 }}
      {{- end }}
      containers:
        - name: keystead
          image: {{ $server.image.repository }}:{{ $server.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ $server.image.pullPolicy }}
          args: {{ concat $args (regexFindAll `\S+` ($server.extraArgs | default "") -1) | toJson }}
          ports:
            - { name: api, containerPort: 8200 }
            - { name: cluster, containerPort: 8201 }
            {{- if $server.kes.enabled }}
            - { name: kes, containerPort: 7373 }
            {{- end }}
            {{- with $server.extraPorts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          securityContext:
            {{- with $server.statefulSet.securityContext.container }}
            {{- include "keystead.yaml" (list $ .) | nindent 12 }}
            {{- else }}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            {{- end }}
          env:
            {{- /* The other variables can refer to these, as in Vault's chart. */}}
            {{- range $variable, $field := dict "HOSTNAME" "metadata.name" "HOST_IP" "status.hostIP" "POD_IP" "status.podIP" "VAULT_K8S_POD_NAME" "metadata.name" "VAULT_K8S_NAMESPACE" "metadata.namespace" }}
            - { name: {{ $variable }}, valueFrom: { fieldRef: { fieldPath: {{ $field }} } } }
            {{- end }}
            {{- if not (or (regexMatch `\bsite"?\s*[=:]` $settings.code) (hasKey ($server.extraEnvironmentVars | default dict) "VAULT_RAFT_SITE")) }}
            # Without this label on the pod, the node names no site.
            - { name: VAULT_RAFT_SITE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
            {{- end }}
            {{- range $variable, $value := mergeOverwrite $variables ($server.extraEnvironmentVars | default dict) }}
            - { name: {{ quote $variable }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
            {{- range $server.extraSecretEnvironmentVars }}
            - name: {{ .envName }}
              valueFrom: { secretKeyRef: { name: {{ .secretName }}, key: {{ .secretKey }} } }
            {{- end }}
          {{- $livez := dict "httpGet" (dict "path" "/v1/sys/livez" "port" "api" "scheme" (upper $scheme)) }}
          # A server that reads its data after a crash does not answer yet.
          startupProbe: {{- merge (dict "periodSeconds" 2 "failureThreshold" 1800) $livez | toYaml | nindent 12 }}
          {{- with $server.livenessProbe }}
          {{- if .enabled }}
          {{- $action := empty .execCommand | ternary $livez (dict "exec" (dict "command" .execCommand)) }}
          # Succeeds on a sealed node, too: a restart would not unseal it.
          livenessProbe:
            {{- merge (omit . "enabled" "execCommand" "path" "port") $action (dict "timeoutSeconds" 5 "failureThreshold" 6) | toYaml | nindent 12 }}
          {{- end }}
          {{- end }}
          {{- with $server.readinessProbe }}
          {{- if .enabled }}
          {{- $action := dict "httpGet" (dict "path" (.path | default "/v1/sys/readyz") "port" (.port | default "api") "scheme" (upper $scheme)) }}
          readinessProbe:
            {{- merge (omit . "enabled" "path" "port") $action (dict "periodSeconds" 2 "timeoutSeconds" 5) | toYaml | nindent 12 }}
          {{- end }}
          {{- end }}
          # Until all machines know that the pod stops, they send new connections to it.
          lifecycle:
            {{- if $server.preStop }}
            preStop: { exec: { command: {{ toJson $server.preStop }} } }
            {{- else if $server.preStopSleepSeconds }}
            preStop: { sleep: { seconds: {{ min $server.preStopSleepSeconds $server.terminationGracePeriodSeconds }} } }
            {{- end }}
            {{- with $server.postStart }}
            postStart: { exec: { command: {{ toJson . }} } }
            {{- end }}
          resources: {{- $server.resources | default (dict "requests" (dict "cpu" "250m" "memory" "1Gi")) | toYaml | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /etc/keystead, readOnly: true }
            {{- if not (has "/tmp" $settings.mounts) }}
            - { name: home, mountPath: /tmp }
            {{- end }}
            {{- if or $isDev $claims.data }}
            - { name: data, mountPath: {{ $settings.dataPath }} }
            {{- end }}
            {{- with $claims.audit }}
            {{- range empty .mountPath | ternary (list (print $settings.dataPath "/audit") "/vault/audit") (list .mountPath) }}
            {{- if not (has . $settings.mounts) }}
            - { name: audit, mountPath: {{ . }} }
            {{- end }}
            {{- end }}
            {{- end }}
            {{- range $server.extraVolumes }}
            - { name: userconfig-{{ .name }}, mountPath: {{ .path | default "/vault/userconfig" }}/{{ .name }}, readOnly: true }
            {{- end }}
            {{- with $server.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with $server.extraContainers }}
        {{- include "keystead.yaml" (list $ .) | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap: { name: {{ $name }}-config }
              {{- if $settings.usesSecret }}
              # The pods wait for this Secret with their certificate. For HTTP, set global.tlsDisable to true.
              - secret: { name: {{ $server.tlsSecret }} }
              {{- end }}
        - name: home
          emptyDir: { medium: Memory, sizeLimit: 16Mi }
        {{- if $isDev }}
        - { name: data, emptyDir: {} }
        {{- end }}
        {{- range $server.extraVolumes }}
        - name: userconfig-{{ .name }}
          {{ .type }}: { {{ eq .type "secret" | ternary "secretName" "name" }}: {{ .name }}, defaultMode: {{ .defaultMode | default 420 }} }
        {{- end }}
        {{- with $server.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    {{- range $claim, $storage := $claims }}
    - metadata:
        name: {{ $claim }}
        {{- range $field := list "annotations" "labels" }}
        {{- with get $storage $field }}
        {{ $field }}: {{- include "keystead.yaml" (list $ .) | nindent 10 }}
        {{- end }}
        {{- end }}
      spec:
        accessModes: [{{ $storage.accessMode }}]
        {{- with $storage.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ $storage.size }} } }
    {{- end }}
