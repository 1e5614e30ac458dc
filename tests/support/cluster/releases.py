"""A centre and sites that are installed and operated as the guides describe: K3s presets, Helm, kubectl and ``fl``.

Unlike ``centre.py`` and ``sites.py``, this sets only the values that have no usable default.
"""

import json
import os
import re
import subprocess

import yaml

from fl.system.processes import supervision
from helm import tools
from tests.support.cluster import k3s_addons
from tests.support.cluster.built import image
from tests.support.cluster.chart_values import merged
from tests.support.cluster.kube import ROOT
from tests.support.cluster.sites import helm

GATEWAY_PORT = 8443
CONTROL_PORT = 8444
SITE_HOME = "/var/lib/fedfleet/site"
TIMEOUT_S = 1200


def image_values(name):
    """Return the values that name an image under test."""
    repository, digest = image(name).split("@")
    return {"repository": repository, "digest": digest}


def _run(argv, *, check=True, timeout_s=TIMEOUT_S, **options):
    done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout_s, check=False, **options)
    assert not check or done.returncode == 0, f"{argv}\n{done.stdout}{done.stderr}"
    return done


class Laptop:
    """A directory outside the clusters, in which a person runs ``fl``."""

    def __init__(self, directory, **environment):
        directory.mkdir()
        self.directory = directory
        self._environment = {**os.environ, "NO_COLOR": "1", **environment}

    def fl(self, *words, **options):
        """Return the output of a command."""
        return _run([supervision.program("fl"), *words], cwd=self.directory, env=self._environment, **options).stdout


class Release:
    """A Helm release with one Deployment, both of which are named after the chart."""

    chart: str
    container: str

    def __init__(self, kube, directory, namespace="fl-system"):
        self.kube = kube
        self.directory = directory
        self.namespace = namespace

    def helm(self, *words, **options):
        return helm(*words, "-n", self.namespace, kubeconfig=self.kube.kubeconfig, timeout_s=TIMEOUT_S, **options)

    def kubectl(self, *words, **options):
        cluster = ["--kubeconfig", self.kube.kubeconfig, "--cache-dir", self.kube.state / "kubectl"]
        return _run([tools.program("kubectl"), *cluster, "-n", self.namespace, *words], **options)

    def execute(self, *command, stdin="", **options):
        """Run a command in the release's pod, and return the completed process."""
        target = [f"deployment/{self.chart}", "-c", self.container]
        return self.kubectl("exec", "-i", *target, "--", *command, input=stdin, **options)

    def wait_ready(self):
        """Return the pod, once it is ready."""
        selector = f"app.kubernetes.io/component={self.container}"
        what = f"{self.chart} is ready in cluster {self.kube.index}"
        return self.kube.wait(lambda: self.kube.ready_pod(self.namespace, selector), what, TIMEOUT_S, [self.namespace])

    def restart(self):
        self.kubectl("rollout", "restart", f"deployment/{self.chart}")

    def describe(self):
        return self.kube.describe(self.namespace)

    def _install(self, values):
        k3s_addons.provide_volume(self.kube)
        file = self.directory / "values.yaml"
        file.write_text(yaml.safe_dump(values))
        chart = ROOT / "helm" / self.chart
        preset = chart / "presets/values-k3s.yaml"
        self.helm("upgrade", "--install", self.chart, chart, "--create-namespace", "-f", preset, "-f", file)


class CentreRelease(Release):
    """The centre, whose roster signing key is outside the cluster."""

    chart = "fl-server"
    container = "server"

    def __init__(self, kube, directory):
        super().__init__(kube, directory)
        self.gateway = f"{kube.node_address}:{GATEWAY_PORT}"
        self._signer = Laptop(directory / "signer")

    def install(self):
        public_key = self._signer.fl("server", "roster", "init").split()[-1]
        authority = {"publicKey": public_key}
        k3s_addons.provide_volume(self.kube)  # for the backups
        self._install({"addresses": [self.gateway], "rosterAuthority": authority, "image": image_values("server")})
        k3s_addons.provide_load_balancer(self.kube, self.namespace, "fl-server-gateway")
        self.wait_ready()

    def wait_ready(self):
        """Also wait for the control plane, which readiness does not cover."""
        pod = super().wait_ready()
        connect = ["bash", "-c", f": </dev/tcp/{self.control_address()}/{CONTROL_PORT}"]
        self.kube.wait(lambda: _run(connect, check=False).returncode == 0, "the control plane", 300, [self.namespace])
        return pod

    def control_address(self):
        return self.kube.get("Service", "fl-server", self.namespace)["spec"]["clusterIP"]

    def fl(self, *words):
        """Return the output of an operator's command in the pod."""
        return self.execute("fl", *words).stdout

    def approve(self, site):
        """Approve a site with the fingerprint that its owner reads in its log."""
        fingerprint = site.fingerprint()
        self.kube.wait(lambda: fingerprint in self.fl("server", "site", "approve"), f"the request of {site.id}", 300)
        self.fl("server", "site", "approve", site.id, "--fingerprint", fingerprint)


class SiteRelease(Release):
    """A site, as its owner sees it."""

    chart = "fl-site"
    container = "site"
    task_namespace = "fl-tasks"

    def __init__(self, site_id, kube, directory, namespace="fl-system"):
        super().__init__(kube, directory, namespace)
        self.id = site_id

    def install(self, centre, values):
        """Install the chart with a join token. The pod then waits for the centre's approval."""
        token = centre.fl("server", "site", "invite", self.id).split()[-1]
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("create", "secret", "generic", "fl-site-join", "--from-file=token=/dev/stdin", input=token)
        required = {"site": {"id": self.id}, "gateway": {"addresses": [centre.gateway]}, "image": image_values("site")}
        self._install(merged(required, values))

    def fingerprint(self):
        def search_log():
            log = self.kubectl("logs", "deployment/fl-site", "-c", "enrol", check=False).stdout
            return re.search(r"this site's keys: ([0-9a-f-]+)", log)

        return self.kube.wait(search_log, f"the fingerprint of {self.id}", TIMEOUT_S, [self.namespace])[1]

    def fl_site(self, *words):
        """Return the output of an owner's command in the pod."""
        return self.execute("fl", "site", *words).stdout

    def pending_study(self):
        """Wait until one study needs the owner's decision, and return it."""

        def list_pending():
            studies = json.loads(self.fl_site("study", "list", "--json"))
            return [study for study in studies if study["state"] == "pending"]

        (study,) = self.kube.wait(list_pending, f"a pending study at {self.id}", 600, [self.namespace])
        return study

    def conformance(self, *, exit_status=0):
        """Run the conformance test, and return its checks by name."""
        done = self.execute("fl", "site", "conformance", "--json", check=False)
        print(done.stdout, done.stderr)
        assert done.returncode == exit_status
        return {check["name"]: check for check in json.loads(done.stdout)["checks"]}

    def helm_test_log(self):
        """Return the results of the conformance test that ``helm test`` ran last."""
        return self.kubectl("logs", "fl-site-test-task").stdout

    def describe(self):
        runner_log = self.execute("tail", "-n", "60", f"{SITE_HOME}/runner.log", check=False).stdout
        return f"{self.kube.describe(self.namespace, self.task_namespace)}\n{runner_log}"
