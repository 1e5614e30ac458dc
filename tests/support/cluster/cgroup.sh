#!/usr/bin/env bash
# Create or remove the kubelet's cgroupRoot. cgroup v2 has one hierarchy, and v1 one for each controller.
#
# usage: cgroup.sh create|remove
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$(dirname "$0")/settings.sh"

root=/sys/fs/cgroup
hierarchies=("$root"/*/)
[ ! -e $root/cgroup.controllers ] || hierarchies=("$root")

# With the default CPU weight, all pods together would count as one process, and start slowly on a busy machine.
create() { # hierarchy
    local group=$1/$CGROUP controllers
    mkdir -p "$group"
    if [ "$1" = $root ]; then
        # The kubelet also needs cpuset and hugetlb, which systemd does not enable by default.
        read -ra controllers <$root/cgroup.controllers
        echo "${controllers[@]/#/+}" >$root/cgroup.subtree_control
        echo "${controllers[@]/#/+}" >"$group/cgroup.subtree_control"
        echo 400 >"$group/cpu.weight"
    else
        # A new cpuset of version 1 has no processors.
        for file in cpuset.cpus cpuset.mems; do
            [ ! -e "$1/$file" ] || cat "$1/$file" >"$group/$file"
        done
        [ ! -e "$group/cpu.shares" ] || echo 4096 >"$group/cpu.shares"
    fi
}

remove() { # hierarchy
    local group=$1/$CGROUP
    [ -d "$group" ] || return 0
    for _ in $(seq 50); do
        find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && return
        sleep 0.1
    done
    say "cannot remove $group: processes are left in it: $(find "$group" -name cgroup.procs -exec cat {} + | xargs)"
}

for hierarchy in "${hierarchies[@]}"; do
    [ ! -e "$hierarchy/cgroup.procs" ] || "$1" "$hierarchy"
done
