# Names, places and versions of the images; sourced by the scripts beside it.
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
CACHE=${FEDFLEET_CACHE:-$HOME/.cache/fedfleet}
NATIVE=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
ARCH=${ARCH:-$NATIVE}
SUFFIX=
[ "$ARCH" = "$NATIVE" ] || SUFFIX=-$ARCH    # appended to names for a foreign architecture
OWN_BASE=localhost/debian:bookworm-python$SUFFIX
PYTHON=${PYTHON:-$root/.venv/bin/python}
LAYERS_MB=${LAYERS_MB:-30000}
# A fixed timestamp makes builds reproducible and lets releases share their dependency layer.
EPOCH=${SOURCE_DATE_EPOCH:-1767225600}
# Run buildah without a daemon or container privileges, and with its own storage.
BUILDAH=(buildah --root "$CACHE/buildah/root" --runroot "$CACHE/buildah/run" --storage-driver overlay)
export BUILDAH_ISOLATION=chroot

can_run() { # building for another architecture runs that architecture's binaries
    [ -z "$SUFFIX" ] || grep -qs '^enabled' /proc/sys/fs/binfmt_misc/qemu-"$(sed 's/arm64/aarch64/; s/amd64/x86_64/' <<<"$ARCH")" ||
        { say "$ARCH binaries cannot run here: install qemu-user-static, with binfmt_misc mounted"; exit 4; }
}

say() { printf '%s images: %s\n' "$(date +%T)" "$*" >&2; }
