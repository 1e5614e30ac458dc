# The one source of this chart's values: helm/make.py makes values.yaml, values.schema.json and the reference of it.
description: Values of the chart fl-server.
required: [addresses]
properties:
  nameOverride: {common: nameOverride}
  fullnameOverride: {common: fullnameOverride}
  labels: {common: labels}
  image:
    common: image
    description: Image of the centre; without torch, because nothing is trained here.
    defaults: {repository: localhost/fl-server}
  imagePullSecrets: {common: imagePullSecrets}
  addresses: {type: array, items: {type: string, pattern: "^.+:[0-9]+$"}, default: [], description: "Where sites reach the gateway, `host:port`, tried in this order; they stand in join tokens and in its certificate. Needed."}
  enrolment:
    type: object
    description: How sites come in.
    properties:
      approval: {type: string, enum: [operator, automatic], default: operator, description: "Who lets a site in that brings a valid token: an operator who compares its fingerprint, or nobody."}
      tokenHours: {type: number, exclusiveMinimum: 0, maximum: 720, default: 24, description: "How long a join token can be used for the first time."}
      certificateDays: {type: number, exclusiveMinimum: 0, maximum: 90, default: 7, description: "Life of a site's certificate; it renews itself."}
  rosterAuthority:
    type: object
    description: Who says which sites take part in secure aggregation. It counts when the home is made, once.
    properties:
      publicKey: {type: string, pattern: "^([0-9a-fA-F]{64})?$", default: "", description: "Public key of an authority kept elsewhere, as `fl roster init` prints it."}
      keyHere: {type: boolean, default: false, description: "Keep its key in the volume instead: whoever has the server could then add sites."}
  settings: {type: object, additionalProperties: true, default: {}, description: "More of `server.toml`, by table and key: `{gateway: {calls_per_s: 100}}`. No secrets."}
  listen: {type: string, default: "0.0.0.0", description: "Address on which all ports listen; `[::]` takes IPv4 and IPv6 where nodes have IPv6."}
  storage:
    type: object
    description: The volume with everything of the centre - authority, store, journals, models. `helm uninstall` keeps it.
    properties:
      size: {type: string, default: 20Gi, description: "Of the claim."}
      storageClassName: {type: string, default: "", description: "Empty takes the cluster's default."}
      accessMode: {type: string, enum: [ReadWriteOnce, ReadWriteMany], default: ReadWriteOnce, description: "Of the claim. `control.api` needs ReadWriteMany, such as NFS: its pods stand on any node."}
      existingClaim: {type: string, default: "", description: "An existing PersistentVolumeClaim."}
  scratchMiB: {type: integer, minimum: 64, default: 4096, description: "Room on the node's disk for temporary files of aggregation, in MiB."}
  service:
    type: object
    description: How the gateway is reached from outside.
    properties:
      type: {type: string, enum: [ClusterIP, NodePort, LoadBalancer], default: ClusterIP, description: "Of the gateway's Service."}
      port: {type: integer, minimum: 1, maximum: 65535, default: 8443, description: "Port of the gateway's Service."}
      nodePort: {type: [integer, "null"], minimum: 1, maximum: 65535, default: null, description: "With NodePort or LoadBalancer; unset: the cluster picks one."}
      annotations: {type: object, additionalProperties: {type: string}, default: {}, description: "Annotations of the gateway's Service, for load balancers."}
      loadBalancerSourceRanges: {type: array, items: {type: string}, default: [], description: "Networks from which a load balancer takes connections; empty: all."}
  ingress:
    type: object
    description: The gateway through an Ingress controller that passes TLS through. It cannot end TLS - sites show certificates to the gateway itself.
    properties:
      enabled: {type: boolean, default: false, description: "Whether there is one."}
      className: {type: string, default: "", description: "IngressClass; empty takes the cluster's default."}
      host: {type: string, default: "", description: "Name under which sites reach the gateway; also in `addresses`."}
      annotations: {type: object, additionalProperties: {type: string}, default: {nginx.ingress.kubernetes.io/ssl-passthrough: "true"}, description: "How the controller is told to pass TLS through; the default is ingress-nginx's."}
  gatewayApi:
    type: object
    description: The gateway through the cluster's Gateway API (TLSRoute, passthrough).
    properties:
      enabled: {type: boolean, default: false, description: "Whether there is a route."}
      apiVersion: {type: string, default: gateway.networking.k8s.io/v1alpha2, description: "Version of TLSRoute; where the cluster does not serve it, the newest that it does."}
      parentRefs: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Gateways and their listeners (protocol TLS, mode Passthrough), as Kubernetes writes them."}
      host: {type: string, default: "", description: "Name under which sites reach the gateway; also in `addresses`."}
  control:
    type: object
    description: The control room - API and dashboard over HTTPS, with a certificate of the centre's own authority.
    properties:
      enabled: {type: boolean, default: true, description: "Whether the cluster reaches it; without, only commands in the pod do."}
      port: {type: integer, minimum: 1, maximum: 65535, default: 8444, description: "Port of its Service."}
      oidc:
        type: object
        description: Secret of the client at the identity provider; the rest is `settings.oidc`.
        properties:
          existingSecret: {type: string, default: "", description: "Its name; empty: none."}
          key: {type: string, default: client-secret, description: "Its key."}
          caKey: {type: string, default: "", description: "Its key with the authorities (PEM) that vouch for the provider's certificate; empty: the public ones."}
          cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "Where the identity provider is, for the NetworkPolicy; its port comes from `settings.oidc.issuer`."}
      ingress:
        type: object
        description: The dashboard through an Ingress controller, which ends HTTPS and speaks HTTPS to the control room.
        properties:
          enabled: {type: boolean, default: false, description: "Whether there is one."}
          className: {type: string, default: "", description: "IngressClass; empty takes the cluster's default."}
          host: {type: string, default: "", description: "Name of the dashboard."}
          tlsSecret: {type: string, default: "", description: "Secret with the certificate for that name; empty: the controller's own."}
          annotations: {type: object, additionalProperties: {type: string}, default: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}, description: "How the controller is told to speak HTTPS."}
      gatewayApi:
        type: object
        description: The dashboard through the cluster's Gateway API (HTTPRoute).
        properties:
          enabled: {type: boolean, default: false, description: "Whether there is a route."}
          parentRefs: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Gateways and their HTTPS listeners, as Kubernetes writes them."}
          host: {type: string, default: "", description: "Name of the dashboard."}
          caConfigMap: {type: string, default: "", description: "ConfigMap with the centre's authority (key `ca.crt`), for a BackendTLSPolicy, so that the Gateway speaks HTTPS to the control room."}
      api:
        type: object
        description: API and dashboard split off, as pods of their own beside the control room, for many who look. Needs PostgreSQL (`store`) and a volume that all see (`storage`). Routes lead to them then.
        properties:
          enabled: {type: boolean, default: false, description: "Whether there are any."}
          replicas: {type: integer, minimum: 1, default: 2, description: "How many, without `autoscaling`."}
          autoscaling:
            type: object
            description: HorizontalPodAutoscaler of these pods; the cluster needs a source of metrics, such as metrics-server.
            properties:
              enabled: {type: boolean, default: true, description: "Whether there is one."}
              minReplicas: {type: integer, minimum: 1, default: 2, description: "Fewest pods."}
              maxReplicas: {type: integer, minimum: 1, default: 6, description: "Most pods."}
              cpuPercent: {type: integer, minimum: 1, maximum: 100, default: 70, description: "Average use of the requested CPU at which there are more."}
          resources: {common: resources, description: "What is kept free for each of these pods, and what it may use at most.", defaults: {requests: {cpu: 200m, memory: 256Mi}, limits: {memory: 1Gi}}}
  notify:
    type: object
    description: What `settings.notify` needs - it says who is told when something happens, by e-mail or webhook.
    properties:
      existingSecret: {type: string, default: "", description: "Secret with the passwords of mail servers and the secrets of webhooks; empty: none."}
      keys: {type: array, items: {type: string, pattern: "^[A-Za-z0-9_-][A-Za-z0-9._-]*$"}, default: [], description: "Its keys. Each is a file, `/run/fedfleet/notify-KEY`, for `password_file` and `secret_file`."}
      cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "Where those servers are, for the NetworkPolicy; their ports come from `settings.notify`."}
  store:
    type: object
    description: PostgreSQL in place of SQLite in the volume. The rest of the centre stays in the volume.
    properties:
      existingSecret: {type: string, default: "", description: "Secret with its URL, `postgresql://user:password@host/name`; empty: SQLite. Not through PgBouncer in transaction mode, which passes no LISTEN on."}
      key: {type: string, default: url, description: "Its key."}
      cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "Where PostgreSQL is, for the NetworkPolicy."}
      port: {type: integer, minimum: 1, maximum: 65535, default: 5432, description: "Its port, for the NetworkPolicy."}
  monitoring:
    type: object
    description: What Prometheus and Grafana read of the control room.
    properties:
      tokenSecret:
        type: object
        description: Secret with a token that reads /metrics and nothing else.
        properties:
          existingSecret: {type: string, default: "", description: "Its name; empty: a user's token is needed."}
          key: {type: string, default: token, description: "Its key."}
      serviceMonitor:
        type: object
        description: For the Prometheus operator.
        properties:
          enabled: {type: boolean, default: false, description: "Whether there is one."}
          interval: {type: string, default: 30s, description: "How often it is read."}
          labels: {type: object, additionalProperties: {type: string}, default: {}, description: "Labels by which your Prometheus finds it."}
          caConfigMap: {type: string, default: "", description: "ConfigMap with the centre's authority (key `ca.crt`); empty: its certificate is not checked."}
      prometheusRule:
        type: object
        description: The alerts.
        properties:
          enabled: {type: boolean, default: false, description: "Whether there is one."}
          labels: {type: object, additionalProperties: {type: string}, default: {}, description: "Labels by which your Prometheus finds it."}
      grafanaDashboard:
        type: object
        description: The dashboard, in a ConfigMap that Grafana's sidecar finds.
        properties:
          enabled: {type: boolean, default: false, description: "Whether there is one."}
          labels: {type: object, additionalProperties: {type: string}, default: {grafana_dashboard: "1"}, description: "Labels by which it is found."}
  backup:
    type: object
    description: Backups by a CronJob, beside the running centre, into a volume of their own. They hold keys.
    properties:
      enabled: {type: boolean, default: false, description: "Whether there are any."}
      schedule: {type: string, default: "17 3 * * *", description: "When, as cron has it, in the cluster's time zone."}
      keep: {type: integer, minimum: 1, default: 7, description: "How many are kept."}
      size: {type: string, default: 20Gi, description: "Of the claim."}
      storageClassName: {type: string, default: "", description: "Empty takes the cluster's default."}
      existingClaim: {type: string, default: "", description: "An existing PersistentVolumeClaim."}
  pdb:
    type: object
    description: PodDisruptionBudget.
    properties:
      enabled: {type: boolean, default: true, description: "Whether there is one."}
      maxUnavailable: {type: integer, enum: [0, 1], default: 1, description: "`1` lets a drain move the centre, which takes up its runs again; `0` keeps the node until an operator changes it."}
  vpa: {type: object, description: "VerticalPodAutoscaler, for recommendations only: it never restarts the centre.", properties: {enabled: {type: boolean, default: false, description: "Whether there is one; the cluster needs its API."}}}
  resources: {common: resources, defaults: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 4Gi}}}
  nodeSelector: {common: nodeSelector}
  tolerations: {common: tolerations}
  affinity: {common: affinity}
  priorityClassName: {common: priorityClassName}
  podAnnotations: {common: annotations}
  env: {common: env}
  networkPolicy:
    type: object
    description: All traffic that is not named is denied (where the network plugin enforces it).
    properties:
      enabled: {type: boolean, default: true, description: "Whether there are any."}
      gatewayFrom: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Peers that reach the gateway, as a NetworkPolicy has them; empty: all."}
      controlFrom: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Peers that reach the control room - the Ingress controller, Prometheus; empty: all."}
      dnsPorts: {type: array, items: {type: integer}, default: [53], description: "Ports of DNS, over UDP and TCP."}
      egress: {common: egress}
