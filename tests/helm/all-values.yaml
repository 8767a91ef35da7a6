# The values of Vault's chart that Keystead's chart accepts, in the formats that Vault's chart accepts.
# tests/kubernetes expects each text that begins with "my-", and each number that begins with 3, in the release.
my-stray-name: true
global:
  enabled: true
  namespace: all
  imagePullSecrets: [my-pull-secret, { name: my-other-pull-secret }]
  externalVaultAddr: ""
  openshift: false
  psp: { enable: false, annotations: "a: b" }
  serverTelemetry: { prometheusOperator: true }
injector: { enabled: "-", replicas: 1, externalVaultAddr: "" }
csi: { enabled: false }
ui:
  enabled: true
  serviceType: LoadBalancer
  serviceNodePort: 30004
  externalPort: 3001
  targetPort: 3002
  activeVaultPodOnly: true
  publishNotReadyAddresses: true
  externalTrafficPolicy: Local
  serviceIPFamilyPolicy: SingleStack
  serviceIPFamilies: [IPv4]
  loadBalancerSourceRanges: [10.0.0.0/16]
  annotations: { a: my-ui-annotation }
server:
  enabled: "-"
  enterpriseLicense: { secretName: "", secretKey: license }
  image: { repository: my-repository, tag: my-tag, pullPolicy: Always }
  podManagementPolicy: Parallel
  updateStrategyType: OnDelete
  logLevel: debug
  logFormat: json
  resources: { limits: { memory: 256Mi } }
  ingress:
    enabled: true
    labels: { a: my-ingress-label }
    annotations: |
      a: my-ingress-annotation
    ingressClassName: my-class
    pathType: ImplementationSpecific
    activeService: true
    hosts: [{ host: my-host.example, paths: [/my-path] }]
    extraPaths: [{ path: /my-extra-path, pathType: Prefix, backend: { service: { name: a, port: { number: 80 } } } }]
    tls: [{ secretName: my-ingress-secret, hosts: [my-host.example] }]
  route: { enabled: true, activeService: true, host: my-route.example, labels: { a: my-route-label }, annotations: {} }
  hostAliases: [{ ip: 127.0.0.1, hostnames: [my-alias] }]
  authDelegator: { enabled: true }
  extraInitContainers:
    - name: my-init
      image: a
      securityContext: &context { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
  extraContainers:
    - { name: my-sidecar, image: a, securityContext: *context, volumeMounts: [{ name: audit, mountPath: /audit }] }
  shareProcessNamespace: true
  extraArgs: -log-level=debug -config=/my-config
  extraPorts: [{ containerPort: 3003, name: extra }]
  readinessProbe:
    enabled: true
    path: /v1/sys/health?standbyok=true&sealedcode=204&uninitcode=204&my-query
    port: 3004
    failureThreshold: 3005
    initialDelaySeconds: 3006
    periodSeconds: 3007
    successThreshold: 1
    timeoutSeconds: 3008
  livenessProbe: { enabled: true, execCommand: [], path: "/v1/sys/health?standbyok=true", port: 8200, initialDelaySeconds: 3009 }
  terminationGracePeriodSeconds: 3011
  preStopSleepSeconds: 3010
  preStop: []
  postStart: [vault, my-command]
  extraEnvironmentVars: { A: my-variable, B: true, C: 123456789012 }
  extraSecretEnvironmentVars: [{ envName: D, secretName: my-secret, secretKey: my-key }]
  extraVolumes: [{ type: secret, name: my-secret-volume }, { type: configMap, name: my-map, path: /my-directory }]
  volumes: [{ name: tmp, emptyDir: {} }]
  volumeMounts: [{ name: tmp, mountPath: /tmp }]
  affinity: null
  topologySpreadConstraints: |
    - { maxSkew: 1, topologyKey: my-zone, whenUnsatisfiable: DoNotSchedule, labelSelector: { matchLabels: { a: {{ template "vault.name" . }} } } }
  tolerations: [{ key: my-taint, operator: Exists }]
  nodeSelector: |
    a: my-node
  networkPolicy: { enabled: true, egress: [{ ports: [{ port: 3012 }] }], ingress: [{ ports: [{ port: 3013 }] }] }
  priorityClassName: my-priority
  extraLabels: { a: my-pod-label }
  annotations: { a: my-pod-annotation }
  includeConfigAnnotation: true
  service:
    enabled: true
    type: NodePort
    active: { enabled: true, annotations: { b: my-active-annotation } }
    standby: { enabled: true, annotations: {} }
    instanceSelector: { enabled: true }
    ipFamilyPolicy: ""
    ipFamilies: []
    publishNotReadyAddresses: true
    externalTrafficPolicy: Cluster
    nodePort: 30001
    activeNodePort: 30002
    standbyNodePort: 30003
    port: 3014
    targetPort: 3015
    annotations: |
      a: my-service-annotation
  dataStorage:
    enabled: true
    size: 1Gi
    mountPath: /my-data
    storageClass: my-storage
    accessMode: ReadWriteOncePod
    annotations: { a: my-claim-annotation }
    labels: { a: my-claim-label }
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  auditStorage: { enabled: true, size: 1Gi, storageClass: null, accessMode: ReadWriteOnce, annotations: {}, labels: {} }
  dev: { enabled: false, devRootToken: root }
  standalone: { enabled: "-", config: 'storage "file" {}' }
  ha:
    enabled: true
    replicas: 3
    apiAddr: http://$(POD_IP):3016
    clusterAddr: https://$(HOSTNAME).my-domain:8201
    config: 'storage "consul" {}'
    disruptionBudget: { enabled: true, maxUnavailable: null }
    raft:
      enabled: true
      setNodeId: false
      config: |
        ui = true
        listener "tcp" {
          tls_disable = 1
          address = "[::]:8200"
          cluster_address = "[::]:8201"
        }
        storage "raft" {
          path = "/vault/data"
        }
        # seal "ocikms" {}
        service_registration "kubernetes" {}
  serviceAccount:
    create: true
    name: my-account
    createSecret: true
    annotations: { eks.amazonaws.com/role-arn: my-role }
    extraLabels: { a: my-account-label }
    serviceDiscovery: { enabled: true }
  statefulSet:
    annotations: { a: my-set-annotation }
    securityContext:
      pod: { runAsNonRoot: true, runAsUser: 3017, seccompProfile: { type: RuntimeDefault } }
      container: |
        { allowPrivilegeEscalation: false, runAsGroup: 3018, capabilities: { drop: [ALL] } }
  hostNetwork: false
serverTelemetry:
  serviceMonitor:
    enabled: true
    selectors: { a: my-monitor-label }
    interval: 30s
    scrapeTimeout: 10s
    tlsConfig: { serverName: my-server-name }
    authorization: { credentials: { name: my-token, key: token } }
  prometheusRules:
    enabled: true
    selectors: { a: my-rules-label }
    rules: [{ alert: my-alert, expr: up == 0, annotations: { message: "{{ $labels.pod }} is down" } }]
extraObjects:
  - { apiVersion: v1, kind: ConfigMap, metadata: { name: my-object } }
