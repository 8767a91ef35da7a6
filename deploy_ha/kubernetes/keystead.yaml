---
# Source: keystead/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: keystead
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: keystead
      app.kubernetes.io/instance: keystead
      component: server
  ingress:
    - ports: [{ port: 8200 }, { port: 8201 }]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: keystead
              app.kubernetes.io/instance: keystead
              component: server
    - ports:
      - port: 8200

---
# Source: keystead/templates/disruptionbudget.yaml
# A drain of machines stops one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keystead
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: keystead
      app.kubernetes.io/instance: keystead
      component: server

---
# Source: keystead/templates/serviceaccount.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keystead
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
---
# Source: keystead/templates/configmap.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: keystead-config
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
data:
  config.hcl: |
    ui = true
    storage "raft" {
      retry_join {
        leader_api_addr = "https://keystead-0.keystead-internal.keystead.svc:8200"
        leader_ca_cert_file = "/etc/keystead/ca.crt"
      }
      retry_join {
        leader_api_addr = "https://keystead-1.keystead-internal.keystead.svc:8200"
        leader_ca_cert_file = "/etc/keystead/ca.crt"
      }
      retry_join {
        leader_api_addr = "https://keystead-2.keystead-internal.keystead.svc:8200"
        leader_ca_cert_file = "/etc/keystead/ca.crt"
      }
    }
    listener "tcp" {
      address = "[::]:8200"
      cluster_address = "[::]:8201"
      tls_cert_file = "/etc/keystead/tls.crt"
      tls_key_file = "/etc/keystead/tls.key"
    }
    service_registration "kubernetes" {}

---
# Source: keystead/templates/serviceaccount.yaml
# The auth method kubernetes reviews tokens, reads the labels of namespaces for selectors, and
# checks at a renewal that the service account still exists.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keystead-keystead-auth
  labels:
    app.kubernetes.io/name: keystead
    app.kubernetes.io/instance: keystead
    component: server
rules:
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  - { apiGroups: [""], resources: [namespaces, serviceaccounts], verbs: [get] }
---
# Source: keystead/templates/serviceaccount.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keystead-keystead-auth
  labels:
    app.kubernetes.io/name: keystead
    app.kubernetes.io/instance: keystead
    component: server
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keystead-keystead-auth }
subjects:
  - { kind: ServiceAccount, name: keystead, namespace: keystead }

---
# Source: keystead/templates/serviceaccount.yaml
# With `service_registration "kubernetes"`, a node labels its pod with its state.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keystead-pod-labels
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames:
      - keystead-0
      - keystead-1
      - keystead-2
    verbs: [patch]
---
# Source: keystead/templates/serviceaccount.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keystead-pod-labels
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: keystead-pod-labels }
subjects:
  - { kind: ServiceAccount, name: keystead }
---
# Source: keystead/templates/services.yaml
# Host names of the pods, also of those that are sealed.
apiVersion: v1
kind: Service
metadata:
  name: keystead-internal
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
    keystead-internal: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: keystead
    app.kubernetes.io/instance: keystead
    component: server
  ports:
    - { name: api, port: 8200 }
    - { name: cluster, port: 8201 }
---
# Source: keystead/templates/services.yaml
# For clients: all unsealed nodes.
apiVersion: v1
kind: Service
metadata:
  name: keystead
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
  ports:
    - name: api
      port: 8200
      targetPort: 8200
---
# Source: keystead/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: keystead-active
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
    vault-active: "true"
  ports:
    - name: api
      port: 8200
      targetPort: 8200
---
# Source: keystead/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: keystead-standby
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
    vault-active: "false"
  ports:
    - name: api
      port: 8200
      targetPort: 8200

---
# Source: keystead/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keystead
  namespace: keystead
  labels:
    app.kubernetes.io/instance: keystead
    app.kubernetes.io/name: keystead
    component: server
spec:
  serviceName: keystead-internal
  replicas: 3
  # All pods start at once, because a pod is not ready before it is unsealed. A rolling update restarts
  # one pod at a time, each when the one before is ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: keystead
      app.kubernetes.io/instance: keystead
      component: server
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: keystead
        app.kubernetes.io/name: keystead
        component: server
      annotations:
        checksum/config: ba9241e9ce04f3451aa9728acf5ad1e674a8f95d075716591b374b67691e8a22
    spec:
      serviceAccountName: keystead
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: keystead
                  app.kubernetes.io/instance: keystead
                  component: server
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: keystead
              app.kubernetes.io/instance: keystead
              component: server
      securityContext:
        runAsNonRoot: true
        runAsUser: 100
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # At SIGTERM, the server transfers leadership and completes the requests in flight.
      terminationGracePeriodSeconds: 60
      containers:
        - name: keystead
          image: keystead:0.2.0-dev
          imagePullPolicy: IfNotPresent
          args: ["server","-config=/etc/keystead"]
          ports:
            - { name: api, containerPort: 8200 }
            - { name: cluster, containerPort: 8201 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          env:
            - { name: HOSTNAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: VAULT_K8S_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: VAULT_K8S_POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Without this label on the pod, the node names no site.
            - { name: VAULT_RAFT_SITE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
            - { name: "VAULT_ADDR", value: "https://127.0.0.1:8200" }
            - { name: "VAULT_API_ADDR", value: "https://$(HOSTNAME).keystead-internal.keystead.svc:8200" }
            - { name: "VAULT_CACERT", value: "/etc/keystead/ca.crt" }
            - { name: "VAULT_CLUSTER_ADDR", value: "https://$(HOSTNAME).keystead-internal.keystead.svc:8201" }
            - { name: "VAULT_RAFT_NODE_ID", value: "$(HOSTNAME)" }
            - { name: "VAULT_RAFT_PATH", value: "/var/lib/keystead" }
          # A server that reads its data after a crash does not answer yet.
          startupProbe:
            failureThreshold: 1800
            httpGet:
              path: /v1/sys/livez
              port: api
              scheme: HTTPS
            periodSeconds: 2
          # Succeeds on a sealed node, too: a restart would not unseal it.
          livenessProbe:
            failureThreshold: 6
            httpGet:
              path: /v1/sys/livez
              port: api
              scheme: HTTPS
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /v1/sys/readyz
              port: api
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 5
          # Until all machines know that the pod stops, they send new connections to it.
          lifecycle:
            preStop: { sleep: { seconds: 5 } }
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
          volumeMounts:
            - { name: config, mountPath: /etc/keystead, readOnly: true }
            - { name: home, mountPath: /tmp }
            - { name: data, mountPath: /var/lib/keystead }
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap: { name: keystead-config }
              # The pods wait for this Secret with their certificate. For HTTP, set global.tlsDisable to true.
              - secret: { name: keystead-tls }
        - name: home
          emptyDir: { medium: Memory, sizeLimit: 16Mi }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
