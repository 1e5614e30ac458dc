version: 0.3.0
chart: files/fl-site-0.3.0.tgz
images:
  # The site's own pod, its task pods, and its task pods on hosts with an NVIDIA GPU.
  - {reference: "registry.example.org/fl-site:0.3.0", archive: files/site.tar, value: image}
  - {reference: "registry.example.org/fl-site-torch:0.3.0", archive: files/site-torch.tar, value: tasks.image}
  - {reference: "registry.example.org/fl-site-cuda:0.3.0", archive: files/site-cuda.tar, value: tasks.image, only: gpu}
  # The system images of MicroK8s 1.34, which its snap lacks. `fl fleet plan` names those of 1.35 and 1.36.
  - {reference: "docker.io/calico/cni:v3.29.3", archive: files/calico-cni.tar, only: microk8s}
  - {reference: "docker.io/calico/kube-controllers:v3.29.3", archive: files/calico-kube-controllers.tar, only: microk8s}
  - {reference: "docker.io/calico/node:v3.29.3", archive: files/calico-node.tar, only: microk8s}
  - {reference: "docker.io/coredns/coredns:1.12.3", archive: files/coredns.tar, only: microk8s}
  - {reference: "docker.io/cdkbot/hostpath-provisioner:1.5.0", archive: files/hostpath-provisioner.tar, only: microk8s}
  - {reference: "docker.io/library/busybox:1.28.4", archive: files/busybox.tar, only: microk8s}
  - {reference: "registry.k8s.io/pause:3.10", archive: files/pause.tar, only: microk8s}
  # The image that the device plugin's chart uses.
  - {reference: "nvcr.io/nvidia/k8s-device-plugin:v0.20.0", archive: files/k8s-device-plugin.tar, only: gpu}
helm: {version: v4.1.4, binary: files/helm}
k3s:
  version: v1.34.1+k3s1
  binary: files/k3s
  install: files/install.sh
  images: files/k3s-airgap-images-amd64.tar.zst
# snap download snapd; snap download core22; snap download microk8s --channel 1.34/stable
snaps:
  - {file: files/snapd_25202.snap, assertion: files/snapd_25202.assert}
  - {file: files/core22_2133.snap, assertion: files/core22_2133.assert}
  - {file: files/microk8s_8511.snap, assertion: files/microk8s_8511.assert}
gpu_chart: files/nvidia-device-plugin-0.20.0.tgz
# All four are required. They are in NVIDIA's package repository, not in Debian's or Ubuntu's.
gpu_packages:
  - files/libnvidia-container1_1.18.0-1_amd64.deb
  - files/libnvidia-container-tools_1.18.0-1_amd64.deb
  - files/nvidia-container-toolkit-base_1.18.0-1_amd64.deb
  - files/nvidia-container-toolkit_1.18.0-1_amd64.deb
