#!/usr/bin/env bash
# Stop the test cluster and remove its processes, mounts, network, cgroups, files and settings.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$here/settings.sh"

if [ -e "$STATE/pid" ] && [ -e "/proc/$(cat "$STATE/pid")" ]; then
    pid=$(cat "$STATE/pid")
    # Only what up.sh started has this path in its arguments; the number might be somebody else's by now.
    if tr '\0' ' ' <"/proc/$pid/cmdline" | grep -qF "inside.sh"; then
        say "ending"
        # The kernel ends every process of a namespace whose first one ends.
        kill -KILL "$(cat "$STATE/init")" 2>/dev/null || true
        for _ in $(seq 100); do [ -e "/proc/$pid" ] || break; sleep 0.1; done
        kill -KILL "$pid" 2>/dev/null || true
    fi
fi
ip link delete "$LINK" 2>/dev/null || true # it also vanishes with the node's namespace
# The SSH hosts of a test that was killed before its teardown.
if [ -e "$STATE/hosts" ] && read -r net bridge forwards folder <"$STATE/hosts"; then
    for name in "/run/netns/$net"-*; do [ ! -e "$name" ] || ip netns delete "${name##*/}"; done
    ! ip link show "$bridge" >/dev/null 2>&1 || ip link delete "$bridge"
    ! mountpoint -q "$folder" || umount -l "$folder"
    sysctl -qw "net.ipv4.ip_forward=$forwards"
fi

bash "$here/cgroup.sh" remove

(
    flock 9
    rm -f "$SHARED/running/$INDEX"
    if rmdir "$SHARED/running" 2>/dev/null; then
        sysctl -qp "$SHARED/sysctls"
        while IFS= read -r path; do rmdir "$path" 2>/dev/null || true; done <"$SHARED/not-there"
        rm -r "$SHARED"
    fi
) 9>"$SHARED.lock"
rm -rf "$STATE"
