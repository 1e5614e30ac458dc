# Names and places of the test cluster; sourced by the scripts beside it.
# FEDFLEET_CACHE: what outlives the cluster (binaries, Debian roots, images). FEDFLEET_CLUSTER: what does not.
CACHE=${FEDFLEET_CACHE:-$HOME/.cache/fedfleet}
KUBERNETES_VERSION=1.34.3   # from 1.35 on, kubelet refuses control groups of version 1
KUBERNETES=$CACHE/kubernetes-$KUBERNETES_VERSION/bin
COREDNS_VERSION=1.8.4
COREDNS=$CACHE/coredns-$COREDNS_VERSION/bin
TRAEFIK_VERSION=3.7.1   # the Ingress controller of K3s, and of MicroK8s from 1.35
TRAEFIK=$CACHE/traefik-$TRAEFIK_VERSION/bin
STATE=${FEDFLEET_CLUSTER:-/var/lib/fedfleet-cluster}
NODE=n1
CGROUP=fedfleet-e2e
LINK=fedfleet0         # our end of the wire to the node
OUTER=10.232.0.1       # our address on it
INNER=10.232.0.2       # the node's
PODS=10.244.0.0/24
SERVICES=10.96.0.0/16
SYSCTLS="vm.overcommit_memory kernel.panic kernel.panic_on_oops"   # written by kubelet, for the whole machine

say() { printf '%s cluster: %s\n' "$(date +%T)" "$*" >&2; }
