"""Isolated SSH hosts that manage the test cluster with real kubectl, Helm and ctr, for rollout tests."""

import contextlib
import os
import shutil
import subprocess

import yaml

from edge.fleet import bundle, smoke_data
from helm.tools import program
from tests.support.cluster import k3s_addons
from tests.support.cluster.built import TESTED
from tests.support.cluster.centre import HOME, NAMESPACE
from tests.support.cluster.kube import INNER, KUBECONFIG, ROOT, STATE
from tests.support.cluster.sites import by_digest
from tests.support.fleet import hosts

NAMES = ("oslo", "riga", "bonn")
AT_HOST = "/root/.kube/config"
FL = str(ROOT / ".venv/bin/fl")


@contextlib.contextmanager
def cluster_hosts(folder, count, *reachable, state=STATE):
    """Yield a network of hosts that manage the cluster. They have no name server, and routes to ``reachable`` only.

    Like the node itself, they have its containerd and its ``/srv``. ``state`` is ``Kube.state``.
    """
    forwards = hosts.run("sysctl", "-n", "net.ipv4.ip_forward").stdout.strip()
    with contextlib.ExitStack() as stack:
        stack.callback(hosts.run, "sysctl", "-qw", f"net.ipv4.ip_forward={forwards}")
        hosts.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        stack.callback((state / "hosts").unlink, missing_ok=True)
        net = stack.enter_context(hosts.Net(folder))
        (state / "hosts").write_text(f"{net.name} {net.bridge} {forwards} {net.folder}\n")  # for down.sh
        served = stack.enter_context(_node_srv(state))
        net.add(count)
        # Only the first host, the canary, shares this one: the others would race to remove the same file.
        _bind(state / f"private{smoke_data.DIRECTORY}", net.hosts[0].file(smoke_data.DIRECTORY))
        for host in net.hosts:
            _bind(served, host.file("/srv"))
            for name, path in (("kubectl", program("kubectl")), ("ctr", shutil.which("ctr"))):
                shutil.copy(path, host.root / "usr/local/bin" / name)
            host.file(AT_HOST).parent.mkdir()
            shutil.copy(state / "pki/admin.kubeconfig", host.file(AT_HOST))
            host.file(AT_HOST).chmod(0o600)
            hosts.run("ip", "-n", host.netns, "route", "del", "default")
            for address in reachable:
                hosts.run("ip", "-n", host.netns, "route", "add", address, "via", f"{net.prefix}.1")
            _bind(state / "containerd", host.root / "run/containerd")
            host.reboot()
        for host in net.hosts:
            host.wait()
        yield net


def _bind(source, target):
    for directory in (source, target):
        directory.mkdir(parents=True, exist_ok=True)
    hosts.run("mount", "--bind", source, target)


@contextlib.contextmanager
def _node_srv(state):
    """Yield an empty directory that the node sees as ``/srv``."""
    directory = state / "private/srv"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    on_node = ("nsenter", "--target", (state / "init").read_text().strip(), "--mount", "--pid")
    hosts.run(*on_node, "mount", "--bind", directory, "/srv")
    try:
        yield directory
    finally:
        hosts.run(*on_node, "umount", "--lazy", "/srv", check=False)


def build_bundle(folder, version):
    """Write ``folder/bundle``: the chart, Helm, and the site's image under a name that the cluster does not know."""
    hosts.run(program(), "package", ROOT / "helm/fl-site", "-d", folder)
    chart = next(folder.glob("fl-site-*.tgz"))
    helm = {"version": hosts.run(program(), "version", "--template", "{{.Version}}").stdout, "binary": str(program())}
    image = {"reference": f"registry.test/fl-site:{version}", "archive": str(TESTED / "site.tar"), "value": "image"}
    source = {"version": version, "chart": str(chart), "images": [image], "helm": helm}
    (folder / "bundle.yaml").write_text(yaml.safe_dump(source))
    bundle.build(folder / "bundle.yaml", folder / "bundle")


class HostFleet:
    """Air-gapped hosts with a bundle and a fleet file, for a benchmark. Each site has a namespace of the one cluster.

    Args:
        kube: The cluster.
        centre: The centre in it.
        folder: For files.
        version: Of the release.
        task_image: What tasks run in; it is in the cluster.
        names: Of the sites; the first is the canary.
    """

    def __init__(self, kube, centre, folder, version, task_image, names=NAMES):
        self.kube, self.centre, self.folder, self.version = kube, centre, folder, version
        self._task_image, self._names = task_image, names
        self._done = contextlib.ExitStack()
        self.hosts = {}

    def open(self):
        """Make everything; nothing is installed yet."""
        for namespace in self.namespaces:
            self.kube.wait_gone("Namespace", namespace)
        net = self._done.enter_context(cluster_hosts(self.folder, len(self._names), INNER))
        self.hosts, self.key = dict(zip(self._names, net.hosts, strict=True)), net.key
        known = "".join(host.known_hosts_line for host in self.hosts.values())
        (self.folder / "known_hosts").write_text(known)
        build_bundle(self.folder, self.version)

    def write(self):
        """Write the fleet file."""
        kubectl = [str(program("kubectl")), "--kubeconfig", str(KUBECONFIG), "-n", NAMESPACE, "exec", "-i"]
        defaults = {"distro": "existing", "kubernetes": {"kubeconfig": AT_HOST}, "release_s": 180}
        rollout = {"soak_s": 3, "gate_s": 120, "waves": [{"name": "canary", "select": {"ring": "canary"}}]}
        sites = []
        for number, (name, host) in enumerate(self.hosts.items()):
            tasks = {
                "namespace": {"name": f"fl-tasks-{name}"},
                "image": by_digest(self._task_image),
                "resources": {"requests": {"cpu": "50m", "memory": "256Mi"}, "limits": {"memory": "1500Mi"}},
            }
            chart = {
                "site": {"partitionId": number, "numPartitions": len(NAMES), "threads": 1},
                "image": {"pullPolicy": "Never"},
                "tasks": tasks,
                "policy": {"initial": "open"},
                "storage": {"persistent": True, "storageClassName": "local-path"},
                "resources": {"requests": {"cpu": "50m", "memory": "200Mi"}, "limits": {"memory": "1Gi"}},
            }
            k3s_addons.provide_volume(self.kube)
            labels = {"ring": "canary"} if number == 0 else {}
            namespace = f"fl-system-{name}"
            sites.append({"id": name, "host": host.address, "namespace": namespace, "labels": labels, "values": chart})
        ssh = {"user": "fleet", "key_file": str(self.key), "known_hosts": "known_hosts"}
        document = {
            "fleet": {"name": "cluster"},
            "gateway": {"addresses": [self.centre.gateway]},
            "centre": {"command": [*kubectl, "deployment/fl-server", "-c", "server", "--", "fl"], "home": HOME},
            "release": {"version": self.version, "bundle": "bundle"},
            "defaults": defaults | {"ssh": ssh},
            "rollout": rollout,
            "sites": sites,
        }
        (self.folder / "fleet.yaml").write_text(yaml.safe_dump(document))

    def start(self, *words):
        """Start ``fl fleet …`` in the background."""
        with (self.folder / "fleet.log").open("wb") as log:
            return subprocess.Popen(
                [FL, "fleet", *words, "--home", str(self.folder / "home")], cwd=self.folder, stdout=log, stderr=log,
                env={**os.environ, "NO_COLOR": "1"},
            )  # fmt: skip

    def fl(self, *words, timeout_s=400):
        """Run ``fl fleet …`` and return its exit status and output."""
        process = self.start(*words)
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.terminate()
            process.wait(30)
            status = "no end"
        return status, (self.folder / "fleet.log").read_text() + self.worker_log()

    def worker_log(self):
        """The end of what the rollout's worker wrote, for a failure."""
        log = self.folder / "home/cluster/worker.log"
        return f"\n--- worker\n{log.read_text()[-1500:]}" if log.exists() else ""

    @property
    def namespaces(self):
        return [f"fl-{kind}-{name}" for name in self._names for kind in ("system", "tasks")]

    def close(self):
        """Stop the hosts and delete what is left in the cluster."""
        self._done.close()
        for namespace in self.namespaces:
            self.kube.delete("Namespace", namespace)
