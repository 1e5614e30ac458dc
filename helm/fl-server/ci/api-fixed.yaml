# Separate API pods with a fixed number of replicas, on an existing claim.
addresses: ["fl.example.org:8443"]
rosterAuthority: {keyHere: true}
storage: {existingClaim: shared}
store: {existingSecret: postgres}
control:
  api: {enabled: true, replicas: 3, autoscaling: {enabled: false}}
  loadBalancer: {sourceRanges: [198.51.100.0/24], annotations: {example.org/lb: internal}, allocateNodePorts: true}
affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]}}}
