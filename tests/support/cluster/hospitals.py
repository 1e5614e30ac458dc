"""An operator who follows the fleet tutorial and example, with three hospitals whose only way out is a proxy.

The centre runs on this machine, on loopback, behind HAProxy, which routes by SNI. Only Squid can resolve its name or
reach it. ``docs/design/test-methods.md`` lists what is substituted in the tutorial. The later tests also change the
fleet file to fit the test cluster; see ``Hospitals.write_fleet_file``.
"""

import contextlib
import dataclasses
import os
import re
import shlex
import shutil
import subprocess
import sys

import psutil
import yaml

from fl import __version__
from fl.system.files import write_atomic
from fl.system.network import ports
from fl.system.processes import supervision
from helm.tools import program
from tests.support.cluster.built import TESTED
from tests.support.cluster.centre import USER
from tests.support.cluster.kube import CACHE, OUTER, ROOT
from tests.support.cluster.ssh_hosts import AT_HOST, cluster_hosts
from tests.support.fleet import hosts
from tests.support.fleet.mirror import Mirror
from tests.support.proxies import HAProxy, Squid
from tests.support.suite import forks
from tests.support.waiting import wait_until
from tests.support.walkthrough import Walkthrough, substitute

TUTORIAL = "docs/tutorials/roll-out-a-fleet.md"
SITES = ("berlin", "lyon", "porto")
CENTRE = "fl.example.org"
LOGIN = "lyon:p#ss/w?rd%41"
STORAGE_CLASS = "hospitals"
CLUSTER_VALUES = {
    # A default StorageClass would also take the claims of the tests that share the cluster.
    "storage": {"storageClassName": STORAGE_CLASS},
    "networkPolicy": {"required": False},  # the cluster's bridge enforces nothing
}
VOLUMES = "volumes/hospitals"
NAMESPACES = [f"fl-{site}{suffix}" for site in SITES for suffix in ("", "-tasks")]
APPROVAL = re.compile(r"(\w+) is waiting for approval: keys (\S+), confirmed by the site: (.*)\n")
FLEET = """
import sys
sys.path[0] = {root!r}
from tests.support.suite import forks
forks.install(forks.Servers(**{servers!r}))
from fl.cli import main
sys.exit(main())
"""
"""``fl`` for a rollout, whose many queries to the centre then start from a fork server."""


def example_files():
    """Return the files of the example, by name."""
    return {path.name: path.read_text() for path in (ROOT / "examples/fleet").glob("*.*ml")}


@contextlib.contextmanager
def empty_hosts(kube, home):
    """Yield a host for each site, on which the default SSH key in ``home`` logs in as ``fleet``."""
    _remove_sites(kube)  # after an interrupted run in a cluster that was kept
    try:
        _provide_volumes(kube)
        with cluster_hosts(home, len(SITES), kube.node_address, kube.outer_address, state=kube.state) as net:
            (home / ".ssh").mkdir(mode=0o700)
            shutil.copy(net.key, home / ".ssh/id_ed25519")
            yield net.hosts
    finally:
        _remove_sites(kube)


def _provide_volumes(kube):
    """Create the volume for each site's claim, because the cluster has no provisioner."""
    for namespace in NAMESPACES:
        kube.wait_gone("Namespace", namespace)
    kube.apply(
        f"{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: {STORAGE_CLASS}}}, "
        "provisioner: example.org/absent, volumeBindingMode: WaitForFirstConsumer}"
    )
    shutil.rmtree(kube.state / VOLUMES, ignore_errors=True)
    for name in SITES:
        state = kube.state / VOLUMES / name
        state.mkdir(parents=True)
        os.chown(state, USER, USER)
        kube.wait_gone("PersistentVolume", f"hospital-{name}")
        kube.apply(f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: hospital-{name}}}
spec:
  capacity: {{storage: 100Gi}}
  accessModes: [ReadWriteOnce]
  storageClassName: {STORAGE_CLASS}
  claimRef: {{namespace: fl-{name}, name: fl-site-home}}
  hostPath: {{path: {state}}}
""")


def _remove_sites(kube):
    for namespace in NAMESPACES:
        kube.delete("Namespace", namespace)
    for volume in kube.list("PersistentVolume"):
        if volume["spec"].get("claimRef", {}).get("namespace") in NAMESPACES:
            kube.delete("PersistentVolume", volume["metadata"]["name"])
    kube.delete("StorageClass", STORAGE_CLASS, version="storage.k8s.io/v1")


class Hospitals:
    """The centre, the proxies, three hosts and the operator's directory, at the tutorial's step before the rollout.

    Lyon has its own proxy, which requires a login; Berlin and Porto share one that does not.

    Args:
        kube: The cluster.
        folder: The operator's working and home directory.
        certificate_s: Lifetime of the sites' certificates, until ``lengthen_certificates``.
    """

    sites = SITES
    namespaces = NAMESPACES

    def __init__(self, kube, folder, certificate_s):
        self.kube, self.folder, self._certificate_s = kube, folder, certificate_s
        self._settings = folder / ".fedfleet/server/server.toml"
        path = os.pathsep.join([str(ROOT / ".venv/bin"), str(program().parent), os.environ["PATH"]])
        self._env = {**os.environ, "HOME": str(folder), "PATH": path, "NO_COLOR": "1", "COLUMNS": "200"}
        self._env |= {"FEDFLEET_BASE_IMAGE": "own", "FEDFLEET_CACHE": str(CACHE)}
        self.page = Walkthrough(TUTORIAL, folder, env=self._env)

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self.hosts = stack.enter_context(empty_hosts(self.kube, self.folder))
            self._env["FEDFLEET_MIRROR"] = stack.enter_context(Mirror(helm=program())).url
            self.page.take("python3 -m venv")  # tests/docs/test_sessions_fleet.py runs it
            self._start_centre(stack)
            self._init_fleet()
            self.page.run("fl fleet bundle build")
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
            return self._start([supervision.program("fl"), *words], log)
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

    def apply(self, *options, status=0, watch=lambda output: None, command="fl fleet apply fleet.yaml"):
        """Run ``fl fleet apply`` and every approval command that it prints. Return its output.

        ``watch`` is called repeatedly with the output so far. The rollout never outlives this call, because it holds
        the fleet's lock.
        """
        process = self.start(" ".join([command, *options]), "apply.log")
        log, approved = self.folder / "apply.log", set()

        def has_ended():
            watch(output := log.read_text())
            for request in set(APPROVAL.findall(output)) - approved:
                self.run(request[-1])
                approved.add(request)
            return process.poll() is not None

        try:
            self.kube.wait(has_ended, "the end of the rollout", 1400, self.namespaces)
        finally:
            process.terminate()
            process.wait(30)
        assert process.returncode == status, f"{log.read_text()}\n{self.describe()}"
        return log.read_text()

    def on_host(self, site, script):
        """Run a script as root on a site's host, with the site's namespace. Return the completed process."""
        host = self.hosts[SITES.index(site)]
        known_hosts = self.folder / "owners_known_hosts"
        known_hosts.write_text(host.known_hosts_line)
        ssh = ("ssh", "-F", os.devnull, "-i", host.net.key, f"-oUserKnownHostsFile={known_hosts}")
        script = substitute(script, {"fl-system": f"fl-{site}"})
        return hosts.run(*ssh, f"fleet@{host.address}", f"sudo sh -ec {shlex.quote(script)}", check=False, timeout=300)

    def approve_study(self, show, approve, check=lambda: None):
        """Have each owner wait for a study, review it and approve it. Return the review of each site."""
        reviews = {}

        def have_all_approved():
            for site in [site for site in SITES if site not in reviews]:
                shown = self.on_host(site, show)
                check()
                if match := re.search(r"to approve: .*study approve (\S+)", shown.stderr):
                    reviews[site] = shown.stdout
                    approved = self.on_host(site, substitute(approve, {"STUDY": match[1]}))
                    assert approved.returncode == 0, approved.stderr
            return len(reviews) == len(SITES)

        self.kube.wait(have_all_approved, "the owners' approvals", 500, self.namespaces)
        return reviews

    def run_study(self, start, show, approve, watch=lambda: None):
        """Start a run that each owner reviews and approves. Return its output, and the review of each site."""
        process = self.start(f"exec {start}", "study.log")
        log = self.folder / "study.log"

        def check_waiting():
            assert process.poll() is None
            assert "round 1: 3 sites" not in log.read_text()

        def has_ended():
            watch()
            return process.poll() is not None

        try:
            reviews = self.approve_study(show, approve, check_waiting)
            self.kube.wait(has_ended, "the end of the run", 900, self.namespaces)
        finally:
            process.kill()
            print(log.read_text())
        assert process.returncode == 0, self.describe()
        return log.read_text(), reviews

    def state_file(self, site, name):
        """Return the path of a file in a site's state directory, on its persistent volume."""
        return self.kube.state / VOLUMES / site / "site" / name

    def ready_pod(self, site):
        """Wait until a site's own pod is ready, and return its name."""
        namespace, selector = f"fl-{site}", "app.kubernetes.io/component=site"
        pod = self.kube.wait(lambda: self.kube.ready_pod(namespace, selector), f"{site} is ready", 240, [namespace])
        return pod["metadata"]["name"]

    def as_owner(self, site, *words):
        """Run ``fl site …`` in a site's pod, as its owner does with kubectl exec, and return the output."""
        command = ["fl", "site", *words, "--home", "/var/lib/fedfleet/site"]
        return self.kube.run(f"fl-{site}", self.ready_pod(site), *command, container="site")

    def describe(self):
        """Return diagnostics for a failure message."""
        return f"{(self.folder / 'centre.log').read_text()[-2000:]}\n{self.kube.describe(*self.namespaces)}"

    def write_fleet_file(self, lyon_proxy=None, release_s=300, file="fleet.yaml", **values):
        """Write the fleet file for two cores, without GPUs or windows, and with more chart values for every site."""
        fleet = yaml.safe_load(self._fleet_text)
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
            site |= {"host": host.address, "namespace": f"fl-{name}"}
            site["values"] = {
                "site": {"threads": 1},
                "resources": resources,
                **CLUSTER_VALUES,
                "tasks": {
                    "namespace": {"name": f"fl-{name}-tasks"},
                    "resources": resources,
                    "idleSeconds": 900,
                },
            } | values
            if name == "lyon":
                site["proxy"] = {"url": (lyon_proxy or self.lyon_proxy).url, "credentials_file": "lyon.proxy"}
        (self.folder / file).write_text(yaml.safe_dump(fleet))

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
        self.page.substitutions[f"{CENTRE}:8443"] = f"{self.address} --listen {listen}"
        self.page.run("fl server init")
        with self._settings.open("a") as file:  # parallel tests may use the default port
            file.write(f'\n[control]\nlisten = "127.0.0.1:{ports.free_port()}"\n')
        self._set_certificate_days(self._certificate_s / 86_400)  # the gateway's own certificate keeps its week
        self._centre = self.start(f"exec {self.page.take('fl server up')}", "centre.log")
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

    def _init_fleet(self):
        prepare = self.page.take("install -d")
        fingerprints = {}
        for number, (site, host) in enumerate(zip(SITES, self.hosts, strict=True), 1):
            self.page.substitutions[f"ubuntu@192.0.2.{number}0"] = f"fleet@{host.address}"
            fingerprints[site] = self.on_host(site, prepare).stdout.split()[1]
        output = self.page.run("fl init fleet", typed="y\n")
        assert dict(re.findall(r"(\w+) \(\S+\) +(SHA256:\S+)", output)) == fingerprints
        assert self.page.remaining[0].text in output

        (self.folder / "lyon.proxy").touch(mode=0o600)
        (self.folder / "lyon.proxy").write_text(f"{LOGIN}\n")
        file = self.folder / "fleet.yaml"
        fleet = yaml.safe_load(file.read_text())
        fleet["gateway"]["proxy"] = self.shared_proxy.url
        fleet["sites"][1]["proxy"] = {"url": self.lyon_proxy.url, "credentials_file": "lyon.proxy"}
        fleet["defaults"]["values"] = CLUSTER_VALUES
        self._fleet_text = yaml.safe_dump(fleet)
        file.write_text(self._fleet_text)

    def use_example(self, files):
        """Write the example's files and datasets, and build a bundle with other images than the tutorial's."""
        bundle = yaml.safe_load((self.folder / "bundle.yaml").read_text())
        for name, text in files.items():
            (self.folder / name).write_text(text)
        shutil.copy(self.folder / ".ssh/id_ed25519", self.folder / ".ssh/fleet")
        example = yaml.safe_load(files["fleet.yaml"])
        defaults = example["defaults"]
        records = self.hosts[0].file(defaults["data"][0]["path"])
        for dataset in defaults["datasets"]:
            shutil.copytree(self.hosts[0].file("/srv/sepsis"), records / dataset["sub_path"])
        # The tutorial's dataset keeps its path, because a new one would suspend the approval of a running study.
        (volume,) = yaml.safe_load(self._fleet_text)["defaults"]["data"]
        defaults["data"].append(volume)
        defaults["datasets"][0]["volume"] = volume["name"]
        del defaults["datasets"][0]["sub_path"]
        self._fleet_text = yaml.safe_dump(example)
        images = [
            {
                "reference": f"registry.example.org/fl-{name}:{__version__}",
                "archive": f"{TESTED / name}.tar",
                "value": value,
            }
            for name, value in (("site", "image"), ("site-torch", "tasks.image"))
        ]
        (self.folder / "bundle.yaml").write_text(yaml.safe_dump(bundle | {"images": images}))
        self.run("fl fleet bundle build bundle.yaml --key keys/bundle")
        self.write_fleet_file()
