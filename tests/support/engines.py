"""Real Docker and Podman with their Compose programs, each with its own storage, and network and mount namespaces.

Docker is Debian's ``dockerd``, on its own socket and with iptables off. Neither engine sees the machine's ``/run``.
"""

import contextlib
import ctypes
import json
import os
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support import peers
from tests.support.cluster.kube import CACHE
from tests.support.up import processes_of
from tests.support.waiting import wait_until

HOST = "10.77.0.1"
"""The address at which containers reach the test's own processes."""
DOCKER_COMPOSE = CACHE / "docker-compose-5.5.1/bin/docker-compose"
PROGRAMS = ("podman", "dockerd", "runc", "catatonit", "iptables", "ip", "buildah", "skopeo", str(DOCKER_COMPOSE))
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


class Engine:
    """A host with an engine. Its commands run in the host's mount namespace, where a test can mount shares."""

    program = ""
    compose = ""

    def __init__(self, folder, namespace_pid):
        self.folder = folder
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("DOCKER_", "CONTAINER"))}
        self._enter = ["nsenter", f"--target={namespace_pid}", "--mount"]

    def type(self, line, *, cwd="/", env=None):
        argv = [*self._enter, "sh", "-c", f"cd {shlex.quote(str(cwd))} && {line}"]
        options = {"env": self.env | (env or {}), "stdin": subprocess.DEVNULL, "timeout": 600}
        return subprocess.run(argv, capture_output=True, text=True, **options)

    def run(self, line):
        done = self.type(line)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout


class Docker(Engine):
    program = "docker"
    compose = "docker compose"

    def __init__(self, folder, namespace_pid):
        super().__init__(folder, namespace_pid)
        self._socket = f"unix://{folder}/docker.sock"
        self.env |= {"DOCKER_HOST": self._socket, "DOCKER_CONFIG": str(folder)}
        (folder / "cli-plugins").mkdir()
        (folder / "cli-plugins/docker-compose").symlink_to(DOCKER_COMPOSE)
        settings = {
            "hosts": [self._socket],
            "data-root": f"{folder}/storage",
            "exec-root": f"{folder}/run",
            "pidfile": f"{folder}/pid",
            "iptables": False,
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
        }
        (folder / "daemon.json").write_text(json.dumps(settings))
        self.run("test ! -d /etc/docker || mount -t tmpfs none /etc/docker")  # where it would write a key

    def start(self):
        log = self.folder / "dockerd.log"
        with log.open("ab") as output:
            argv = [*self._enter, "dockerd", "--config-file", self.folder / "daemon.json"]
            self._daemon = subprocess.Popen(argv, env=self.env, stdout=output, stderr=output)
        wait_until(lambda: self._daemon.poll() is not None or self.type("docker info").returncode == 0, 120)
        if self._daemon.poll() is not None:
            pytest.skip(f"dockerd does not start on this machine: {log.read_text()[-300:]}")

    def stop(self):
        """Stop the engine and its containers, as a shutdown of the host does."""
        self._daemon.terminate()
        self._daemon.wait(120)

    def close(self):
        self.type("docker ps -aq | xargs -r docker rm --force")
        self.stop()

    def load_image(self, archive, name):
        """Load an OCI archive, which ``docker load`` cannot read in this version."""
        self.run(f"skopeo copy -q --dest-daemon-host {self._socket} oci-archive:{archive} docker-daemon:{name}")

    def is_healthy(self, container):
        return self.run(f"docker inspect --format '{{{{.State.Health.Status}}}}' {container}").strip() == "healthy"


class Podman(Engine):
    program = "podman"
    compose = "podman-compose"

    def __init__(self, folder, namespace_pid):
        super().__init__(folder, namespace_pid)
        (folder / "containers.conf").write_text(_CONTAINERS_CONF.format(folder=folder))
        (folder / "storage.conf").write_text(_STORAGE_CONF.format(folder=folder))
        (folder / "bin").mkdir()
        (folder / "bin/podman-compose").symlink_to(peers.python("podman-compose").with_name("podman-compose"))
        self.env |= {
            "PATH": f"{folder}/bin:{os.environ['PATH']}",
            "CONTAINERS_CONF": f"{folder}/containers.conf",
            "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf",
        }

    def start(self):
        """Podman has no daemon."""

    def stop(self):
        self.run("podman stop --all")

    def close(self):
        self.type("podman pod rm --all --force --time=0; podman rm --all --force --time=0")

    def load_image(self, archive, name):
        image = self.run(f"podman pull -q oci-archive:{archive}").strip()
        self.run(f"podman tag {image} {name}")

    def is_healthy(self, container):
        """Run the check, for which Podman would need systemd's timers."""
        return self.type(f"podman healthcheck run {container}").returncode == 0


@contextlib.contextmanager
def engine(kind):
    """Enter a network namespace, and yield a running ``docker`` or ``podman``."""
    if kind == "podman":
        peers.python("podman-compose")  # installing it needs the network
    with network_namespace(), engine_in_this_network(kind) as started:
        yield started


@contextlib.contextmanager
def engine_in_this_network(kind):
    """Yield a running engine. Call it inside ``network_namespace``, because the engine adds bridges and routes."""
    script = "mount -t tmpfs none /run && echo ready && exec cat"
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as name,  # the length of sockets' paths is limited
        subprocess.Popen(
            ["unshare", "--mount", "sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as holder,
    ):
        assert holder.stdout.readline() == b"ready\n"
        started = {"docker": Docker, "podman": Podman}[kind](Path(name), holder.pid)
        started.start()
        try:
            yield started
        finally:
            started.close()
            wait_until(lambda: not processes_of(Path(name)), 30, "the engine's processes did not end")
