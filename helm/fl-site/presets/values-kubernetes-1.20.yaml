# Kubernetes 1.20: disables features that its API lacks. The chart selects older API versions automatically.
# Also set storage.persistent if the cluster has a StorageClass, so that the egress log survives a restart.
gpu:
  mode: devicePlugin
tasks:
  priority:
    create: false
# Applies only when a site enrols for the first time, so an upgrade with this file keeps the site's policy.
policy:
  initial: strict
