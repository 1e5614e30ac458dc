#!/usr/bin/env bash
# Add a tainted second node to the running test cluster: Debian's own kernel under QEMU, without KVM.
#
# usage: vm.sh ARCHIVE…        the node's images; needs `build.sh vm`
#
# Unlike the first node, it has cgroup v2, AppArmor and a container runtime with all capabilities. QEMU runs in the first
# node's namespaces, so down.sh ends it. Its only link is to that node, whose kube-proxy also serves its pods.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$here/settings.sh"

# Above 3.4 GiB, a task's default request gives it an oom_score_adj above 700. The host provides only the pages in use.
MEMORY_MIB=8192
vm=$STATE/vm
root=$vm/root
on_node=(nsenter --target "$(cat "$STATE/init")" --net --pid --mount)

[ ! -e "$vm/disk" ] || { say "the virtual machine has been started"; exit 0; }
rm -rf "$vm"
mkdir "$vm"
cp -a "$VM_ROOT" "$root"
mkdir -p "$root/etc/kubernetes" "$root/etc/cni/net.d"
cp "$KUBERNETES/kubelet" "$root/usr/local/bin"
cp "$STATE"/pki/{ca.crt,worker.*} "$root/etc/kubernetes"
fill() {
    sed -e "s|@INNER@|$INNER|g" -e "s|@NODE@|$VM_NODE|g" -e "s|@ADDRESS@|$VM_ADDRESS|g" -e "s|@GATEWAY@|$VM_GATEWAY|g" \
        -e "s|@PODS@|$VM_PODS|g" "$here/files/vm/$1" >"$root/$2"
}
fill init.sh init.sh
fill containerd.toml etc/containerd/config.toml
fill kubelet.yaml etc/kubernetes/kubelet.yaml
fill bridge.conflist etc/cni/net.d/10-bridge.conflist

# Unpacking images under emulation takes minutes, so a containerd of this machine fills the node's store.
printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n' >"$vm/import.toml"
containerd --config "$vm/import.toml" --root "$root/var/lib/containerd" --state "$vm/import" --address "$vm/import.sock" \
    >"$STATE/logs/vm-import.log" 2>&1 &
importer=$!
trap 'kill "$importer"' EXIT
for _ in $(seq 300); do [ -S "$vm/import.sock" ] && break; sleep 0.1; done
FEDFLEET_CONTAINERD=$vm/import.sock bash "$here/images.sh" "$@"
trap - EXIT
kill "$importer"
wait "$importer" || true
mke2fs -q -t ext4 -O ^has_journal -d "$root" "$vm/disk" 32G >/dev/null
rm -rf "$root"

"${on_node[@]}" ip -batch - <<EOF
tuntap add vm0 mode tap
address add $VM_GATEWAY/24 dev vm0
link set vm0 up
route add $VM_PODS via $VM_ADDRESS
EOF

# QEMU inherits the CPU weight of the cluster's pods. On a busy machine, its kubelet would otherwise use all that it gets.
[ ! -e "/sys/fs/cgroup/cpu/$CGROUP/cpu.shares" ] || echo $$ >"/sys/fs/cgroup/cpu/$CGROUP/cgroup.procs"
say "starting the virtual machine; its console is $STATE/logs/vm.log"
# Nehalem is the oldest model that NumPy's wheels accept; the vector instructions of newer ones are slow to emulate.
setsid "${on_node[@]}" qemu-system-x86_64 -accel tcg -cpu Nehalem -smp 2 -m "$MEMORY_MIB" -nodefaults -no-reboot \
    -display none -serial "file:$STATE/logs/vm.log" -device virtio-rng-pci \
    -drive "file=$vm/disk,format=raw,if=virtio,cache=unsafe" \
    -netdev tap,id=link,ifname=vm0,script=no,downscript=no -device virtio-net-pci,netdev=link,romfile= \
    -kernel "$VM_ROOT/vmlinuz" -initrd "$VM_ROOT/initrd.img" \
    -append "root=/dev/vda rw rootflags=noinit_itable console=ttyS0 quiet panic=1 net.ifnames=0 mitigations=off \
no_timer_check init=/usr/bin/catatonit -- bash /init.sh" </dev/null >"$STATE/logs/qemu.log" 2>&1 &
