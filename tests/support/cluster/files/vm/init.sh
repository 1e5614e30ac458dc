#!/usr/bin/env bash
# Runs in the virtual machine after the initramfs: mounts, network, containerd and kubelet.
set -euo pipefail
export PATH=/usr/local/bin:/usr/sbin:/usr/bin GOGC=400
mount --make-rshared /
mount -t cgroup2 -o nsdelegate,memory_recursiveprot cgroup2 /sys/fs/cgroup # systemd's options
mount -t securityfs securityfs /sys/kernel/security
modprobe -a overlay bridge veth virtio_net
hostname @NODE@
ip link set lo up
ip address add @ADDRESS@/24 dev eth0
ip link set eth0 up
ip route add default via @GATEWAY@

containerd --log-level warn &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done
exec kubelet --config=/etc/kubernetes/kubelet.yaml --kubeconfig=/etc/kubernetes/worker.kubeconfig --node-ip=@ADDRESS@
