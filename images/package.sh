#!/bin/sh
# The steps of the Containerfile that add fedfleet itself. It sets IMAGE and SOURCE_DATE_EPOCH.
#
# usage: package.sh build     writes the files that fedfleet adds to /opt/fedfleet to /package
#        package.sh check     adapts them to the image, and checks them against its dependencies; /mnt is the stage of `build`
set -eu
umask 022    # every UID must be able to read the files
unset PIP_CONSTRAINT    # NVIDIA's base images set it, and their versions conflict with constraints.txt
home=/opt/fedfleet
export PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore PIP_NO_CACHE_DIR=1
site=$home/lib/$(python3 -c 'import sys; print("python%d.%d" % sys.version_info[:2])')/site-packages

# Fail on a missing or conflicting requirement. pip also reports a wheel with an unknown internal tag, which it has
# nevertheless installed: nvidia-cusparselt-cu13 0.8.1 for arm64 has manylinux2014_sbsa.
check_requirements() { # grep's options for further lines to ignore
    report=$($home/bin/python /mnt/checker/pip check) && return
    # If pip itself has failed, the report is one empty line, which also fails.
    ! printf '%s\n' "$report" | grep -v -e ' is not supported on this platform$' "$@" >&2
}

case $1 in
build)
    python3 -m venv --without-pip $home
    PYTHONPATH=/tools $home/bin/python -m pip install --quiet --no-index --no-deps --no-compile --no-build-isolation /context
    $home/bin/python -m compileall -q -j 0 --invalidation-mode unchecked-hash "$site"
    mkdir -p /package/bin
    mv $home/lib /package
    mv $home/bin/fl /package/bin
    # buildah's cache ignores the content of a mount, so this makes it repeat a check that has changed.
    sha256sum /context/package.sh /context/check_jetson.py >/package/checks.sha256
    find /package -exec touch -h -d "@${SOURCE_DATE_EPOCH:-0}" {} +
    # Running pip from this directory does not add setuptools to the packages that it checks.
    mkdir /checker
    cp -a /tools/pip /checker
    ;;
check)
    if [ "$IMAGE" = serving ]; then
        # The image omits most of fedfleet's dependencies, so remove the programs that need them.
        rm -r "$site/server" "$site/edge" "$site/simulations" $home/bin/fl
        check_requirements -e '^fedfleet .* which is not installed'
    elif [ "$IMAGE" = site-jetson ]; then
        $home/bin/python /mnt/context/check_jetson.py /mnt/checker/pip
    else
        check_requirements
    fi
    # For the SBOM, which build.sh generates.
    "$home/bin/python" - >$home/packages.json <<'PYTHON'
import importlib.metadata, json

found = (one.metadata for one in importlib.metadata.distributions())
print(json.dumps(sorted(
    ({"name": one["Name"], "version": one["Version"], "licence": one.get("License-Expression") or one.get("License") or ""}
     for one in found), key=lambda one: one["name"].lower())))
PYTHON
    touch -d "@${SOURCE_DATE_EPOCH:-0}" $home $home/packages.json
    ;;
esac
