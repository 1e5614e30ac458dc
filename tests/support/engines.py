"""Real Podman with its own storage and network namespace, behind real podman-compose and Docker Compose.

There is no Docker engine: ``docker compose`` uses Podman's Docker API, and any other ``docker`` command is Podman's.
"""

import contextlib
import ctypes
import os
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support import peers
from tests.support.cluster.kube import CACHE
from tests.support.up import processes_of
from tests.support.waiting import wait_until

HOST = "10.77.0.1"
"""The address at which containers reach the test's own processes."""
DOCKER_COMPOSE = CACHE / "docker-compose-5.5.1/bin/docker-compose"
PROGRAMS = ("podman", "runc", "catatonit", "iptables", "ip", "buildah", str(DOCKER_COMPOSE))
IS_AVAILABLE = os.geteuid() == 0 and all(map(shutil.which, PROGRAMS))
_CLONE_NEWNET = 0x40000000

# crun refuses a hybrid cgroup hierarchy, and Podman's default ulimits need CAP_SYS_RESOURCE.
_CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=8192:8192"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
exit_command_delay = 5  # the monitor of each exec through the API would stay for five minutes
tmp_dir = "{folder}/tmp"
[network]
network_config_dir = "{folder}/networks"
"""
_STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{folder}/storage"
runroot = "{folder}/run"
"""
_DOCKER = """#!/bin/sh
[ "$1" = compose ] || exec podman "$@"
shift
exec {compose} "$@"
"""


@contextlib.contextmanager
def network_namespace():
    """Move this thread, and what it starts, into a new network namespace with ``HOST`` and no route out."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open() as outside:
        assert libc.unshare(_CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            subprocess.run(["ip", "address", "add", f"{HOST}/32", "dev", "lo"], check=True)
            yield
        finally:
            assert libc.setns(outside.fileno(), _CLONE_NEWNET) == 0


@contextlib.contextmanager
def engines():
    """Enter a network namespace, and yield the environment in which the commands of both engines work."""
    podman_compose = peers.python("podman-compose").with_name("podman-compose")
    with tempfile.TemporaryDirectory(dir="/tmp") as name, network_namespace():  # Podman limits the length of runroot
        folder = Path(name)
        (folder / "containers.conf").write_text(_CONTAINERS_CONF.format(folder=folder))
        (folder / "storage.conf").write_text(_STORAGE_CONF.format(folder=folder))
        (folder / "config.json").write_text("{}")
        (folder / "bin").mkdir()
        (folder / "bin/podman-compose").symlink_to(podman_compose)
        (folder / "bin/docker").write_text(_DOCKER.format(compose=shlex.quote(str(DOCKER_COMPOSE))))
        (folder / "bin/docker").chmod(0o755)
        env = os.environ | {
            "PATH": f"{folder}/bin:{os.environ['PATH']}",
            "CONTAINERS_CONF": f"{folder}/containers.conf",
            "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf",
            "DOCKER_HOST": f"unix://{folder}/api.sock",
            "DOCKER_CONFIG": name,
        }
        service = subprocess.Popen(["podman", "system", "service", "--time=0", env["DOCKER_HOST"]], env=env)
        try:
            wait_until((folder / "api.sock").exists, otherwise="Podman's API did not start")
            yield env
        finally:
            subprocess.run(["podman", "pod", "rm", "--all", "--force", "--time=0"], env=env, capture_output=True)
            subprocess.run(["podman", "rm", "--all", "--force", "--time=0"], env=env, capture_output=True)
            service.terminate()
            service.wait()
            wait_until(lambda: not processes_of(folder), 30, "Podman's processes did not end")
            subprocess.run(["umount", "--recursive", folder / "storage/overlay"], capture_output=True)


def load_image(archive, name, env):
    """Load an OCI archive under a name."""
    pulled = subprocess.run(["podman", "pull", "-q", f"oci-archive:{archive}"], env=env, capture_output=True, text=True)
    assert pulled.returncode == 0, pulled.stderr
    subprocess.run(["podman", "tag", pulled.stdout.strip(), name], env=env, check=True)
