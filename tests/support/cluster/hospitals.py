"""An operator who follows the fleet tutorial and example, with three hospitals whose only way out is a proxy.

The centre runs on this machine, on loopback, behind HAProxy, which routes by SNI. Only Squid can resolve its name or
reach it. The commands and files are read from the documentation. Only these differ:

* addresses, ports and directories, because the three hosts share the test cluster and its file system;
* ``distro: existing``, without GPUs, because K3s and MicroK8s cannot run here; their bundle files are placeholders;
* resource requirements and soak times, which must fit two cores, and no maintenance windows.
"""

import contextlib
import dataclasses
import os
import re
import shutil
import subprocess
import sys

import psutil
import yaml

from fl.system import ports, processes
from fl.system.files import write_atomic
from helm.tools import program
from tests.support import pages
from tests.support.cluster.built import TESTED
from tests.support.cluster.centre import USER
from tests.support.cluster.kube import INNER, OUTER, ROOT, STATE
from tests.support.cluster.ssh_hosts import AT_HOST, cluster_hosts
from tests.support.fleet.made import image_archive
from tests.support.proxies import HAProxy, Squid
from tests.support.suite import forks
from tests.support.waiting import wait_until

TUTORIAL = "docs/tutorials/roll-out-a-fleet.md"
SITES = ("berlin", "lyon", "porto")
CENTRE = "fl.example.org"
LOGIN = "lyon:p#ss/w?rd%41"
STORAGE_CLASS = "hospitals"
APPROVAL = re.compile(r"is waiting for approval: keys \S+, confirmed by the site: (.*)\n")
FLEET = """
import sys
sys.path[0] = {root!r}
from tests.support.suite import forks
forks.install(forks.Servers(**{servers!r}))
from fl.cli import main
sys.exit(main())
"""
"""``fl`` for a rollout, whose many queries to the centre then start from a fork server."""


def tutorial_files():
    """Return the files that the tutorial shows, by name."""
    blocks = [(name, text) for _, name, text in pages.blocks(TUTORIAL) if name]
    return dict(blocks[:-1]) | {"secure.toml": blocks[-1][1]}  # a block's label is its format, here run.toml


def example_files():
    """Return the files of the example, by name."""
    return {path.name: path.read_text() for path in (ROOT / "examples/fleet").glob("*.*ml")}


def documented(start):
    """Return the tutorial's block of shell commands that starts with this text."""
    (block,) = (text for text in pages.fences(TUTORIAL, "") if text.startswith(start))
    return block


class Hospitals:
    """The centre, the proxies, three hosts and the operator's directory. Nothing is installed in the cluster yet.

    Lyon has its own proxy, which requires a login; Berlin and Porto share one that does not.

    Args:
        kube: The cluster.
        folder: The operator's working and home directory.
        certificate_s: Lifetime of the sites' certificates, until ``lengthen_certificates``.
    """

    sites = SITES

    def __init__(self, kube, folder, certificate_s):
        self.kube, self.folder, self._certificate_s = kube, folder, certificate_s
        self.namespaces = [f"fl-{kind}-{site}" for site in SITES for kind in ("hospital", "hospital-tasks")]
        self._settings = folder / ".fedfleet/server/server.toml"
        self._volumes = STATE / "volumes/hospitals"
        path = os.pathsep.join([str(ROOT / ".venv/bin"), str(program().parent), os.environ["PATH"]])
        self._env = {**os.environ, "HOME": str(folder), "PATH": path, "NO_COLOR": "1", "COLUMNS": "200"}

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self._remove()  # after an interrupted run in a cluster that was kept
            stack.callback(self._remove)
            self._start_centre(stack)
            self._prepare_hosts(stack)
            self.use(tutorial_files())
            log = self.folder / "centre.log"
            wait_until(lambda: "sites reach it" in log.read_text(), 300, "the centre is not ready")
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def start(self, script, log):
        """Start shell commands in the operator's directory, with their output in a file there."""
        if re.fullmatch(r"fl [\w ./-]+", script.strip()):
            return self.start_fl(log, *script.split()[1:])
        return self._start(["sh", "-ec", script], log)

    def _start(self, argv, log):
        with (self.folder / log).open("wb") as out:
            return subprocess.Popen(
                argv, cwd=self.folder, env=self._env, stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )

    def start_fl(self, log, *words):
        """Start a command of ``fl`` there. Without a shell, it can use the fork servers."""
        if words[0] != "fleet":
            return self._start([processes.program("fl"), *words], log)
        servers = dataclasses.asdict(forks.Popen.servers)
        return self._start([sys.executable, "-c", FLEET.format(root=str(ROOT), servers=servers), *words], log)

    def run(self, script, status=0):
        """Run shell commands, check their exit status, and return their output."""
        process = self.start(script, "command.log")
        try:
            process.wait(400)
        finally:
            process.kill()
        output = (self.folder / "command.log").read_text()
        assert process.returncode == status, f"{script}\n{output}\n{self.describe()}"
        return output

    def apply(self, *options, status=0, watch=lambda output: None):
        """Run ``fl fleet apply`` and every approval command that it prints. Return its output.

        ``watch`` is called repeatedly with the output so far. The rollout never outlives this call, because it holds
        the fleet's lock.
        """
        process = self.start_fl("apply.log", "fleet", "apply", "fleet.yaml", *options)
        log, approved = self.folder / "apply.log", set()

        def has_ended():
            watch(output := log.read_text())
            for command in set(APPROVAL.findall(output)) - approved:
                self.run(command)
                approved.add(command)
            return process.poll() is not None

        try:
            self.kube.wait(has_ended, "the end of the rollout", 1000, self.namespaces)
        finally:
            process.terminate()
            process.wait(30)
        assert process.returncode == status, f"{log.read_text()}\n{self.describe()}"
        return log.read_text()

    def state_file(self, site, name):
        """Return the path of a file in a site's state directory, on its persistent volume."""
        return self._volumes / site / "state/site" / name

    def ready_pod(self, site):
        """Wait until a site's own pod is ready, and return its name."""
        namespace, selector = f"fl-hospital-{site}", "app.kubernetes.io/component=site"
        pod = self.kube.wait(lambda: self.kube.ready_pod(namespace, selector), f"{site} is ready", 240, [namespace])
        return pod["metadata"]["name"]

    def as_owner(self, site, *words):
        """Run ``fl site …`` in a site's pod, as its owner does with kubectl exec, and return the output."""
        command = ["fl", "site", *words, "--home", "/var/lib/fedfleet/site"]
        return self.kube.run(f"fl-hospital-{site}", self.ready_pod(site), *command, container="site")

    def describe(self):
        """Return diagnostics for a failure message."""
        return f"{(self.folder / 'centre.log').read_text()[-2000:]}\n{self.kube.describe(*self.namespaces)}"

    def write_fleet_file(self, lyon_proxy=None, release_s=300, **values):
        """Write the documented fleet file with this machine's addresses, and with more chart values for every site."""
        fleet = yaml.safe_load(self._files["fleet.yaml"])
        fleet.pop("centre", None)
        fleet["gateway"] = {"addresses": [self.address], "proxy": self.shared_proxy.url}
        fleet["defaults"] |= {"distro": "existing", "kubernetes": {"kubeconfig": AT_HOST}, "release_s": release_s}
        fleet["defaults"]["needs"] = {"disk_free_mib": 1024}
        fleet["rollout"]["soak_s"] = 1
        resources = {"requests": {"cpu": "50m", "memory": "256Mi"}, "limits": {"memory": "1500Mi"}}
        for site, host in zip(fleet["sites"], self.hosts, strict=True):
            name = site["id"]
            for key in ("distro", "gpu", "ssh", "window"):
                site.pop(key, None)
            site |= {"host": host.address, "namespace": f"fl-hospital-{name}"}
            site["data"] = [
                {**entry, "path": str(self._volumes / name / "data")} for entry in fleet["defaults"]["data"]
            ]
            site["values"] = {
                "site": {"threads": 1},
                "policy": {"initial": "safe"},  # as in a preset; the fleet's ConfigMap takes precedence
                "resources": resources,
                "storage": {"storageClassName": STORAGE_CLASS},
                "tasks": {
                    "namespace": {"name": f"fl-hospital-tasks-{name}"},
                    "resources": resources,
                    "idleSeconds": 900,
                },
            } | values
            if name == "lyon":
                site["proxy"] = {"url": (lyon_proxy or self.lyon_proxy).url, "credentials_file": "lyon.proxy"}
        (self.folder / "fleet.yaml").write_text(yaml.safe_dump(fleet))

    def proxy(self, **options):
        """Return a Squid that hosts and pods can reach, and that allows only the centre."""
        return Squid({CENTRE: self.balancer.host}, host=OUTER, **options)

    def _start_centre(self, stack):
        listen = f"127.0.0.1:{ports.free_port()}"
        self.balancer = stack.enter_context(HAProxy({CENTRE: listen}))
        self.address = f"{CENTRE}:{self.balancer.port}"
        self.shared_proxy = stack.enter_context(self.proxy())
        self.lyon_proxy = stack.enter_context(self.proxy(login=LOGIN))
        (self.folder / "centre.log").touch()
        init = documented("fl server init").strip().replace(f"{CENTRE}:8443", self.address)
        self.run(f"{init} --listen {listen}")
        with self._settings.open("a") as file:  # parallel tests may use the default port
            file.write(f'\n[control]\nlisten = "127.0.0.1:{ports.free_port()}"\n')
        self._set_certificate_days(self._certificate_s / 86_400)  # the gateway's own certificate keeps its week
        self._centre = self.start("exec fl server up", "centre.log")
        stack.callback(self._centre.wait, 60)
        stack.callback(self._centre.terminate)

    def _set_certificate_days(self, days):
        file = self._settings
        write_atomic(file, re.sub(r"(?m)^certificate_days = .*", f"certificate_days = {days}", file.read_text()))

    def lengthen_certificates(self):
        """Issue certificates for a week from now on. The gateway reads the setting when its supervisor restarts it."""
        if self._certificate_s:
            self._certificate_s = None
            self._set_certificate_days(7.0)
            (gateway,) = (it for it in psutil.Process(self._centre.pid).children() if "gateway" in it.cmdline())
            gateway.kill()

    def _prepare_hosts(self, stack):
        for namespace in self.namespaces:
            self.kube.wait_gone("Namespace", namespace)
        net = stack.enter_context(cluster_hosts(self.folder, len(SITES), INNER, OUTER))
        self.hosts = net.hosts
        (self.folder / ".ssh").mkdir(mode=0o700)
        shutil.copy(net.key, self.folder / ".ssh/fleet")
        shutil.copy(net.key.with_suffix(".pub"), self.folder / ".ssh/fleet.pub")
        (self.folder / "known_hosts").write_text("".join(host.known_hosts_line for host in self.hosts))
        (self.folder / "lyon.proxy").touch(mode=0o600)
        (self.folder / "lyon.proxy").write_text(f"{LOGIN}\n")
        # The cluster has no provisioner, so each claim is bound to a volume that already exists.
        self.kube.apply(
            f"{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: {STORAGE_CLASS}}}, "
            "provisioner: example.org/absent, volumeBindingMode: WaitForFirstConsumer}"
        )
        shutil.rmtree(self._volumes, ignore_errors=True)
        for name, host in zip(SITES, self.hosts, strict=True):
            data, state = self._volumes / name / "data", self._volumes / name / "state"
            host.inside(documented("install -d -m 755").replace("/srv/fl/data", str(data)))
            shutil.copytree(host.file(str(data)), data)
            for dataset in yaml.safe_load(example_files()["fleet.yaml"])["defaults"]["datasets"][1:]:
                shutil.copytree(data / "sepsis", data / dataset["sub_path"])
            state.mkdir()
            os.chown(state, USER, USER)
            self.kube.wait_gone("PersistentVolume", f"hospital-{name}")
            self.kube.apply(f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: hospital-{name}}}
spec:
  capacity: {{storage: 100Gi}}
  accessModes: [ReadWriteOnce]
  storageClassName: {STORAGE_CLASS}
  claimRef: {{namespace: fl-hospital-{name}, name: fl-site-home}}
  hostPath: {{path: {state}}}
""")

    def use(self, files):
        """Write the tutorial's or the example's files, and build their bundle."""
        self._files = files
        for name in ("files", "bundle"):
            shutil.rmtree(self.folder / name, ignore_errors=True)
        for name, text in self._files.items():
            (self.folder / name).write_text(text)
        self.run(documented("helm package"))
        real = {"site.tar": TESTED / "site.tar", "site-torch.tar": TESTED / "site-torch.tar", "helm": program()}
        for name in re.findall(r"files/([\w.+-]+)", self._files["bundle.yaml"]):
            path = self.folder / "files" / name
            if name in real:
                path.symlink_to(real[name])
            elif name.endswith(".tar"):
                image_archive(path, layers=[name.encode()])
            elif not name.startswith("fl-site-"):
                path.write_text(f"placeholder for {name}\n")
        self.run(documented("fl fleet bundle build"))
        self.write_fleet_file()

    def _remove(self):
        for namespace in self.namespaces:
            self.kube.delete("Namespace", namespace)
        for volume in self.kube.list("PersistentVolume"):
            if volume["spec"].get("claimRef", {}).get("namespace") in self.namespaces:
                self.kube.delete("PersistentVolume", volume["metadata"]["name"])
        self.kube.delete("StorageClass", STORAGE_CLASS, version="storage.k8s.io/v1")
