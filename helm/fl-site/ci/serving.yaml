site: {id: berlin}
gateway: {addresses: ["fl.example.org:443"]}
storage: {persistent: true}
policy:
  initial: strict
  serving: {models: [production, sepsis/triage], keys: ["00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"], shareMetrics: true}
serving:
  enabled: true
  image: {repository: registry.example.org/fl-serving, tag: 0.6.0, digest: "sha256:bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb", pullPolicy: Never}
  clients: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ward}}}, {ipBlock: {cidr: 198.51.100.0/24}}]
  auth: {existingSecret: inference, key: bearer}
  tls: {existingSecret: inference-tls}
  service: {type: LoadBalancer, port: 443}
  storage: {size: 8Gi, storageClassName: fast}
  idleUnloadSeconds: 60
  threads: 2
  maxBodyMiB: 32
  maxRows: 1000000
  maxQueue: 16
  accessLog: true
  resources: {requests: {cpu: 500m, memory: 256Mi}, limits: {memory: 2Gi}}
  podAnnotations: {example.org/note: serving}
  autoscaling: {minReplicas: 2, maxReplicas: 6, cpuPercent: 60}
