# The source of this chart's values. helm/make.py generates values.yaml, values.schema.json and the reference page.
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
  addresses: {type: array, items: {type: string, pattern: "^.+:[0-9]+$"}, default: [], description: "Gateway addresses for sites, as `host:port`, tried in order. They are included in join tokens and the gateway's certificate. Required."}
  enrolment:
    type: object
    description: How sites enrol.
    properties:
      approval: {type: string, enum: [operator, automatic], default: operator, description: "Whether a site with a valid join token must be approved by an operator, who compares its fingerprint, or is approved automatically."}
      tokenHours: {type: number, exclusiveMinimum: 0, maximum: 720, default: 24, description: "How long a join token can be used for the first time."}
      certificateDays: {type: number, exclusiveMinimum: 0, maximum: 90, default: 7, description: "Validity of a site's certificate, which is renewed automatically."}
  rosterAuthority:
    type: object
    description: The roster signing key, which determines the sites that take part in secure aggregation. Used only when the state directory is first created.
    properties:
      publicKey: {type: string, pattern: "^([0-9a-fA-F]{64}\\s*)?$", default: "", description: "Public half of a roster signing key kept on another machine, from `fl server roster init`. `--set-file` can read it."}
      keyHere: {type: boolean, default: false, description: "Keep the signing key in the volume instead. Anyone who controls the centre can then add sites."}
  settings: {type: object, additionalProperties: true, default: {}, description: "Extra `server.toml` settings, by table and key: `{gateway: {calls_per_s: 100}}`. Do not put secrets here."}
  listen: {type: string, default: "0.0.0.0", description: "Address on which all ports listen; `[::]` accepts IPv4 and IPv6 if nodes have IPv6."}
  storage:
    type: object
    description: The volume with the centre's state (CA, database, journals, models). `helm uninstall` keeps it.
    properties:
      size: {type: string, default: 20Gi, description: "Size of the PersistentVolumeClaim."}
      storageClassName: {type: string, default: "", description: "StorageClass; empty uses the cluster's default."}
      accessMode: {type: string, enum: [ReadWriteOnce, ReadWriteMany], default: ReadWriteOnce, description: "Access mode of the claim. `control.api` needs ReadWriteMany, because its pods run on any node. A network file system such as NFS must provide working file locks and durable fsync."}
      existingClaim: {type: string, default: "", description: "An existing PersistentVolumeClaim."}
  scratchMiB: {type: integer, minimum: 64, default: 4096, description: "Ephemeral storage for temporary files during aggregation, in MiB."}
  service:
    type: object
    description: The Service that exposes the gateway to sites.
    properties:
      type: {type: string, enum: [ClusterIP, NodePort, LoadBalancer], default: ClusterIP, description: "Type of the gateway's Service."}
      port: {type: integer, minimum: 1, maximum: 65535, default: 8443, description: "Port of the gateway's Service."}
      nodePort: {type: [integer, "null"], minimum: 1, maximum: 65535, default: null, description: "Node port, with NodePort or LoadBalancer; unset: the cluster picks one."}
      annotations: {type: object, additionalProperties: {type: string}, default: {}, description: "Annotations of the gateway's Service, for load balancers."}
      loadBalancerSourceRanges: {type: array, items: {type: string}, default: [], description: "Networks from which a load balancer accepts connections; empty: all."}
  ingress:
    type: object
    description: Expose the gateway through an Ingress. The controller must use TLS passthrough, because the gateway authenticates sites with mTLS.
    properties:
      enabled: {type: boolean, default: false, description: "Create the Ingress."}
      className: {type: string, default: "", description: "IngressClass; empty uses the cluster's default."}
      host: {type: string, default: "", description: "Host name that sites connect to; also list it in `addresses`, which puts it in the gateway's certificate."}
      acceptFixedName: {type: boolean, default: true, description: "Also route the TLS server name (SNI) `gateway.fedfleet`, which sites send if they dial an IP address. Only one centre per controller can have it: disable it for the others."}
      annotations: {type: object, additionalProperties: {type: string}, default: {nginx.ingress.kubernetes.io/ssl-passthrough: "true"}, description: "Annotations that enable TLS passthrough; the default is for ingress-nginx."}
  gatewayApi:
    type: object
    description: Expose the gateway through the Gateway API (TLSRoute with TLS passthrough).
    properties:
      enabled: {type: boolean, default: false, description: "Create the TLSRoute."}
      apiVersion: {type: string, default: gateway.networking.k8s.io/v1alpha2, description: "API version of TLSRoute. If the cluster does not serve it, the newest served version is used."}
      parentRefs: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Gateways and their listeners (protocol TLS, mode Passthrough) to attach to."}
      host: {type: string, default: "", description: "Host name that sites connect to; also list it in `addresses`, which puts it in the gateway's certificate."}
      acceptFixedName: {type: boolean, default: true, description: "Also route the TLS server name (SNI) `gateway.fedfleet`, which sites send if they dial an IP address. Only one centre per controller can have it: disable it for the others."}
  control:
    type: object
    description: The control plane (API and dashboard), served over HTTPS with a certificate from the centre's CA.
    properties:
      enabled: {type: boolean, default: true, description: "Expose it inside the cluster. Otherwise only commands in the pod can reach it."}
      port: {type: integer, minimum: 1, maximum: 65535, default: 8444, description: "Port of its Service."}
      loadBalancer:
        type: object
        description: Expose the API and dashboard through a LoadBalancer Service, which passes TLS through.
        properties:
          sourceRanges: {type: array, items: {type: string, pattern: "^[0-9a-fA-F.:]+/[0-9]+$"}, default: [], description: "CIDRs from which it accepts connections; empty: no such Service."}
          annotations: {type: object, additionalProperties: {type: string}, default: {}, description: "Annotations of the Service."}
          allocateNodePorts: {type: boolean, default: false, description: "Also open a node port, which some cloud load balancers need. `sourceRanges` does not restrict that port."}
      oidc:
        type: object
        description: The OIDC client secret. The other OIDC settings are in `settings.oidc`.
        properties:
          existingSecret: {type: string, default: "", description: "Name of the Secret; empty: none."}
          key: {type: string, default: client-secret, description: "Key in the Secret."}
          caKey: {type: string, default: "", description: "Key in the Secret with CA certificates (PEM) for the identity provider; empty: the public CAs."}
          cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "CIDRs of the identity provider, for the NetworkPolicy; its port comes from `settings.oidc.issuer`."}
      ingress:
        type: object
        description: Expose the dashboard through an Ingress, which terminates TLS and connects to the control plane over HTTPS.
        properties:
          enabled: {type: boolean, default: false, description: "Create the Ingress."}
          className: {type: string, default: "", description: "IngressClass; empty uses the cluster's default."}
          host: {type: string, default: "", description: "Host name of the dashboard."}
          tlsSecret: {type: string, default: "", description: "Secret with the certificate for that name; empty: the controller's own."}
          caSecret: {type: string, default: "", description: "For Traefik: Secret with the centre's CA certificate (key `ca.crt`), which you create after the installation. Empty: the Deployment's name with `-ca`, if `className` or the cluster's APIs show Traefik."}
          annotations: {type: object, additionalProperties: {type: string}, default: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS, nginx.ingress.kubernetes.io/proxy-body-size: 16m}, description: "Annotations of the Ingress. The defaults make ingress-nginx use HTTPS to the backend, which it verifies with the same Secret as Traefik, and accept uploaded Flower apps of up to 16 MiB."}
      gatewayApi:
        type: object
        description: Expose the dashboard through the Gateway API (HTTPRoute).
        properties:
          enabled: {type: boolean, default: false, description: "Create the HTTPRoute."}
          parentRefs: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Gateways and their HTTPS listeners to attach to."}
          host: {type: string, default: "", description: "Host name of the dashboard."}
          caConfigMap: {type: string, default: "", description: "ConfigMap with the centre's CA certificate (key `ca.crt`), for a BackendTLSPolicy that makes the Gateway use HTTPS to the control plane. Required."}
          logStreamTimeout: {type: string, default: "", description: "Request timeout for `flwr log`, such as `0s` for none; needs a Gateway that supports HTTPRoute timeouts. Empty: the Gateway's default, which is 15 s for Envoy."}
      api:
        type: object
        description: Run the API and dashboard in separate, scalable pods, to which the routes then lead. Needs PostgreSQL (`store`) and a shared volume (`storage`).
        properties:
          enabled: {type: boolean, default: false, description: "Create the API Deployment."}
          replicas: {type: integer, minimum: 1, default: 2, description: "Number of replicas if `autoscaling` is disabled."}
          autoscaling:
            type: object
            description: HorizontalPodAutoscaler of these pods; the cluster needs a source of metrics, such as metrics-server.
            properties:
              enabled: {type: boolean, default: true, description: "Create the HorizontalPodAutoscaler."}
              minReplicas: {type: integer, minimum: 1, default: 2, description: "Minimum number of replicas."}
              maxReplicas: {type: integer, minimum: 1, default: 6, description: "Maximum number of replicas."}
              cpuPercent: {type: integer, minimum: 1, maximum: 100, default: 70, description: "Target average CPU utilisation, as a percentage of the request."}
          resources: {common: resources, description: "Resource requests and limits of each API pod.", defaults: {requests: {cpu: 200m, memory: 256Mi}, limits: {memory: 1Gi}}}
  notify:
    type: object
    description: Secrets and egress for the e-mail and webhook notifications configured in `settings.notify`.
    properties:
      existingSecret: {type: string, default: "", description: "Secret with the passwords of mail servers and the URLs and signing secrets of webhooks; empty: none."}
      keys: {type: array, items: {type: string, pattern: "^[A-Za-z0-9_-][A-Za-z0-9._-]*$"}, default: [], description: "Keys in the Secret. Each is mounted as `/run/fedfleet/notify-KEY`, for `password_file`, `secret_file` and `url_file`."}
      cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "CIDRs of the mail and webhook servers, for the NetworkPolicy; their ports come from `settings.notify`."}
      urlFilePorts: {type: array, minItems: 1, items: {type: integer, minimum: 1, maximum: 65535}, default: [443], description: "Ports of the webhooks that have a `url_file`, for the NetworkPolicy, because the chart cannot read their URLs."}
  pipelines:
    type: object
    description: Retraining pipelines, which a hook Job applies after each installation, upgrade and rollback.
    properties:
      definitions:
        type: object
        propertyNames: {pattern: "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$"}
        additionalProperties: {type: [string, "null"]}
        default: {}
        description: "The text of each pipeline file (TOML, with `run` and `gate` inline), by the pipeline's name. A pipeline that is removed here is deleted at the centre."
      existingSecret: {type: string, pattern: "^[a-z0-9.-]*$", default: "", description: "Secret with an operator's access token and the centre's CA certificate; empty: no hook. The hook waits for a missing Secret, and logs how to create it."}
      key: {type: string, pattern: "^[A-Za-z0-9._-]+$", default: token, description: "Key of the token in the Secret."}
      caKey: {type: string, pattern: "^[A-Za-z0-9._-]*$", default: ca.crt, description: "Key of the CA certificates (PEM) in the Secret; empty: the public CAs, for `settings.control.certificate_file`."}
      project: {type: string, pattern: "^([A-Za-z0-9][A-Za-z0-9._-]{0,62})?$", default: "", description: "Project of the pipelines; empty: the only project of the token's user, or `default`."}
      timeoutS: {type: integer, minimum: 1, maximum: 86400, default: 240, description: "Seconds for which the hook waits for the Secret and the control plane. Keep it below Helm's `--timeout`."}
  store:
    type: object
    description: Use PostgreSQL instead of SQLite. The centre's other state stays in the volume.
    properties:
      existingSecret: {type: string, default: "", description: "Secret with its URL, `postgresql://user:password@host/name`; empty: SQLite."}
      key: {type: string, default: url, description: "Key in the Secret."}
      cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "CIDRs of PostgreSQL, for the NetworkPolicy."}
      port: {type: integer, minimum: 1, maximum: 65535, default: 5432, description: "Port of PostgreSQL, for the NetworkPolicy."}
  monitoring:
    type: object
    description: Monitoring of the control plane with Prometheus and Grafana.
    properties:
      tokenSecret:
        type: object
        description: Secret with a token that can only read /metrics.
        properties:
          existingSecret: {type: string, default: "", description: "Name of the Secret; empty: a user's token is needed."}
          key: {type: string, default: token, description: "Key in the Secret."}
      serviceMonitor:
        type: object
        description: ServiceMonitor for the Prometheus operator.
        properties:
          enabled: {type: boolean, default: false, description: "Create the ServiceMonitor."}
          interval: {type: string, default: 30s, description: "Scrape interval."}
          labels: {type: object, additionalProperties: {type: string}, default: {}, description: "Labels by which your Prometheus finds it."}
          caConfigMap: {type: string, default: "", description: "ConfigMap with the centre's CA certificate (key `ca.crt`). Required, because Prometheus sends a token."}
          serverName: {type: string, default: localhost, description: "A name in the control plane's certificate. Change it with `settings.control.certificate_file`."}
      prometheusRule:
        type: object
        description: PrometheusRule with the alerts.
        properties:
          enabled: {type: boolean, default: false, description: "Create the PrometheusRule."}
          labels: {type: object, additionalProperties: {type: string}, default: {}, description: "Labels by which your Prometheus finds it."}
      grafanaDashboard:
        type: object
        description: The Grafana dashboard, in a ConfigMap that Grafana's sidecar finds.
        properties:
          enabled: {type: boolean, default: false, description: "Create the ConfigMap."}
          labels: {type: object, additionalProperties: {type: string}, default: {grafana_dashboard: "1"}, description: "Labels by which the sidecar finds it."}
  backup:
    type: object
    description: Online backups by a CronJob, into a separate volume. Backups contain private keys.
    properties:
      enabled: {type: boolean, default: true, description: "Create the CronJob and its volume, and write a backup at the first start and before each upgrade."}
      journals: {type: string, enum: [none, unfinished, all], default: all, description: "The runs whose journals and checkpoints are included. Only `all` restores every run and model."}
      restore: {type: string, default: "", pattern: "^[A-Za-z0-9._-]*$", description: "What to do if the centre's volume is empty: `latest` or a file name restores that backup, `none` creates a new centre, and empty creates one only if there are no backups. Existing state is never overwritten."}
      schedule: {type: string, default: "17 3 * * *", description: "Cron schedule, in the cluster's time zone."}
      keep: {type: integer, minimum: 1, default: 7, description: "Number of scheduled backups to keep, or fewer if the volume is full. The last complete one is never removed."}
      size: {type: string, default: 20Gi, description: "Size of the PersistentVolumeClaim. It needs room for at least two backups, each about as large as the data in the centre's volume."}
      storageClassName: {type: [string, "null"], default: null, description: "StorageClass; unset uses `storage.storageClassName`, and empty the cluster's default."}
      existingClaim: {type: string, default: "", description: "An existing PersistentVolumeClaim."}
  pdb:
    type: object
    description: PodDisruptionBudget.
    properties:
      enabled: {type: boolean, default: true, description: "Create the PodDisruptionBudget."}
      maxUnavailable: {type: integer, enum: [0, 1], default: 1, description: "`1` lets a drain evict the centre, which then resumes its runs; `0` blocks the drain until an operator changes it."}
  vpa: {type: object, description: "VerticalPodAutoscaler, for recommendations only: it never restarts the centre.", properties: {enabled: {type: boolean, default: false, description: "Create the VerticalPodAutoscaler; the cluster must have its API."}}}
  resources: {common: resources, defaults: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 4Gi}}}
  nodeSelector: {common: nodeSelector}
  tolerations: {common: tolerations}
  affinity: {common: affinity}
  priorityClassName: {common: priorityClassName}
  podAnnotations: {common: annotations}
  podSecurity: {common: podSecurity}
  tcpBufferMiB: {common: tcpBufferMiB}
  logFormat: {common: logFormat}
  env: {common: env}
  networkPolicy:
    type: object
    description: NetworkPolicies that deny all traffic not explicitly allowed (if the network plugin enforces them).
    properties:
      enabled: {type: boolean, default: true, description: "Create the NetworkPolicies."}
      gatewayFrom: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "NetworkPolicy peers that may connect to the gateway; empty: all."}
      controlFrom: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "NetworkPolicy peers that may connect to the control plane, such as the Ingress controller and Prometheus; empty: all."}
      proxyCidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "CIDRs of the proxy in `env.HTTPS_PROXY`, `HTTP_PROXY` or `ALL_PROXY`; its port comes from the URL."}
      dnsPorts: {type: array, items: {type: integer}, default: [53], description: "Ports of DNS, over UDP and TCP."}
      egress: {common: egress}
