#!/bin/sh
# The steps of the Containerfile that use the network. It sets IMAGE, EXTRAS and SOURCE_DATE_EPOCH.
#
# usage: install.sh dependencies     installs them in /opt/fedfleet
#        install.sh tools            installs the pip and setuptools that package.sh uses in /tools
set -eu
umask 022    # every UID must be able to read the files
unset PIP_CONSTRAINT    # NVIDIA's base images set it, and their versions conflict with constraints.txt
home=/opt/fedfleet
export PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore PIP_PROGRESS_BAR=off
[ ! -s /run/secrets/pip.conf ] || export PIP_CONFIG_FILE=/run/secrets/pip.conf
[ ! -s /run/secrets/ca.crt ] || export PIP_CERT=/run/secrets/ca.crt
[ ! -s /run/secrets/client.pem ] || export PIP_CLIENT_CERT=/run/secrets/client.pem
[ ! -s /run/secrets/netrc ] || export NETRC=/run/secrets/netrc
python3 -c 'import pip' 2>/dev/null || export PYTHONPATH=/run/host-python    # build.sh mounts the host's pip there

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
tools)
    python3 -m pip install --no-cache-dir --target /tools pip 'setuptools>=77'
    ;;
dependencies)
    if [ "$IMAGE" = site-jetson ] && ! python3 -c 'import importlib.util as u, sys; sys.exit(not u.find_spec("torch"))'; then
        echo "images: error: the base image has no PyTorch; for site-jetson, set BASE to NVIDIA's image for Jetson" >&2
        exit 2
    fi
    # This step's layer is part of the image, so all temporary files go to one directory, which is removed.
    cp -r "$(dirname "$0")" /context
    export HOME=/context TMPDIR=/context
    PIP_CACHE_DIR=/var/cache/pip python3 /context/wheels.py "$IMAGE" /context --extras "${EXTRAS:-}"
    shared=
    [ "$IMAGE" != site-jetson ] || shared=--system-site-packages    # for the PyTorch of the base image
    python3 -m venv --without-pip $shared $home
    python3 -m pip --python $home/bin/python install --no-index --no-deps --no-compile --no-cache-dir /context/images/wheels/*.whl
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
    echo "Compiling the packages"
    compile "$site"
    rm -r /context
    find $home -exec touch -h -d "@${SOURCE_DATE_EPOCH:-0}" /opt {} +
    ;;
esac
