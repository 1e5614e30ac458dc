#!/usr/bin/env bash
# Build an image with buildah, without a daemon. The result is an OCI archive, its digest and an SBOM.
#
# Unlike a plain build of the Containerfile, it collects the wheels on the host, so the build itself needs no network.
#
# usage: build.sh NAME       server, site, site-torch, site-cuda, site-cuda12, site-jetson or serving
#
# EXTRAS                 additional extras of pyproject.toml, separated by commas
# REQUIREMENTS           path of an app's requirements file
# BASE                   base image; `own` builds one from a Debian mirror, so no container registry is needed
# PYTHON                 collects the wheels; its version must match the base's (default .venv/bin/python)
# ARCH                   amd64 or arm64 (default: this machine's); other architectures are built under qemu
# SOURCE_DATE_EPOCH      the timestamp written into the image (default 1 January 2026)
# UNPACKED=1             do not compress layers: larger, but faster for a cluster on this machine
# FEDFLEET_CACHE         output directory for images/NAME.tar, NAME.digest, NAME.sbom.json (default ~/.cache/fedfleet);
#                        NAME gets the suffix -ARCH for another architecture
# LAYERS_MB              size limit for cached layers of earlier builds (default 30000)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$here/settings.sh"

image=${1:-}
case $image in
server | site | site-torch | site-cuda | site-cuda12) ;;
site-jetson) BASE=${BASE:-nvcr.io/nvidia/pytorch:25.06-py3-igpu} ;;
serving) ;;
*) say "NAME must be server, site, site-torch, site-cuda, site-cuda12, site-jetson or serving, not '$image'"; exit 2 ;;
esac
requirements=${REQUIREMENTS:-$here/requirements.txt}
[ -f "$requirements" ] || { say "REQUIREMENTS must be the path of a file, not '$requirements'"; exit 2; }
command -v "$PYTHON" >/dev/null || { say "$PYTHON does not exist: set PYTHON to a Python 3.11 with pip"; exit 2; }
can_run
name=$image$SUFFIX
version=$("$PYTHON" -c 'import tomllib; print(tomllib.load(open("'"$root"'/pyproject.toml", "rb"))["project"]["version"])')
results=$CACHE/images
mkdir -p "$results"
work=$(mktemp -d "$results/.$name.XXXXXX")
trap 'rm -rf "$work"' EXIT

if [ "${BASE:-}" = own ]; then
    bash "$here/base.sh"
    BASE=$OWN_BASE
fi

# Cached layers speed up the next build. Prune them when they exceed the limit. A build that was killed leaves mounted
# containers, which du must not count and whose layers cannot be pruned.
[ ! -d "$CACHE/buildah" ] || [ "$(du -smx "$CACHE/buildah" | cut -f 1)" -le "$LAYERS_MB" ] ||
    "${BUILDAH[@]}" rmi --prune >/dev/null ||
    say "some cached layers are in use; when no build runs, release them with: ${BUILDAH[*]} rm --all"

context=$work/context
mkdir "$context"
tar -C "$root" -c --exclude=__pycache__ Containerfile .dockerignore pyproject.toml constraints.txt README.md LICENSE \
    images fl server edge simulations | tar -C "$context" -x
cp "$requirements" "$context/requirements.txt"

# Skip the build if none of its inputs has changed.
code=$(cd "$context" && find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum | cut -d ' ' -f 1)
made_of="$code ${BASE:-} $ARCH ${UNPACKED:-} ${EXTRAS:-} $EPOCH"
if [ -e "$results/$name.tar" ] && [ "$(cat "$results/$name.code" 2>/dev/null)" = "$made_of" ]; then
    say "$name is up to date"
    exit 0
fi

# pip caches downloads and builds, so nothing is fetched twice. The filter hides its warnings about local indexes that
# lack a package.
say "$name: wheels"
SOURCE_DATE_EPOCH=$EPOCH "$PYTHON" "$here/wheels.py" "$image" "$context" --extras "${EXTRAS:-}" \
    ${SUFFIX:+--machine "$(sed 's/arm64/aarch64/; s/amd64/x86_64/' <<<"$ARCH")"} \
    2> >(grep -v "neither a file nor a directory" >&2)
find "$context" -exec touch -h -d "@$EPOCH" {} +

say "$name: image"
"${BUILDAH[@]}" bud --quiet --layers --arch "$ARCH" --timestamp "$EPOCH" --pull=missing ${BASE:+--build-arg "BASE=$BASE"} \
    --build-arg "IMAGE=$image" --build-arg REQUIREMENTS=requirements.txt --build-arg "SOURCE_DATE_EPOCH=$EPOCH" \
    --label "org.opencontainers.image.version=$version" \
    --label "org.opencontainers.image.revision=$(git -C "$root" rev-parse HEAD 2>/dev/null || echo unknown)" \
    --label "dev.fedfleet.code=sha256:$code" \
    --tag "localhost/fl-$name:$version" "$context" >/dev/null
archive=$results/$name.tar
"${BUILDAH[@]}" push --quiet ${UNPACKED:+--disable-compression} --digestfile "$work/digest" "localhost/fl-$name:$version" \
    "oci-archive:$work/image.tar:localhost/fl-$name:$version"
mv "$work/image.tar" "$archive"
mv "$work/digest" "$results/$name.digest"
container=$("${BUILDAH[@]}" from --arch "$ARCH" --pull-never "localhost/fl-$name:$version")
mount=$("${BUILDAH[@]}" mount "$container")
"$PYTHON" "$here/sbom.py" "$mount" --name "fl-$name" --version "$version" --digest "$(cat "$results/$name.digest")" \
    --epoch "$EPOCH" >"$results/$name.sbom.json"
du -sm --apparent-size "$mount" | cut -f 1 >"$results/$name.mb"
"${BUILDAH[@]}" unmount "$container" >/dev/null
"${BUILDAH[@]}" rm "$container" >/dev/null
echo "$made_of" >"$results/$name.code"
say "$name: $(cat "$results/$name.mb") MB unpacked, $(du -m "$archive" | cut -f 1) MB in the archive, $(cat "$results/$name.digest")"
