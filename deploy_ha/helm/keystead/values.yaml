# Names and formats are those of HashiCorp's Vault chart. Only `server.tlsSecret` and `server.kes` are new.
# names.yaml lists the values of that chart that have no effect here, and those that are refused.
# Annotations, security contexts and the values that place pods are YAML or a template.

# Name of the objects. Default: the name of the release.
fullnameOverride: ""
# Value of the label app.kubernetes.io/name. Default: keystead.
nameOverride: ""

global:
  namespace: "" # default: that of the release
  # Serve HTTP instead of HTTPS. Only for trials: clients send tokens and secrets.
  # Default: false, or as `tls_disable` in your own `config`.
  tlsDisable: null
  imagePullSecrets: []
  # Let OpenShift choose the user and the group of the pods.
  openshift: false

server:
  image:
    repository: keystead
    tag: "" # default: appVersion of the chart
    pullPolicy: IfNotPresent

  # Secret with the certificate of the API port: tls.crt, tls.key, and the CA ca.crt.
  tlsSecret: keystead-tls

  # The KES API for MinIO, on port 7373 of the pods and of the service (docs/minio.md). It always uses
  # TLS. Your own `config` needs a listener "kes" with that port.
  kes:
    enabled: false
    # Who reaches the port, as `from` in a network policy. Empty allows all clients.
    from: []

  ha:
    replicas: 3
    # Addresses that a node tells the others. Default: the host name of its pod.
    apiAddr: null
    clusterAddr: null
    disruptionBudget:
      enabled: true
      maxUnavailable: null # default: 1
    raft:
      # Configuration file of all nodes. The chart sets the node id, the data directory and the
      # addresses with environment variables, which override this file.
      config: |
        ui = true
        storage "raft" {
          {{- range until (include "keystead.replicas" . | int) }}
          retry_join {
            leader_api_addr = "{{ include "keystead.scheme" $ }}://{{ include "keystead.fullname" $ }}-{{ . }}.{{ include "keystead.domain" $ }}:8200"
            {{- if not $.Values.global.tlsDisable }}
            leader_ca_cert_file = "/etc/keystead/ca.crt"
            {{- end }}
          }
          {{- end }}
        }
        listener "tcp" {
          address = "[::]:8200"
          cluster_address = "[::]:8201"
          {{- if .Values.global.tlsDisable }}
          tls_disable = true
          {{- else }}
          tls_cert_file = "/etc/keystead/tls.crt"
          tls_key_file = "/etc/keystead/tls.key"
          {{- end }}
          {{- if and (include "keystead.hasMonitor" .) (not .Values.serverTelemetry.serviceMonitor.authorization) }}
          telemetry {
            unauthenticated_metrics_access = true
          }
          {{- end }}
        }
        {{- if .Values.server.kes.enabled }}
        listener "kes" {
          address = "[::]:7373"
          tls_cert_file = "/etc/keystead/tls.crt"
          tls_key_file = "/etc/keystead/tls.key"
        }
        {{- end }}
        service_registration "kubernetes" {}

  # One node, with `enabled: true` or with a configuration file of its own.
  standalone:
    enabled: "-"
    config: null
  # A development server: one node with HTTP that is unsealed, and loses its data at a restart.
  dev:
    enabled: false
    devRootToken: root

  # RollingUpdate restarts the pods one at a time, and each is sealed then. With OnDelete, you delete
  # each pod when the key holders are ready. Default: RollingUpdate, unless sealed pods count as ready.
  updateStrategyType: ""

  logLevel: ""
  logFormat: ""
  # Further arguments of `keystead server`, separated by spaces.
  extraArgs: ""

  # Environment variables, for example of the seal (docs/hsm.md, docs/operations/auto-unseal.md).
  extraEnvironmentVars: {}
    # VAULT_SEAL_TYPE: awskms    # or azurekeyvault, gcpckms, static, transit, pkcs11
    # VAULT_AWSKMS_SEAL_KEY_ID: alias/keystead
  extraSecretEnvironmentVars: []
    # - { envName: VAULT_HSM_PIN, secretName: hsm, secretKey: pin }

  # Additional volumes of the pods, and where the server sees them.
  volumes: []
  volumeMounts: []
  extraVolumes: []
    # - { type: secret, name: tls }    # at /vault/userconfig/tls

  dataStorage:
    enabled: true # false needs a volume at mountPath in volumeMounts
    size: 10Gi
    mountPath: /var/lib/keystead
    storageClass: null # default: that of the Kubernetes cluster
    accessMode: ReadWriteOnce
    annotations: null
    labels: null
  # A volume for audit files: `keystead audit enable file file_path=audit.log`
  auditStorage:
    enabled: false
    size: 10Gi
    mountPath: null # default: `audit` in the data directory, and /vault/audit
    storageClass: null
    accessMode: ReadWriteOnce
    annotations: null
    labels: null
  persistentVolumeClaimRetentionPolicy: null

  resources: null # default: requests of 250m CPU and 1Gi memory

  # Both probes also take initialDelaySeconds, periodSeconds, timeoutSeconds and the thresholds.
  readinessProbe:
    enabled: true
    path: /v1/sys/readyz
  livenessProbe:
    enabled: true
    execCommand: []
  terminationGracePeriodSeconds: 60
  preStopSleepSeconds: 5
  # Commands in the container. The image has no shell.
  preStop: []
  postStart: []

  # Fields of the pods.
  extraInitContainers: []
  extraContainers: []
  extraPorts: []
  shareProcessNamespace: false
  hostNetwork: false
  hostAliases: []
  uid: 100
  gid: 1000
  statefulSet:
    annotations: null
    # These replace the security contexts of the chart.
    securityContext:
      pod: null
      container: null

  # Where pods run. `affinity: ""` allows several pods on one machine, for trials.
  affinity: |
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "keystead.labels" . | nindent 10 }}
  # Spreads the pods over zones where possible. DoNotSchedule would enforce it.
  topologySpreadConstraints: |
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "keystead.labels" . | nindent 6 }}
  tolerations: []
  nodeSelector: null
  priorityClassName: ""
  # Annotations and further labels of the pods.
  annotations: null
  extraLabels: null

  # Lets the nodes check the tokens of service accounts, which the auth method kubernetes needs.
  authDelegator:
    enabled: true

  serviceAccount:
    create: true # false uses an existing account
    name: "" # default: the name of the objects
    annotations: null
      # eks.amazonaws.com/role-arn: ...    # a role that may use a key in AWS KMS
      # iam.gke.io/gcp-service-account: ...
      # azure.workload.identity/client-id: ...    # with azure.workload.identity/use: "true" in server.extraLabels
    extraLabels: null
    # A Secret with a token of the account that does not expire.
    createSecret: false
    # Let the nodes label their pods, which the services `active` and `standby` need.
    serviceDiscovery:
      enabled: true

  # Also takes clusterIP, nodePort, activeNodePort, standbyNodePort, externalTrafficPolicy,
  # loadBalancerIP, loadBalancerSourceRanges, ipFamilyPolicy, ipFamilies and publishNotReadyAddresses.
  service:
    enabled: true
    type: ClusterIP
    port: 8200
    targetPort: 8200
    annotations: null
    # Services for only the active node, and only the standbys. Every node serves reads and writes, so
    # clients do not need them. They get `type` only with annotations or a node port of their own.
    active:
      enabled: true
      annotations: null
    standby:
      enabled: true
      annotations: null

  ingress:
    enabled: false
    ingressClassName: ""
    labels: null
    # With HTTPS, the chart adds nginx.ingress.kubernetes.io/backend-protocol. Other controllers need their own.
    annotations: null
    pathType: Prefix
    hosts: []
      # - host: vault.example.com
    extraPaths: []
    tls: []
      # - { hosts: [vault.example.com], secretName: vault-example-com }

  # A Route of OpenShift.
  route:
    enabled: false
    host: ""
    labels: null
    annotations: null
    tls:
      termination: passthrough

  # Only pods of this cluster reach port 8201. `ingress` says who reaches port 8200. An empty
  # `egress` allows all outgoing connections.
  networkPolicy:
    enabled: true
    ingress:
      - ports: [{ port: 8200 }]
    egress: []

# A further service, NAME-ui. It serves the web console and the API.
ui:
  enabled: false
  serviceType: ClusterIP
  externalPort: 8200
  targetPort: 8200
  annotations: null

# Objects for the Prometheus Operator.
serverTelemetry:
  # Without `authorization`, port 8200 then shows the metrics without a token.
  serviceMonitor:
    enabled: false
    interval: 30s
    scrapeTimeout: null
    selectors: null # labels that your Prometheus looks for; default: `release: prometheus`
    tlsConfig: null
    authorization: null
  prometheusRules:
    enabled: false
    selectors: null
    rules: [] # deploy_ha/alerts.yml has examples

# Further objects of the release.
extraObjects: []
