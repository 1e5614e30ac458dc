---
# Source: fl-server/templates/networkpolicy.yaml
# Default deny for all pods of this release. The following policies allow specific traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-server-deny
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-server
      app.kubernetes.io/instance: fl
  policyTypes: [Ingress, Egress]
---
# Source: fl-server/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-server
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-server
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: server
  policyTypes: [Ingress, Egress]
  ingress:
    # sites --> gateway
    - ports:
        - port: 8443
          protocol: TCP
    # browsers, commands, Prometheus --> control plane
    - ports:
        - port: 8444
          protocol: TCP
    # helm test --> gateway's health
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: fl-server
              app.kubernetes.io/instance: fl
              app.kubernetes.io/component: test
      ports:
        - port: 8081
          protocol: TCP
  # Egress to PostgreSQL, the identity provider, the trace collector, the proxy and notification targets, if configured.
  egress:
    # any pod --> DNS
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
---
# Source: fl-server/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-server-test
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: test
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-server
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
    # helm test --> gateway's health
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: fl-server
              app.kubernetes.io/instance: fl
              app.kubernetes.io/component: server
      ports:
        - port: 8081
          protocol: TCP
---
# Source: fl-server/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fl-fl-server-backup
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: backup
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fl-server
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: backup
  policyTypes: [Ingress, Egress]
  egress:
    # any pod --> DNS
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
---
# Source: fl-server/templates/pdb.yaml
apiVersion: policy/v1beta1
kind: PodDisruptionBudget
metadata:
  name: fl-fl-server
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: fl-server
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: server
---
# Source: fl-server/templates/deployment.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fl-fl-server
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
automountServiceAccountToken: false
---
# Source: fl-server/templates/configmap.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: fl-fl-server
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
data:
  server.toml: |
    addresses = ["fl.example.org:8443"]
    
    [control]
      listen = "0.0.0.0:8444"
    
    [enrolment]
      approval = "operator"
      certificate_days = 7
      token_hours = 24
    
    [gateway]
      health = "0.0.0.0:8081"
      listen = ["0.0.0.0:8443"]
---
# Source: fl-server/templates/backup.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: fl-fl-server-backup
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: backup
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 20Gi
---
# Source: fl-server/templates/pvc.yaml
# The centre's state: CA, database, journals and models. It is kept when the release is uninstalled.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: fl-fl-server-home
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 20Gi
---
# Source: fl-server/templates/service.yaml
# The Service for sites. It exposes only the gateway.
apiVersion: v1
kind: Service
metadata:
  name: fl-fl-server-gateway
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
  ports:
    - name: gateway
      port: 8443
      targetPort: gateway
      protocol: TCP
---
# Source: fl-server/templates/service.yaml
# Inside the cluster: for the dashboard's route, monitoring and helm test.
apiVersion: v1
kind: Service
metadata:
  name: fl-fl-server
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
    fedfleet.dev/job: fedfleet
spec:
  type: ClusterIP
  # Lets helm test reach a centre that is not ready and report the reason.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
  ports:
    - name: health
      port: 8081
      targetPort: health
      protocol: TCP
    - name: control
      port: 8444
      targetPort: control
      protocol: TCP
---
# Source: fl-server/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: fl-fl-server
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  replicas: 1
  revisionHistoryLimit: 5
  # Never run two pods, because there is one SuperLink, one database and one volume.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: fl-server
      app.kubernetes.io/instance: fl
      app.kubernetes.io/component: server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fl-server
        app.kubernetes.io/instance: fl
        app.kubernetes.io/component: server
        app.kubernetes.io/version: "0.6.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: fl-server-0.6.0
      annotations:
        checksum/config: e5b4afe168a9c1a595b282b49f48ec14fcbec4680c22556f1edd1b2c95aecdc5
    spec:
      serviceAccountName: fl-fl-server
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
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
        # Creates or restores the state directory on first start, and writes the configuration on every start.
        - name: prepare
          image: localhost/fl-server:0.6.0
          imagePullPolicy: IfNotPresent
          command:
            - fl
            - server
            - prepare
            - --home=/var/lib/fedfleet/server
            - --settings=/etc/fedfleet/server/server.toml
            - --roster-key-here
            - --backups=/backup
            - --journals=all
          env:
            - name: HOME
              value: /tmp
            - name: FLWR_TELEMETRY_ENABLED
              value: "0"
            - name: FLWR_DISABLE_UPDATE_CHECK
              value: "1"
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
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
              mountPath: /etc/fedfleet/server
              readOnly: true
            - name: backup
              mountPath: /backup
            - name: tmp
              mountPath: /tmp
      containers:
        - name: server
          image: localhost/fl-server:0.6.0
          imagePullPolicy: IfNotPresent
          command: [fl, server, up, --home, /var/lib/fedfleet/server]
          env:
            - name: HOME
              value: /tmp
            - name: FLWR_TELEMETRY_ENABLED
              value: "0"
            - name: FLWR_DISABLE_UPDATE_CHECK
              value: "1"
            # For commands that an operator runs in this pod.
            - name: FEDFLEET_SERVER_HOME
              value: /var/lib/fedfleet/server
          ports:
            - name: gateway
              containerPort: 8443
              protocol: TCP
            - name: health
              containerPort: 8081
              protocol: TCP
            - name: control
              containerPort: 8444
              protocol: TCP
          # The gateway serves the probes. The supervisor restarts failed processes, and exits if it cannot.
          startupProbe:
            httpGet:
              path: /live
              port: health
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /live
              port: health
            periodSeconds: 20
            timeoutSeconds: 15
            # The supervisor replaces a single hung process before the whole pod is restarted.
            failureThreshold: 30
          # Readiness also requires SuperLink to respond.
          readinessProbe:
            httpGet:
              path: /ready
              port: health
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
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
            # Writable, because an erasure replaces the backups that hold the model.
            - name: backup
              mountPath: /backup
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: home
          persistentVolumeClaim:
            claimName: fl-fl-server-home
        # Mounting the claim here binds it at installation, which helm --wait and Argo CD wait for.
        - name: backup
          persistentVolumeClaim:
            claimName: fl-fl-server-backup
        - name: settings
          configMap:
            name: fl-fl-server
        - name: tmp
          emptyDir:
            sizeLimit: 4096Mi
---
# Source: fl-server/templates/backup.yaml
apiVersion: batch/v1beta1
kind: CronJob
metadata:
  name: fl-fl-server-backup
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: backup
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 43200
      template:
        metadata:
          labels:
            app.kubernetes.io/name: fl-server
            app.kubernetes.io/instance: fl
            app.kubernetes.io/component: backup
            app.kubernetes.io/version: "0.6.0"
            app.kubernetes.io/managed-by: Helm
            helm.sh/chart: fl-server-0.6.0
        spec:
          restartPolicy: Never
          serviceAccountName: fl-fl-server
          automountServiceAccountToken: false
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
          # Run on the centre's node, because its volume can be mounted on only one node at a time.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      app.kubernetes.io/name: fl-server
                      app.kubernetes.io/instance: fl
                      app.kubernetes.io/component: server
          containers:
            - name: backup
              image: localhost/fl-server:0.6.0
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -euc
                - |
                  umask 077
                  fl server backup "/backup/fedfleet-$(date -u +%Y%m%dT%H%M%SZ).backup" --home /var/lib/fedfleet/server --journals all --keep-last 7
              env:
                - name: HOME
                  value: /tmp
                - name: FLWR_TELEMETRY_ENABLED
                  value: "0"
                - name: FLWR_DISABLE_UPDATE_CHECK
                  value: "1"
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                # A backup reads one event log at a time, as the centre does when it resumes that run.
                limits: {memory: 4Gi}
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
                - name: backup
                  mountPath: /backup
                - name: tmp
                  mountPath: /tmp
          volumes:
            - name: home
              persistentVolumeClaim:
                claimName: fl-fl-server-home
            - name: backup
              persistentVolumeClaim:
                claimName: fl-fl-server-backup
            - name: tmp
              emptyDir:
                sizeLimit: 4096Mi
---
# Source: fl-server/templates/tests.yaml
# helm test: check that the gateway and SuperLink respond.
apiVersion: v1
kind: Pod
metadata:
  name: fl-fl-server-test-ready
  namespace: fl-system
  labels:
    app.kubernetes.io/name: fl-server
    app.kubernetes.io/instance: fl
    app.kubernetes.io/component: test
    app.kubernetes.io/version: "0.6.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fl-server-0.6.0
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
      image: localhost/fl-server:0.6.0
      imagePullPolicy: IfNotPresent
      command:
        - python
        - -c
        - |
          import os, sys, time, urllib.error, urllib.request
          name = "fl-fl-server"
          host = os.environ.get(name.upper().replace("-", "_") + "_SERVICE_HOST", name)
          url, reason = f"http://{host}:8081/ready", ""
          until = time.monotonic() + 60
          while time.monotonic() < until:
              try:
                  print(urllib.request.urlopen(url, timeout=10).read().decode())
                  sys.exit(0)
              except urllib.error.HTTPError as err:
                  reason = err.read().decode()
              except OSError as err:
                  reason = str(err)
              time.sleep(2)
          sys.exit(f"the centre is not ready: {reason}")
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
