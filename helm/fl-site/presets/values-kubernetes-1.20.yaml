# Kubernetes 1.20: disables features that its API lacks. The chart selects older API versions automatically.
gpu:
  mode: devicePlugin
tasks:
  priority:
    create: false
