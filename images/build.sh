#!/usr/bin/env bash
# Build an image with buildah, without a daemon. The result is an OCI archive, its digest and an SBOM.
#
# It runs the builder of `fl fleet images`, and needs no installation of fedfleet.
#
# usage: build.sh NAME       server, site, site-torch, site-cuda, site-cuda12, site-jetson or serving
#
# EXTRAS                 additional extras of pyproject.toml, separated by commas
# REQUIREMENTS           path of an app's requirements file
# BASE                   base image; `own` builds one from a Debian mirror, so no container registry is needed
# PYTHON                 any Python 3.11 or later (default .venv/bin/python); a base without pip uses its pip
# ARCH                   amd64 or arm64 (default: this machine's); other architectures are built under qemu
# SOURCE_DATE_EPOCH      the timestamp written into the image (default 1 January 2026)
# FEDFLEET_CACHE         output directory for images/NAME.tar, NAME.digest, NAME.sbom.json (default ~/.cache/fedfleet);
#                        NAME gets the suffix -ARCH for another architecture
# LAYERS_MB              size limit for cached layers of earlier builds (default 30000)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source-path=SCRIPTDIR source=settings.sh
. "$here/settings.sh"

command -v "$PYTHON" >/dev/null || { say "$PYTHON does not exist: set PYTHON to Python 3.11 or later"; exit 2; }
can_run

# Cached layers speed up the next build. Prune them when they exceed the limit. A build that was killed leaves mounted
# containers, which du must not count and whose layers cannot be pruned.
[ ! -d "$CACHE/buildah" ] || [ "$(du -smx "$CACHE/buildah" | cut -f 1)" -le "$LAYERS_MB" ] ||
    "${BUILDAH[@]}" rmi --prune >/dev/null ||
    say "some cached layers are in use; when no build runs, release them with: ${BUILDAH[*]} rm --all"

# Without root, the SBOM can read the image only in buildah's user namespace.
namespace=()
[ "$(id -u)" -eq 0 ] || namespace=("${BUILDAH[@]}" unshare --)
ARCH=$ARCH EPOCH=$EPOCH PYTHONPATH=$root exec "${namespace[@]}" "$PYTHON" -P -m images.build "${1:-}"
