#!/usr/bin/env bash
# Boot Debian's own kernel under QEMU, without Kubernetes or a network, and run one script on it.
#
# usage: unshare --mount --pid --kill-child --mount-proc bash run_in_vm.sh WORK DIRECTORY…        needs `build.sh vm`
#
# The machine runs WORK/script.sh as root. It can write WORK and read each DIRECTORY, at the same paths as here.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$(dirname "$0")/settings.sh"
[ $$ -eq 1 ] || { say "run this in its own namespaces, which remove its mounts and processes"; exit 2; }

MEMORY=3G
work=$1
shift
mount -t tmpfs tmpfs /run
for directory in "$@"; do mount --mkdir --bind -o ro "$directory" "/run/shared$directory"; done
mount --mkdir --bind "$work" "/run/shared$work"

cat >/run/init.sh <<EOF
set -e
export PATH=/usr/sbin:/usr/bin
modprobe virtiofs
mount --mkdir -t virtiofs shared /shared
for directory in ${*@Q} ${work@Q}; do mount --mkdir --bind "/shared\$directory" "\$directory"; done
ip link set lo up
bash ${work@Q}/script.sh || true
sync
echo b >/proc/sysrq-trigger
EOF
mke2fs -q -t ext4 -O ^has_journal -d "$VM_ROOT" /run/disk 2G >/dev/null
debugfs -w -R "write /run/init.sh init.sh" /run/disk >/dev/null

/usr/lib/qemu/virtiofsd --socket-path=/run/shared.sock -o source=/run/shared,cache=always,log_level=warn &
for _ in $(seq 300); do [ -S /run/shared.sock ] && break; sleep 0.1; done
qemu-system-x86_64 -accel tcg -cpu Nehalem -m "$MEMORY" -nodefaults -no-reboot -display none -serial stdio \
    -device virtio-rng-pci -drive file=/run/disk,format=raw,if=virtio,cache=unsafe \
    -object "memory-backend-memfd,id=memory,size=$MEMORY,share=on" -numa node,memdev=memory \
    -chardev socket,id=shared,path=/run/shared.sock -device vhost-user-fs-pci,chardev=shared,tag=shared \
    -kernel "$VM_ROOT/vmlinuz" -initrd "$VM_ROOT/initrd.img" \
    -append "root=/dev/vda rw rootflags=noinit_itable console=ttyS0 quiet panic=1 mitigations=off no_timer_check \
fedfleet.test_vm init=/usr/bin/catatonit -- bash /init.sh" </dev/null
