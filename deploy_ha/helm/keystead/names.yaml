# The names of values that the chart knows. templates/_checks.tpl reads this file. A name that is in
# none of its parts has no effect, as in Vault's chart, and the notes of a release list it.

# The names below each value that have an effect. values.yaml describes them.
supported:
  global: [enabled, namespace, tlsDisable, imagePullSecrets, openshift, psp, serverTelemetry]
  global.psp: []
  global.serverTelemetry: [prometheusOperator]
  server: [
    enabled, image, tlsSecret, ha, standalone, dev, updateStrategyType, podManagementPolicy, logLevel, logFormat,
    extraArgs, extraEnvironmentVars, extraSecretEnvironmentVars, volumes, volumeMounts, extraVolumes, dataStorage,
    auditStorage, persistentVolumeClaimRetentionPolicy, resources, readinessProbe, livenessProbe,
    terminationGracePeriodSeconds, preStopSleepSeconds, preStop, postStart, extraInitContainers, extraContainers,
    extraPorts, shareProcessNamespace, hostNetwork, hostAliases, affinity, topologySpreadConstraints, tolerations,
    nodeSelector, priorityClassName, annotations, extraLabels, statefulSet, uid, gid, serviceAccount, service,
    ingress, route, httproute, networkPolicy, kes, authDelegator]
  server.image: [repository, tag, pullPolicy]
  server.kes: [enabled, from]
  server.ha: [enabled, replicas, apiAddr, clusterAddr, raft, config, disruptionBudget]
  server.ha.raft: [enabled, setNodeId, config, redundancyZones]
  server.ha.disruptionBudget: [enabled, maxUnavailable]
  server.standalone: [enabled, config]
  server.dev: [enabled, devRootToken]
  server.dataStorage: &storage [enabled, size, mountPath, storageClass, accessMode, annotations, labels]
  server.auditStorage: *storage
  server.readinessProbe: [
    enabled, path, port, failureThreshold, initialDelaySeconds, periodSeconds, successThreshold, timeoutSeconds]
  server.livenessProbe: [
    enabled, execCommand, failureThreshold, initialDelaySeconds, periodSeconds, successThreshold, timeoutSeconds]
  server.statefulSet: [annotations, securityContext]
  server.statefulSet.securityContext: [pod, container]
  server.authDelegator: [enabled]
  server.serviceAccount: [create, name, createSecret, annotations, extraLabels, serviceDiscovery]
  server.serviceAccount.serviceDiscovery: [enabled]
  server.service: [
    enabled, type, port, targetPort, annotations, clusterIP, nodePort, activeNodePort, standbyNodePort,
    externalTrafficPolicy, loadBalancerIP, loadBalancerSourceRanges, ipFamilyPolicy, ipFamilies,
    publishNotReadyAddresses, active, standby]
  server.service.active: [enabled, annotations]
  server.service.standby: [enabled, annotations]
  server.ingress: [enabled, ingressClassName, labels, annotations, pathType, hosts, extraPaths, tls]
  server.route: [enabled, labels, annotations, host, tls]
  server.networkPolicy: [enabled, ingress, egress]
  ui: [
    enabled, serviceType, externalPort, targetPort, annotations, serviceNodePort, externalTrafficPolicy,
    loadBalancerIP, loadBalancerSourceRanges, serviceIPFamilyPolicy, serviceIPFamilies, publishNotReadyAddresses]
  serverTelemetry: [serviceMonitor, prometheusRules]
  serverTelemetry.serviceMonitor: [enabled, selectors, interval, scrapeTimeout, tlsConfig, authorization]
  serverTelemetry.prometheusRules: [enabled, selectors, rules]

# Below these values, an unknown name stops the rendering, because it can be a misspelt restriction.
strict: [server.kes, server.networkPolicy]

# Values of Vault's chart that are harmless. The notes of a release list those that are set.
withoutEffect:
  global.psp.annotations: Kubernetes has no PodSecurityPolicy any more
  server.enterpriseLicense: Keystead needs no license
  server.configAnnotation: &checksum the pods always have the annotation checksum/config
  server.includeConfigAnnotation: *checksum
  server.livenessProbe.path: &livez the probe uses /v1/sys/livez on port 8200, because a restart would not unseal a pod
  server.livenessProbe.port: *livez
  server.service.instanceSelector: services select only the pods of this release
  server.ingress.activeService: &every every node serves reads and writes
  server.route.activeService: *every
  ui.activeVaultPodOnly: *every

# Values of Vault's chart that cannot work, with the remedy. They must be empty, false or "-".
refused:
  injector.enabled: &agent >-
    This chart has only the server. Set it to false. Install this part from Vault's chart with
    global.externalVaultAddr, and let it log in with the Kubernetes auth method.
  csi.enabled: *agent
  global.externalVaultAddr: &external This chart has only the server. Use Vault's chart for the clients of another server.
  injector.externalVaultAddr: *external
  global.psp.enable: Kubernetes has no PodSecurityPolicy any more. Set it to false, and label the namespace for Pod Security Admission.
  server.httproute.enabled: Set it to false, and put the HTTPRoute into extraObjects.
  server.ha.raft.redundancyZones.enabled: Keystead has no redundancy zones. Set it to false, and use server.topologySpreadConstraints.
