# Names and places of the test cluster; sourced by the scripts beside it.
# FEDFLEET_CACHE: what outlives the cluster (binaries, Debian roots, images). FEDFLEET_CLUSTER: what does not.
# FEDFLEET_CLUSTER_INDEX: 0 to 9; clusters with different indexes can run at the same time. kube.py mirrors the names.
CACHE=${FEDFLEET_CACHE:-$HOME/.cache/fedfleet}
KUBERNETES_VERSION=1.34.3   # from 1.35 on, kubelet refuses control groups of version 1
KUBERNETES=$CACHE/kubernetes-$KUBERNETES_VERSION/bin
COREDNS_VERSION=1.8.4
COREDNS=$CACHE/coredns-$COREDNS_VERSION/bin
TRAEFIK_VERSION=3.7.1   # the Ingress controller of K3s, and of MicroK8s from 1.35
TRAEFIK=$CACHE/traefik-$TRAEFIK_VERSION/bin
NEW_CONTAINERD=$CACHE/containerd-trixie/usr/bin   # Debian 13's, because 1.6.20 of Debian 12 ignores pinned images
INDEX=${FEDFLEET_CLUSTER_INDEX:-0}
INDEX_SUFFIX=
[ "$INDEX" -eq 0 ] || INDEX_SUFFIX=-$INDEX
STATE=${FEDFLEET_CLUSTER:-/var/lib/fedfleet-cluster}$INDEX_SUFFIX
NODE=n1
CGROUP=fedfleet-e2e$INDEX_SUFFIX
LINK=fedfleet$INDEX     # our end of the wire to the node
OUTER=10.232.$INDEX.1   # our address on it
INNER=10.232.$INDEX.2   # the node's
PODS=10.244.$INDEX.0/24
SERVICES=10.$((96 + INDEX)).0.0/16
API_SERVICE=10.$((96 + INDEX)).0.1
# The optional second node, under QEMU (vm.sh).
VM_NODE=vm
VM_ROOT=$CACHE/vm-root
VM_GATEWAY=10.231.$INDEX.1
VM_ADDRESS=10.231.$INDEX.2
VM_PODS=10.245.$INDEX.0/24
# The first cluster records here what all of them change on this machine, and the last one restores it.
SHARED=/run/fedfleet-clusters
NODE_DIRECTORIES="/var/log /var/lib/kubelet /var/lib/cni /var/lib/fedfleet"   # fixed paths, over which each node mounts its own
SYSCTLS="vm.overcommit_memory kernel.panic kernel.panic_on_oops"   # written by kubelet, for the whole machine

say() { printf '%s cluster: %s\n' "$(date +%T)" "$*" >&2; }
