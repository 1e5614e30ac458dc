# Mode pod with an existing namespace and PriorityClass.
site: {id: clinic-4}
gateway: {addresses: ["fl.example.org:8443"]}
tasks:
  image: {digest: "sha256:cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}
  priority: {className: training}
  quota: {enabled: false}
  limitRange: {enabled: false}
  namespace: {name: training, create: false}
gpu: {mode: none, count: 1}
podSecurity: {assignedIds: true}
networkPolicy: {required: false}
policy: {initial: open}
