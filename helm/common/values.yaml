# Schemas of the values that both charts have. helm/make.py inserts them wherever a schema has `common: NAME`.
image:
  type: object
  description: Container image. A digest takes precedence over the tag. The tag `latest` is rejected.
  properties:
    repository: {type: string, minLength: 1, default: "", description: "Image name with registry, without a tag."}
    tag: {type: string, default: "", description: "Tag; empty: the chart's appVersion. `latest` is rejected."}
    digest: {type: string, pattern: "^(sha256:[0-9a-f]{64})?$", default: "", description: "Pins the image: `sha256:` followed by 64 hexadecimal digits."}
    pullPolicy: {type: string, enum: [IfNotPresent, Always, Never], default: IfNotPresent, description: "Image pull policy. Use `Never` if images are imported into the node."}
imagePullSecrets:
  type: array
  items: {type: string}
  default: []
  description: Names of image pull Secrets.
labels:
  type: object
  additionalProperties: {type: string}
  default: {}
  description: Extra labels for all resources that the chart creates.
annotations:
  type: object
  additionalProperties: {type: string}
  default: {}
  description: Annotations of the pod.
nameOverride: {type: string, maxLength: 40, default: "", description: "Replaces the chart name in resource names."}
fullnameOverride: {type: string, maxLength: 40, default: "", description: "Replaces the release and chart name in resource names."}
resources:
  type: object
  description: Resource requests and limits of the container.
  properties:
    requests: {type: object, additionalProperties: {type: [string, number]}, default: {}, description: "Resource requests."}
    limits: {type: object, additionalProperties: {type: [string, number]}, default: {}, description: "Resource limits."}
nodeSelector: {type: object, additionalProperties: {type: string}, default: {}, description: "Labels that a node must have."}
tolerations:
  type: array
  default: []
  description: Tolerations of the pod.
  items:
    type: object
    properties:
      key: {type: string, description: "The taint's key."}
      operator: {type: string, enum: [Exists, Equal], description: "`Exists`, or `Equal` to the value."}
      value: {type: string, description: "The taint's value."}
      effect: {type: string, enum: [NoSchedule, PreferNoSchedule, NoExecute], description: "The taint's effect; unset: all."}
      tolerationSeconds: {type: integer, description: "How long a NoExecute taint is tolerated."}
affinity: {type: object, additionalProperties: true, default: {}, description: "Affinity of the pod."}
priorityClassName: {type: string, default: "", description: "PriorityClass of the pod; it must exist."}
env: {type: object, additionalProperties: {type: string}, default: {}, description: "Extra environment variables. Do not put secrets here: anyone who can view pods can read them."}
egress: {type: array, items: {type: object, additionalProperties: true}, default: [], description: "Extra NetworkPolicy egress rules."}
logFormat: {type: string, enum: ["", text, json], default: "", description: "Format of the logs on stdout: `json` is one object per event, for ELK or Loki. Empty: the program's default."}
podSecurity:
  type: object
  description: User and group IDs of all pods. Choose the user at installation, because the keys in an existing volume are readable only by the user that wrote them.
  properties:
    assignedIds: {type: boolean, default: false, description: "Set no IDs, so that the cluster assigns them, as OpenShift's `restricted-v2` SCC requires."}
    runAsUser: {type: integer, minimum: 1, maximum: 2147483647, default: 10001, description: "User ID, unless `assignedIds` is set."}
    runAsGroup: {type: integer, minimum: 0, maximum: 2147483647, default: 10001, description: "Primary group ID, unless `assignedIds` is set."}
    fsGroup: {type: integer, minimum: 1, maximum: 2147483647, default: 10001, description: "Group that owns the volumes, unless `assignedIds` is set."}
    supplementalGroups: {type: array, items: {type: integer, minimum: 1, maximum: 2147483647}, default: [], description: "Further group IDs, for data that only a group may read."}
tcpBufferMiB: {type: integer, minimum: 0, maximum: 1024, default: 0, description: "Limit of the pod's TCP buffers (sysctls `net.ipv4.tcp_rmem` and `tcp_wmem`), in MiB; 64 fills 1 Gbit/s at 200 ms. 0 keeps the node's limits. Ignored before Kubernetes 1.32. The node's kubelet and the namespace's Pod Security version must also be 1.32 or newer."}
