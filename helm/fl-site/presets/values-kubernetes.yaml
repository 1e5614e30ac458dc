# Plain Kubernetes (kubeadm, managed clusters): GPUs through NVIDIA's device plugin, with the node's default runtime.
gpu:
  mode: devicePlugin
  resourceName: nvidia.com/gpu
