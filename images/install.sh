#!/bin/sh
# Runs in the build stages of the Containerfile, which sets IMAGE, EXTRAS and SOURCE_DATE_EPOCH.
#
# usage: install.sh dependencies     installs them in /opt/fedfleet; uses the network unless build.sh provided wheels
#        install.sh package          installs fedfleet on top, and copies the added files to /package
set -eu
umask 022    # every UID must be able to read the files
unset PIP_CONSTRAINT    # NVIDIA's base images set it, and their versions conflict with constraints.txt
home=/opt/fedfleet
wheels=/context/images/wheels
pip() {
    "$home/bin/python" "$(ls $wheels/tools/pip-*.whl)/pip" "$@" --quiet --disable-pip-version-check
}

download() {
    if [ "$IMAGE" = site-jetson ] && ! python3 -c 'import importlib.util as u, sys; sys.exit(not u.find_spec("torch"))'; then
        echo "images: error: the base image has no PyTorch; for site-jetson, set BASE to NVIDIA's image for Jetson" >&2
        exit 2
    fi
    [ ! -s /run/secrets/pip.conf ] || export PIP_CONFIG_FILE=/run/secrets/pip.conf
    [ ! -s /run/secrets/ca.crt ] || export PIP_CERT=/run/secrets/ca.crt
    PIP_NO_CACHE_DIR=1 python3 /context/images/wheels.py "$IMAGE" /context --extras "${EXTRAS:-}"
}

compile() {
    # Compile once and never revalidate, because the root file system is read-only. Hash-based .pyc files contain no
    # timestamp, so builds are reproducible.
    # The Kubernetes client has thousands of classes, so only the modules that are used are compiled.
    "$home/bin/python" -m compileall -q -j 0 --invalidation-mode unchecked-hash -x '/kubernetes/' "$@" || true
    for part in client client/api/core_v1_api.py client/api/authorization_v1_api.py client/api/__init__.py config; do
        [ ! -e "$1/kubernetes/$part" ] ||
            "$home/bin/python" -m compileall -q -l --invalidation-mode unchecked-hash "$1/kubernetes/$part" || true
    done
}

case $1 in
dependencies)
    [ -d $wheels ] || download
    shared=
    [ "$IMAGE" != site-jetson ] || shared=--system-site-packages    # for the PyTorch of the base image
    python3 -m venv --without-pip $shared $home
    pip install --no-index --no-deps --no-compile --no-cache-dir $wheels/*.whl
    rm $wheels/*.whl
    site=$("$home/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    # Remove tests, headers, type stubs and C sources, but only from large packages that do not read them at run time.
    # Others do: scikit-image loads its stubs, and Triton compiles its C sources.
    for large in numpy scipy sklearn pyarrow torch; do
        [ -d "$site/$large" ] || continue
        find "$site/$large" -type d -name tests -prune -exec rm -rf {} +
        find "$site/$large" -type f \( -name '*.pyi' -o -name '*.c' -o -name '*.pyx' -o -name '*.pxd' -o -name '*.h' \
            -o -name '*.a' \) -delete
    done
    rm -rf "$site"/torch/include "$site"/torch/test "$site"/torch/bin/test_* "$site"/pyarrow/include "$site"/kubernetes/aio
    compile "$site"
    ;;
package)
    pip wheel --no-index --no-deps --no-cache-dir --find-links $wheels/tools --wheel-dir /context/dist /context
    touch /context/before
    pip install --no-index --no-deps --no-compile --no-cache-dir /context/dist/*.whl
    site=$("$home/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    if [ "$IMAGE" = serving ]; then
        # The image omits most of fedfleet's dependencies, so remove the programs that need them.
        rm -r "$site/server" "$site/edge" "$site/simulations" $home/bin/fl
        compile "$site/fl"
        if pip check | grep -v '^fedfleet .* which is not installed' >&2; then exit 1; fi
    else
        compile "$site/fl" "$site/server" "$site/edge" "$site/simulations"
        if [ "$IMAGE" = site-jetson ]; then
            "$home/bin/python" -B /context/images/check_jetson.py "$(ls $wheels/tools/pip-*.whl)/pip"
        else
            pip check >&2
        fi
    fi
    # For the SBOM, which build.sh generates.
    "$home/bin/python" - >$home/packages.json <<'PYTHON'
import importlib.metadata, json

found = (one.metadata for one in importlib.metadata.distributions())
print(json.dumps(sorted(
    ({"name": one["Name"], "version": one["Version"], "licence": one.get("License-Expression") or one.get("License") or ""}
     for one in found), key=lambda one: one["name"].lower())))
PYTHON
    mkdir /package
    cd $home
    find . -newer /context/before \( -type f -o -type l \) -print0 | xargs -0 cp -a --parents -t /package
    home=/package
    ;;
esac
find $home -exec touch -h -d "@${SOURCE_DATE_EPOCH:-0}" {} +
