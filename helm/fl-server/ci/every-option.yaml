# Sets every key to a non-default value, so that every template branch renders.
nameOverride: centre
fullnameOverride: fl
labels: {team: research}
image: {repository: registry.example.org/fl-server, tag: 0.6.0, digest: "sha256:bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb", pullPolicy: Always}
imagePullSecrets: [registry]
addresses: ["fl.example.org:443", "[2001:db8::1]:443"]
enrolment: {approval: automatic, tokenHours: 1.5, certificateDays: 3}
rosterAuthority: {publicKey: "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff", keyHere: false}
settings: {gateway: {calls_per_s: 100, hold_s: 20.5}, oidc: {issuer: "https://idp.example.org:8443/realms/house", client_id: fedfleet}}
listen: "[::]"
storage: {size: 100Gi, storageClassName: fast}
scratchMiB: 8192
service: {type: LoadBalancer, port: 443, nodePort: 30443, annotations: {example.org/lb: internal}, loadBalancerSourceRanges: [203.0.113.0/24]}
ingress: {enabled: true, className: nginx, host: fl.example.org, acceptFixedName: false, annotations: {nginx.ingress.kubernetes.io/ssl-passthrough: "true", example.org/note: gateway}}
gatewayApi: {enabled: true, apiVersion: gateway.networking.k8s.io/v1alpha3, parentRefs: [{name: edge, namespace: infra, sectionName: tls}], host: fl.example.org, acceptFixedName: false}
pdb: {enabled: true, maxUnavailable: 0}
vpa: {enabled: true}
resources: {requests: {cpu: 1, memory: 2Gi}, limits: {cpu: 4, memory: 8Gi}}
nodeSelector: {pool: system}
tolerations: [{key: spot, operator: Equal, value: "true", effect: NoSchedule}]
affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]}}}
priorityClassName: centre
podAnnotations: {example.org/note: centre}
podSecurity: {supplementalGroups: [2000], runAsUser: 1000650000, runAsGroup: 0, fsGroup: 1000650000}
tcpBufferMiB: 64
logFormat: json
env: {TZ: Europe/Berlin, OTEL_EXPORTER_OTLP_ENDPOINT: "http://collector.example.org:4318", HTTPS_PROXY: "http://proxy.example.org:3128"}
networkPolicy:
  enabled: true
  gatewayFrom: [{ipBlock: {cidr: 203.0.113.0/24}}]
  proxyCidrs: [198.51.100.3/32]
  dnsPorts: [53, 5353]
  egress: [{to: [{ipBlock: {cidr: 198.51.100.0/24}}], ports: [{port: 443, protocol: TCP}]}]
