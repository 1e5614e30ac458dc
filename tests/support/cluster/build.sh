#!/usr/bin/env bash
# Install the test cluster's programs: Kubernetes, CoreDNS and Traefik from conda-forge; the others from Debian.
#
# usage: build.sh [vm]        vm adds QEMU and the file system of the node that vm.sh starts
#        build.sh containerd  adds Debian 13's containerd, in the cache
#        build.sh engines     installs only the programs that build and store images
#        build.sh docker      installs only Docker's engine, and skopeo to load images into it
# Needs root and micromamba, mamba or conda. What is there already is not fetched again.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$(dirname "$0")/settings.sh"

PACKAGES="etcd-server containerd runc containernetworking-plugins iptables iproute2 conntrack ethtool util-linux
    buildah catatonit busybox-static debootstrap skopeo jq rsync pigz"
# The tests' own programs. They are installed here, so that no cluster test is skipped.
PACKAGES+=" squid-openssl haproxy openssl openssh-server openssh-client procps docker-registry"
for name in chromium npm; do command -v $name >/dev/null || PACKAGES+=" $name"; done
compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || PACKAGES+=" postgresql"

install_packages() { # names
    local missing=()
    for name in "$@"; do
        dpkg-query -W -f='${Status}\n' "$name" 2>/dev/null | grep -q '^install ok installed' || missing+=("$name")
    done
    [ "${#missing[@]}" -eq 0 ] && return
    say "installing ${missing[*]}"
    # Keep packages from starting their services, because the cluster starts its own instances.
    local policy=/usr/sbin/policy-rc.d made=
    [ -e "$policy" ] || { printf '#!/bin/sh\nexit 101\n' >"$policy"; chmod 0755 "$policy"; made=1; }
    apt-get -o DPkg::Lock::Timeout=900 update -qq >&2
    DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=900 install -y -qq --no-install-recommends \
        "${missing[@]}" >&2 || { [ -z "$made" ] || rm -f "$policy"; return 1; }
    [ -z "$made" ] || rm -f "$policy"
}

fetch() { # directory of the programs, package of conda-forge
    local prefix=${1%/bin} conda
    mkdir -p "$CACHE"
    exec 9>"$prefix.lock"
    flock 9
    [ ! -e "$prefix/complete" ] || return 0
    conda=$(command -v micromamba || command -v mamba || command -v conda) ||
        { say "micromamba, mamba or conda is needed: Kubernetes comes from conda-forge"; exit 2; }
    say "fetching $2"
    rm -rf "$prefix"
    "$conda" create -q -y -p "$prefix" --override-channels -c conda-forge "$2" >&2
    touch "$prefix/complete"
}

fetch_containerd() {
    local prefix=${NEW_CONTAINERD%/usr/bin} mirror
    exec 9>"$prefix.lock"
    flock 9
    [ ! -e "$prefix/complete" ] || return 0
    say "fetching Debian 13's containerd"
    rm -rf "$prefix"
    mkdir -p "$prefix/apt/lists/partial"
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Release: bookworm' 'Component: main' | sed -n 1p)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$prefix/apt/sources.list"
    # With its own lists, so that this machine's packages are not affected.
    local apt=(apt-get -qq -o "Dir::Etc::SourceList=$prefix/apt/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$prefix/apt/lists" -o "Dir::Cache=$prefix/apt")
    (cd "$prefix/apt" && "${apt[@]}" update && "${apt[@]}" download containerd/trixie) >&2
    dpkg-deb -x "$prefix"/apt/containerd_*.deb "$prefix"
    rm -rf "$prefix/apt"
    touch "$prefix/complete"
}

make_vm_root() {
    local packages=linux-image-cloud-amd64,apparmor,containerd,runc,containernetworking-plugins,iproute2,iptables,catatonit
    # run_in_vm.sh uses this machine's Python. Unless it is conda's, it needs the system's SQLite, Expat and others.
    packages+=,libpython3.11
    exec 9>"$VM_ROOT.lock"
    flock 9
    [ "$(cat "$VM_ROOT/complete" 2>/dev/null)" != "$packages" ] || return 0
    say "installing Debian for the virtual machine"
    rm -rf "$VM_ROOT"
    # In its own mount namespace, an interrupted debootstrap leaves no mounts behind.
    unshare --mount debootstrap --variant=minbase --include="$packages" bookworm "$VM_ROOT" >"$VM_ROOT.log" ||
        { say "debootstrap failed; see $VM_ROOT.log"; exit 1; }
    rm -rf "$VM_ROOT/var/cache/apt"
    echo "$packages" >"$VM_ROOT/complete"
}

[ "$(id -u)" -eq 0 ] || { say "root is needed: it installs packages"; exit 2; }
if [ "${1:-}" = docker ]; then
    command -v dockerd >/dev/null || install_packages docker.io
    install_packages skopeo
    exit
fi
if [ "${1:-}" = engines ]; then
    install_packages buildah podman runc docker-registry skopeo busybox-static
    install_packages catatonit containernetworking-plugins iptables iproute2 debootstrap rsync systemd
    exit
fi
# shellcheck disable=SC2086
install_packages $PACKAGES
fetch "$KUBERNETES" "kubernetes-server=$KUBERNETES_VERSION"
fetch "$COREDNS" "coredns=$COREDNS_VERSION"
fetch "$TRAEFIK" "traefik=$TRAEFIK_VERSION"
[ "${1:-}" != containerd ] || fetch_containerd
if [ "${1:-}" = vm ]; then
    install_packages qemu-system-x86 e2fsprogs
    make_vm_root
fi
