# All images of fedfleet. Build one in the root of a checkout with Docker 23 or later, Podman or buildah:
#
#   docker build -f Containerfile --build-arg IMAGE=site-torch -t fl-site-torch .
#
# `fl fleet images` and images/build.sh use this file too. See docs/reference/images.md.

# server, site, site-torch, site-cuda, site-cuda12, site-jetson or serving. images/wheels.py lists the packages of each.
ARG IMAGE=site
# A Debian or Ubuntu image with Python 3.11 or later and pip. For site-jetson, NVIDIA's PyTorch image for Jetson.
ARG BASE=docker.io/library/python:3.11-slim-bookworm

# The stages that do not declare IMAGE are built once for all images.
FROM ${BASE} AS system
# Slim bases lack the compiled standard library. With a read-only root, every process would compile it again.
# Group 0 can write to the state directory because OpenShift runs a container with an arbitrary UID and GID 0.
RUN python3 -B -m compileall -q -f --invalidation-mode checked-hash -x '/(test|site-packages|idlelib|lib2to3)/' \
        "$(python3 -B -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" \
    && echo 'fedfleet:x:10001:10001::/tmp:/usr/sbin/nologin' >>/etc/passwd \
    && echo 'fedfleet:x:10001:' >>/etc/group \
    && install -d -o 10001 -g 0 -m 0770 /var/lib/fedfleet

# Reduces the checkout to the files and lines that determine the dependencies, so that other changes keep their layer.
FROM system AS inputs
# An app's requirements file, relative to the root of the checkout.
ARG REQUIREMENTS=images/requirements.txt
COPY pyproject.toml constraints.txt images/inputs.py images/install.sh images/wheels.py /context/
COPY ${REQUIREMENTS} /context/requirements.txt
RUN python3 /context/inputs.py /context /inputs.sha256

FROM system AS dependencies
# The inputs are mounted, because a requirements file can contain a password. Their checksum is copied, because
# buildah's cache ignores the content of a mount.
COPY --from=inputs /inputs.sha256 /inputs.sha256
ARG IMAGE
# Additional extras of pyproject.toml, separated by commas.
ARG EXTRAS=""
ARG SOURCE_DATE_EPOCH=1767225600
# The secrets are optional. They configure pip for a package mirror and are not stored in any layer.
RUN --mount=type=secret,id=pip.conf --mount=type=secret,id=ca.crt --mount=type=secret,id=client.pem --mount=type=secret,id=netrc \
    --mount=type=bind,from=inputs,source=/context,target=/mnt --mount=type=cache,id=fedfleet-pip,target=/var/cache/pip \
    sh /mnt/install.sh dependencies

FROM system AS package
COPY images/install.sh /context/
RUN --mount=type=secret,id=pip.conf --mount=type=secret,id=ca.crt --mount=type=secret,id=client.pem --mount=type=secret,id=netrc \
    sh /context/install.sh tools
# No later step uses the network.
ARG SOURCE_DATE_EPOCH=1767225600
COPY pyproject.toml README.md LICENSE images/package.sh images/check_jetson.py /context/
COPY simulations /context/simulations
COPY server /context/server
COPY edge /context/edge
COPY fl /context/fl
RUN sh /context/package.sh build

# The metadata in which the images differ. IMAGE selects one of these stages; they are not build targets.
FROM dependencies AS metadata-server
# gateway, control plane
EXPOSE 8443 8444
ENTRYPOINT ["fl"]
CMD ["server", "up", "--home", "/var/lib/fedfleet"]

FROM dependencies AS metadata-site
# probes, the runner's endpoint for task pods
EXPOSE 8080 9443
ENTRYPOINT ["fl"]
CMD ["site", "run", "--home", "/var/lib/fedfleet"]

FROM metadata-site AS metadata-site-torch
LABEL dev.fedfleet.torch=cpu

# PyTorch's wheels contain CUDA, and the node's container runtime mounts the driver. The compute capabilities are those
# of PyTorch 2.13 on x86-64; the drivers are NVIDIA's minimum for CUDA minor version compatibility.
FROM metadata-site AS metadata-site-cuda
LABEL dev.fedfleet.torch=cuda dev.fedfleet.cuda=13.0 dev.fedfleet.min-driver=580 dev.fedfleet.min-compute-capability=7.5
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility

FROM metadata-site AS metadata-site-cuda12
LABEL dev.fedfleet.torch=cuda dev.fedfleet.cuda=12.6 dev.fedfleet.min-driver=525 dev.fedfleet.min-compute-capability=5.0 \
    dev.fedfleet.max-compute-capability=9.0
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility

# PyTorch and CUDA come from the base image, which must match the device's JetPack release.
FROM metadata-site AS metadata-site-jetson
LABEL dev.fedfleet.torch=jetson
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=all

# Only the model server: this image has no `fl` command.
FROM dependencies AS metadata-serving
# inference, status
EXPOSE 8080 8081
ENV ORT_DISABLE_TELEMETRY=1
ENTRYPOINT ["python", "-m", "fl.serving"]
CMD ["--help"]

FROM metadata-${IMAGE}
ARG IMAGE
ARG SOURCE_DATE_EPOCH=1767225600
# A layer of its own, so that upgrading only fedfleet downloads a few MB.
COPY --from=package /package /opt/fedfleet
RUN --mount=type=bind,from=package,source=/,target=/mnt sh /mnt/context/package.sh check
# Without USER and HOME, getpass.getuser() and Path.home() raise an error under a UID that is not in /etc/passwd.
# Without TORCH_DISABLE_NATIVE_JIT, PyTorch sends some CUDA operators to Triton, which needs a C compiler at run time.
ENV PATH=/opt/fedfleet/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    USER=fedfleet HOME=/tmp FLWR_HOME=/tmp/flower FLWR_TELEMETRY_ENABLED=0 FLWR_DISABLE_UPDATE_CHECK=1 \
    PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 PYTHONSAFEPATH=1 TORCH_DISABLE_NATIVE_JIT=1
LABEL org.opencontainers.image.title="fedfleet ${IMAGE}" org.opencontainers.image.licenses=Apache-2.0
USER 10001:10001
WORKDIR /tmp
