# Plain Kubernetes (kubeadm, managed clusters): GPUs through NVIDIA's device plugin, with the node's default runtime.
gpu:
  mode: devicePlugin
  resourceName: nvidia.com/gpu
storage:
  persistent: true
# Applies only when a site enrols for the first time, so an upgrade with this file keeps the site's policy.
policy:
  initial: strict
