# Defaults of the chart fl-server; made by helm/make.py of values.schema.yaml.

# In place of the chart's name in names.
nameOverride: ""

# In place of release and chart in names.
fullnameOverride: ""

# More labels of everything that the chart makes.
labels: {}

# Image of the centre; without torch, because nothing is trained here.
image:
  # Name with its registry, without a tag.
  repository: "localhost/fl-server"
  # Tag; empty: the chart's appVersion. `latest` is refused.
  tag: ""
  # `sha256:` and 64 hexadecimal digits: the image cannot become another one.
  digest: ""
  # As Kubernetes means it; `Never` where images are imported into the node.
  pullPolicy: "IfNotPresent"

# Names of Secrets with which images are pulled.
imagePullSecrets: []

# Where sites reach the gateway, `host:port`, tried in this order; they stand in join tokens and in its certificate.
# Needed.
addresses: []

# How sites come in.
enrolment:
  # Who lets a site in that brings a valid token: an operator who compares its fingerprint, or nobody.
  approval: "operator"
  # How long a join token can be used for the first time.
  tokenHours: 24
  # Life of a site's certificate; it renews itself.
  certificateDays: 7

# Who says which sites take part in secure aggregation. It counts when the home is made, once.
rosterAuthority:
  # Public key of an authority kept elsewhere, as `fl roster init` prints it.
  publicKey: ""
  # Keep its key in the volume instead: whoever has the server could then add sites.
  keyHere: false

# More of `server.toml`, by table and key: `{gateway: {calls_per_s: 100}}`. No secrets.
settings: {}

# Address on which all ports listen; `[::]` takes IPv4 and IPv6 where nodes have IPv6.
listen: "0.0.0.0"

# The volume with everything of the centre - authority, store, journals, models. `helm uninstall` keeps it.
storage:
  # Of the claim.
  size: "20Gi"
  # Empty takes the cluster's default.
  storageClassName: ""
  # Of the claim. `control.api` needs ReadWriteMany, such as NFS: its pods stand on any node.
  accessMode: "ReadWriteOnce"
  # An existing PersistentVolumeClaim.
  existingClaim: ""

# Room on the node's disk for temporary files of aggregation, in MiB.
scratchMiB: 4096

# How the gateway is reached from outside.
service:
  # Of the gateway's Service.
  type: "ClusterIP"
  # Port of the gateway's Service.
  port: 8443
  # With NodePort or LoadBalancer; unset: the cluster picks one.
  nodePort: null
  # Annotations of the gateway's Service, for load balancers.
  annotations: {}
  # Networks from which a load balancer takes connections; empty: all.
  loadBalancerSourceRanges: []

# The gateway through an Ingress controller that passes TLS through. It cannot end TLS - sites show certificates to
# the gateway itself.
ingress:
  # Whether there is one.
  enabled: false
  # IngressClass; empty takes the cluster's default.
  className: ""
  # Name under which sites reach the gateway; also in `addresses`.
  host: ""
  # How the controller is told to pass TLS through; the default is ingress-nginx's.
  annotations: {"nginx.ingress.kubernetes.io/ssl-passthrough": "true"}

# The gateway through the cluster's Gateway API (TLSRoute, passthrough).
gatewayApi:
  # Whether there is a route.
  enabled: false
  # Version of TLSRoute; where the cluster does not serve it, the newest that it does.
  apiVersion: "gateway.networking.k8s.io/v1alpha2"
  # Gateways and their listeners (protocol TLS, mode Passthrough), as Kubernetes writes them.
  parentRefs: []
  # Name under which sites reach the gateway; also in `addresses`.
  host: ""

# The control room - API and dashboard over HTTPS, with a certificate of the centre's own authority.
control:
  # Whether the cluster reaches it; without, only commands in the pod do.
  enabled: true
  # Port of its Service.
  port: 8444
  # Secret of the client at the identity provider; the rest is `settings.oidc`.
  oidc:
    # Its name; empty: none.
    existingSecret: ""
    # Its key.
    key: "client-secret"
    # Its key with the authorities (PEM) that vouch for the provider's certificate; empty: the public ones.
    caKey: ""
    # Where the identity provider is, for the NetworkPolicy; its port comes from `settings.oidc.issuer`.
    cidrs: ["0.0.0.0/0", "::/0"]
  # The dashboard through an Ingress controller, which ends HTTPS and speaks HTTPS to the control room.
  ingress:
    # Whether there is one.
    enabled: false
    # IngressClass; empty takes the cluster's default.
    className: ""
    # Name of the dashboard.
    host: ""
    # Secret with the certificate for that name; empty: the controller's own.
    tlsSecret: ""
    # How the controller is told to speak HTTPS.
    annotations: {"nginx.ingress.kubernetes.io/backend-protocol": "HTTPS"}
  # The dashboard through the cluster's Gateway API (HTTPRoute).
  gatewayApi:
    # Whether there is a route.
    enabled: false
    # Gateways and their HTTPS listeners, as Kubernetes writes them.
    parentRefs: []
    # Name of the dashboard.
    host: ""
    # ConfigMap with the centre's authority (key `ca.crt`), for a BackendTLSPolicy, so that the Gateway speaks HTTPS
    # to the control room.
    caConfigMap: ""
  # API and dashboard split off, as pods of their own beside the control room, for many who look. Needs PostgreSQL
  # (`store`) and a volume that all see (`storage`). Routes lead to them then.
  api:
    # Whether there are any.
    enabled: false
    # How many, without `autoscaling`.
    replicas: 2
    # HorizontalPodAutoscaler of these pods; the cluster needs a source of metrics, such as metrics-server.
    autoscaling:
      # Whether there is one.
      enabled: true
      # Fewest pods.
      minReplicas: 2
      # Most pods.
      maxReplicas: 6
      # Average use of the requested CPU at which there are more.
      cpuPercent: 70
    # What is kept free for each of these pods, and what it may use at most.
    resources:
      # Kept free.
      requests: {"cpu": "200m", "memory": "256Mi"}
      # Most that it may use.
      limits: {"memory": "1Gi"}

# What `settings.notify` needs - it says who is told when something happens, by e-mail or webhook.
notify:
  # Secret with the passwords of mail servers and the secrets of webhooks; empty: none.
  existingSecret: ""
  # Its keys. Each is a file, `/run/fedfleet/notify-KEY`, for `password_file` and `secret_file`.
  keys: []
  # Where those servers are, for the NetworkPolicy; their ports come from `settings.notify`.
  cidrs: ["0.0.0.0/0", "::/0"]

# PostgreSQL in place of SQLite in the volume. The rest of the centre stays in the volume.
store:
  # Secret with its URL, `postgresql://user:password@host/name`; empty: SQLite. Not through PgBouncer in transaction
  # mode, which passes no LISTEN on.
  existingSecret: ""
  # Its key.
  key: "url"
  # Where PostgreSQL is, for the NetworkPolicy.
  cidrs: ["0.0.0.0/0", "::/0"]
  # Its port, for the NetworkPolicy.
  port: 5432

# What Prometheus and Grafana read of the control room.
monitoring:
  # Secret with a token that reads /metrics and nothing else.
  tokenSecret:
    # Its name; empty: a user's token is needed.
    existingSecret: ""
    # Its key.
    key: "token"
  # For the Prometheus operator.
  serviceMonitor:
    # Whether there is one.
    enabled: false
    # How often it is read.
    interval: "30s"
    # Labels by which your Prometheus finds it.
    labels: {}
    # ConfigMap with the centre's authority (key `ca.crt`); empty: its certificate is not checked.
    caConfigMap: ""
  # The alerts.
  prometheusRule:
    # Whether there is one.
    enabled: false
    # Labels by which your Prometheus finds it.
    labels: {}
  # The dashboard, in a ConfigMap that Grafana's sidecar finds.
  grafanaDashboard:
    # Whether there is one.
    enabled: false
    # Labels by which it is found.
    labels: {"grafana_dashboard": "1"}

# Backups by a CronJob, beside the running centre, into a volume of their own. They hold keys.
backup:
  # Whether there are any.
  enabled: false
  # When, as cron has it, in the cluster's time zone.
  schedule: "17 3 * * *"
  # How many are kept.
  keep: 7
  # Of the claim.
  size: "20Gi"
  # Empty takes the cluster's default.
  storageClassName: ""
  # An existing PersistentVolumeClaim.
  existingClaim: ""

# PodDisruptionBudget.
pdb:
  # Whether there is one.
  enabled: true
  # `1` lets a drain move the centre, which takes up its runs again; `0` keeps the node until an operator changes it.
  maxUnavailable: 1

# VerticalPodAutoscaler, for recommendations only: it never restarts the centre.
vpa:
  # Whether there is one; the cluster needs its API.
  enabled: false

# What is kept free for the container, and what it may use at most.
resources:
  # Kept free.
  requests: {"cpu": "500m", "memory": "1Gi"}
  # Most that it may use.
  limits: {"memory": "4Gi"}

# Labels that a node must have.
nodeSelector: {}

# Taints that are tolerated.
tolerations: []

# Affinity of the pod, as Kubernetes writes it.
affinity: {}

# PriorityClass of the pod; it must exist.
priorityClassName: ""

# Annotations of the pod.
podAnnotations: {}

# More environment variables; no secrets, everybody who may see pods can read them.
env: {}

# All traffic that is not named is denied (where the network plugin enforces it).
networkPolicy:
  # Whether there are any.
  enabled: true
  # Peers that reach the gateway, as a NetworkPolicy has them; empty: all.
  gatewayFrom: []
  # Peers that reach the control room - the Ingress controller, Prometheus; empty: all.
  controlFrom: []
  # Ports of DNS, over UDP and TCP.
  dnsPorts: [53]
  # More egress rules, as a NetworkPolicy has them.
  egress: []
