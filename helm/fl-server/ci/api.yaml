# Separate API pods with autoscaling.
addresses: ["fl.example.org:8443"]
rosterAuthority: {keyHere: true}
storage: {accessMode: ReadWriteMany, storageClassName: nfs}
store: {existingSecret: postgres}
control:
  oidc: {existingSecret: oidc}
  ingress: {enabled: true, host: control.example.org}
  gatewayApi: {enabled: true, parentRefs: [{name: edge}], host: control.example.org, caConfigMap: fl-authority, logStreamTimeout: 0s}
  api:
    enabled: true
    autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 12, cpuPercent: 60}
    resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 2Gi}}
networkPolicy: {controlFrom: [{namespaceSelector: {matchLabels: {name: ingress}}}]}
