---
# Source: fl-site/templates/tasks.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/audit: restricted
    pod-security.kubernetes.io/warn: restricted
---
# Source: fl-site/templates/networkpolicy.yaml
# Default deny for all pods of this release. The following policies allow specific traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-site-deny
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-site
      app.kubernetes.io/instance: fl
  policyTypes: [Ingress, Egress]
---
# Source: fl-site/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-site
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: site
  policyTypes: [Ingress, Egress]
  ingress:
    # helm test --> site
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: fl-site
              app.kubernetes.io/instance: fl
              app.kubernetes.io/component: test
      ports:
        - port: 8080
          protocol: TCP
    # task pods --> runner
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: fl-tasks
          podSelector:
            matchLabels:
              app.kubernetes.io/component: task
              fedfleet.dev/site: "clinic-1"
      ports:
        - port: 9443
          protocol: TCP
        # Only the task pods' egress rule denies this port, so a connection shows that the rule is not enforced.
        - port: 9444
          protocol: TCP
  egress:
    # any pod --> DNS
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    # site --> gateway, or proxy
    - ports:
        - port: 8443
          protocol: TCP
    # site --> API server: identity Secret and task pods
    - ports:
        - port: 443
          protocol: TCP
        - port: 16443
          protocol: TCP
---
# Source: fl-site/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-site-test
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: test
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-site
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: test
  policyTypes: [Ingress, Egress]
  egress:
    # any pod --> DNS
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    # helm test --> site
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: fl-site
              app.kubernetes.io/instance: fl
              app.kubernetes.io/component: site
      ports:
        - port: 8080
          protocol: TCP
    # helm test --> API server: check the site's permissions
    - ports:
        - port: 443
          protocol: TCP
        - port: 16443
          protocol: TCP
---
# Source: fl-site/templates/networkpolicy.yaml
# Default deny for the task namespace. The following policy allows specific traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-site-deny
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
# Source: fl-site/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-site-tasks
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/component: task
      fedfleet.dev/site: "clinic-1"
  policyTypes: [Ingress, Egress]
  egress:
    # task pods --> runner, by its address: no DNS
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: fl-system
          podSelector:
            matchLabels:
              app.kubernetes.io/name: fl-site
              app.kubernetes.io/instance: fl
              app.kubernetes.io/component: site
      ports:
        - port: 9443
          protocol: TCP
---
# Source: fl-site/templates/tasks.yaml
apiVersion: v1
kind: ResourceQuota
metadata:
  name: fl-fl-site
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  hard:
    limits.memory: "64Gi"
    pods: "4"
    requests.cpu: "8"
    requests.memory: "32Gi"
    secrets: "20"
---
# Source: fl-site/templates/tasks.yaml
apiVersion: v1
kind: LimitRange
metadata:
  name: fl-fl-site
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  limits:
    - type: Container
      defaultRequest:
        cpu: "100m"
        memory: "128Mi"
      default:
        memory: "1Gi"
---
# Source: fl-site/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
automountServiceAccountToken: false
---
# Source: fl-site/templates/tasks.yaml
# Task pods run as this account without its token. It also owns them, so deleting it deletes them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fl-fl-site-tasks
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
automountServiceAccountToken: false
---
# Source: fl-site/templates/secret.yaml
# Created empty: the site writes its keys into it, so Helm never holds them. It is kept on uninstall.
apiVersion: v1
kind: Secret
metadata:
  name: fl-site-identity
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
type: Opaque
---
# Source: fl-site/templates/configmap.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
data:
  site.toml: |
    gateways = ["fl.example.org:8443"]
    health = "0.0.0.0:8080"
    id = "clinic-1"
    identity_secret = "fl-site-identity"
    longest_backoff_s = 30.0
    num_partitions = 1
    outbox_mib = 4096
    partition_id = 0
    pods = "/etc/fedfleet/site/pods.toml"
    proxy = ""
    warm_apps = 3
  pods.toml: |
    allow_without_rbac = false
    fs_group = 10001
    group = 10001
    image = "localhost/fl-site-torch:0.6.0"
    image_pull_policy = "IfNotPresent"
    image_pull_secrets = []
    namespace = "fl-tasks"
    owner = "fl-fl-site-tasks"
    port = 9443
    priority_class = ""
    pull_within_s = 120.0
    queue = ""
    require_network_policy = true
    retries = 2
    scratch_mib = 2048
    service_account = "fl-fl-site-tasks"
    shared_memory_mib = 256
    start_within_s = 600.0
    user = 10001
    
    [limits]
      memory = "4Gi"
    
    [requests]
      cpu = "1"
      memory = "1Gi"
---
# Source: fl-site/templates/pvc.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: fl-fl-site-home
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: microk8s-hostpath
  resources:
    requests:
      storage: 8Gi
---
# Source: fl-site/templates/rbac.yaml
# In the site's namespace, access is limited to the identity Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [fl-site-identity]
    verbs: [get, patch]
---
# Source: fl-site/templates/tasks.yaml
# The runner creates, reads and deletes task pods, creates their Secrets, and reads events to diagnose failures.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: fl-fl-site-runner
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, get, list, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  - apiGroups: [""]
    resources: [serviceaccounts]
    resourceNames: [fl-fl-site-tasks]
    verbs: [get]
---
# Source: fl-site/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: fl-fl-site
subjects:
  - kind: ServiceAccount
    name: fl-fl-site
    namespace: fl-system
---
# Source: fl-site/templates/tasks.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: fl-fl-site-runner
  namespace: fl-tasks
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: tasks
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: fl-fl-site-runner
subjects:
  - kind: ServiceAccount
    name: fl-fl-site
    namespace: fl-system
---
# Source: fl-site/templates/service.yaml
# For probes, monitoring and helm test; the centre never calls a site.
apiVersion: v1
kind: Service
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  type: ClusterIP
  # Lets helm test reach a site that is not approved and report the reason.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
  ports:
    - name: health
      port: 8080
      targetPort: health
      protocol: TCP
---
# Source: fl-site/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: fl-fl-site
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: site
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
spec:
  replicas: 1
  revisionHistoryLimit: 5
  # Never run two pods: a site is one node of the federation, and a full Kubernetes node has no room for a second pod.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: fl-site
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: site
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fl-site
        app.kubernetes.io/instance: fl
        app.kubernetes.io/component: site
        app.kubernetes.io/version: "0.6.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: fl-site-0.6.0
        fedfleet.dev/site: "clinic-1"
      annotations:
        checksum/config: 1069f7eda1f561f3e978fa195a8dc9ab976322b32ae54dac64da29b21833edf6
        kubectl.kubernetes.io/default-container: site
    spec:
      serviceAccountName: fl-fl-site
      # The site needs the token to store its identity in a Secret and to create task pods.
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Preserve file modes: keys are 0600 and are rejected if others can read them.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      
      initContainers:
        # Fails if the site lacks required permissions or if RBAC is disabled.
        - name: check-cluster
          image: localhost/fl-site:0.6.0
          imagePullPolicy: IfNotPresent
          command: [fl, site, check-cluster, /etc/fedfleet/site/pods.toml]
          env:
            - name: HOME
              value: /tmp
            - name: FLWR_TELEMETRY_ENABLED
              value: "0"
            - name: FLWR_DISABLE_UPDATE_CHECK
              value: "1"
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 50m
              memory: 384Mi
          securityContext:
            allowPrivilegeEscalation: false
            privileged: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: settings
              mountPath: /etc/fedfleet/site
              readOnly: true
            - name: tmp
              mountPath: /tmp
        # Restores the identity from the Secret, or enrols with a new join token. Only this container mounts the token.
        - name: enrol
          image: localhost/fl-site:0.6.0
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -euc
            - |
              umask 077
              mkdir -p /var/lib/fedfleet/site/keys
              [ -f /var/lib/fedfleet/site/policy.toml ] || ln -sfn /etc/fedfleet/policy/policy.toml /var/lib/fedfleet/site/policy.toml
              for file in policy.toml.sig datasets.toml datasets.toml.sig; do
                ln -sfn "/etc/fedfleet/policy/$file" "/var/lib/fedfleet/site/$file"
              done
              set -- "$@" --initial-policy strict
              rm -f /var/lib/fedfleet/site/keys/policy.pub
              exec fl site enrol --secret fl-site-identity --home /var/lib/fedfleet/site \
                --token @/etc/fedfleet/join/token --settings /etc/fedfleet/site/site.toml "$@"
          env:
            - name: HOME
              value: /tmp
            - name: FLWR_TELEMETRY_ENABLED
              value: "0"
            - name: FLWR_DISABLE_UPDATE_CHECK
              value: "1"
            - name: FEDFLEET_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: FEDFLEET_SITE_HOME
              value: /var/lib/fedfleet/site
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 50m
              memory: 384Mi
          securityContext:
            allowPrivilegeEscalation: false
            privileged: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: settings
              mountPath: /etc/fedfleet/site
              readOnly: true
            - name: policy
              mountPath: /etc/fedfleet/policy
              readOnly: true
            - name: join
              mountPath: /etc/fedfleet/join
              readOnly: true
            - name: tmp
              mountPath: /tmp
      containers:
        - name: site
          image: localhost/fl-site:0.6.0
          imagePullPolicy: IfNotPresent
          command: [fl, site, run, --home, /var/lib/fedfleet/site]
          env:
            - name: HOME
              value: /tmp
            - name: FLWR_TELEMETRY_ENABLED
              value: "0"
            - name: FLWR_DISABLE_UPDATE_CHECK
              value: "1"
            - name: FEDFLEET_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: FEDFLEET_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: FEDFLEET_POD_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: FEDFLEET_POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: FEDFLEET_SITE_HOME
              value: /var/lib/fedfleet/site
            - name: FEDFLEET_PROBE_PORT
              value: "9444"
          ports:
            - name: health
              containerPort: 8080
              protocol: TCP
            - name: tasks
              containerPort: 9443
              protocol: TCP
            - name: probe
              containerPort: 9444
              protocol: TCP
          startupProbe:
            httpGet:
              path: /livez
              port: health
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            periodSeconds: 20
            timeoutSeconds: 15
            # The supervisor replaces a single hung process before the whole pod is restarted.
            failureThreshold: 30
          # Ready means that the site is connected to the centre and approved.
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 50m
              memory: 384Mi
          securityContext:
            allowPrivilegeEscalation: false
            privileged: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: settings
              mountPath: /etc/fedfleet/site
              readOnly: true
            - name: policy
              mountPath: /etc/fedfleet/policy
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: home
          persistentVolumeClaim:
            claimName: fl-fl-site-home
        - name: settings
          configMap:
            name: fl-fl-site
        - name: policy
          configMap:
            name: fl-site-policy
            optional: true
        - name: join
          secret:
            secretName: fl-site-join
            optional: true
            defaultMode: 0440
            items:
              - key: token
                path: token
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
---
# Source: fl-site/templates/tests.yaml
# helm test: check that the site is connected and approved.
apiVersion: v1
kind: Pod
metadata:
  name: fl-fl-site-test-connected
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: test
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 120
  automountServiceAccountToken: false
  # Provides the Service's address in the environment, because the cluster may have no DNS.
  enableServiceLinks: true
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    # Preserve file modes: keys are 0600 and are rejected if others can read them.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  
  containers:
    - name: test
      image: localhost/fl-site:0.6.0
      imagePullPolicy: IfNotPresent
      command:
        - python
        - -c
        - |
          import os, sys, time, urllib.error, urllib.request
          name = "fl-fl-site"
          host = os.environ.get(name.upper().replace("-", "_") + "_SERVICE_HOST", name)
          url, reason = f"http://{host}:8080/readyz", ""
          until = time.monotonic() + 60
          while time.monotonic() < until:
              try:
                  print(urllib.request.urlopen(url, timeout=5).read().decode())
                  sys.exit(0)
              except urllib.error.HTTPError as err:
                  reason = err.read().decode()
              except OSError as err:
                  reason = str(err)
              time.sleep(2)
          sys.exit(f"the site is not connected: {reason}")
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      securityContext:
        allowPrivilegeEscalation: false
        privileged: false
        readOnlyRootFilesystem: true
        runAsNonRoot: true
        capabilities:
          drop: [ALL]
---
# Source: fl-site/templates/tests.yaml
# helm test: check that RBAC is enabled and that the site has exactly the permissions it needs.
apiVersion: v1
kind: Pod
metadata:
  name: fl-fl-site-test-rights
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: test
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 120
  serviceAccountName: fl-fl-site
  automountServiceAccountToken: true
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    # Preserve file modes: keys are 0600 and are rejected if others can read them.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  
  containers:
    - name: test
      image: localhost/fl-site:0.6.0
      imagePullPolicy: IfNotPresent
      command: [fl, site, check-cluster, /etc/fedfleet/site/pods.toml]
      env:
        - name: HOME
          value: /tmp
        - name: FLWR_TELEMETRY_ENABLED
          value: "0"
        - name: FLWR_DISABLE_UPDATE_CHECK
          value: "1"
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {memory: 512Mi}
      securityContext:
        allowPrivilegeEscalation: false
        privileged: false
        readOnlyRootFilesystem: true
        runAsNonRoot: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: settings
          mountPath: /etc/fedfleet/site
          readOnly: true
        - name: tmp
          mountPath: /tmp
  volumes:
    - name: settings
      configMap:
        name: fl-fl-site
    - name: tmp
      emptyDir:
        sizeLimit: 64Mi
---
# Source: fl-site/templates/tests.yaml
# helm test: have the site run its conformance test. The pod is kept, because its log may have warnings.
apiVersion: v1
kind: Pod
metadata:
  name: fl-fl-site-test-task
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-site
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: test
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-site-0.6.0
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 480
  automountServiceAccountToken: false
  enableServiceLinks: true
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    # Preserve file modes: keys are 0600 and are rejected if others can read them.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  # The health port has no TLS, so the token must not leave the node of the site's pod.
  
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - labelSelector:
          matchExpressions:
          - key: app.kubernetes.io/component
            operator: In
            values:
            - site
          matchLabels:
            app.kubernetes.io/instance: fl
            app.kubernetes.io/name: fl-site
        topologyKey: kubernetes.io/hostname
  containers:
    - name: test
      image: localhost/fl-site:0.6.0
      imagePullPolicy: IfNotPresent
      # Plain Python, because the image may be of a release that has no conformance test.
      command:
        - python
        - -c
        - |
          import http.client, json, os, pathlib, sys, time
          name = "fl-fl-site"
          host = os.environ.get(name.upper().replace("-", "_") + "_SERVICE_HOST", name)
          token_file = pathlib.Path("/etc/fedfleet/test/token")
          token = token_file.read_text() if token_file.exists() else "none"
          site = http.client.HTTPConnection(host, 8080, timeout=5)
          until = time.monotonic() + 30
          while site.sock is None:  # the site's NetworkPolicy admits a new pod only after a moment
              try:
                  site.connect()
              except OSError as err:
                  if time.monotonic() > until:
                      sys.exit(f"the site does not answer: {err}; see the log of its pod")
                  time.sleep(1)
          site.sock.settimeout(None)
          site.request("POST", "/conformance", headers={"Authorization": f"Bearer {token}"})
          response = site.getresponse()
          result = json.load(response)
          if response.status != 200:
              sys.exit(result["status"])
          for check in result["checks"]:
              print(check["name"], check["status"].replace("skipped", "not checked"), check["detail"], sep=": ")
              if check["fix"]:
                  print("  fix:", check["fix"])
          sys.exit(0 if result["ok"] else 1)
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      securityContext:
        allowPrivilegeEscalation: false
        privileged: false
        readOnlyRootFilesystem: true
        runAsNonRoot: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: token
          mountPath: /etc/fedfleet/test
          readOnly: true
  volumes:
    - name: token
      secret:
        secretName: fl-site-identity
        optional: true
        defaultMode: 0440
        items:
          - key: conformance.token
            path: token
