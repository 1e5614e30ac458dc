"""However a site is installed, it runs uploaded code only after its owner's approval.

An installation states only the site's id, the centre, the images and the data. The cluster is the test's own, because
the defaults need a default StorageClass, enforced NetworkPolicies, a free CPU and the default namespaces.
"""

import contextlib
import dataclasses
import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
import tomli_w
import yaml

from fl import __version__
from fl.journal.event_log import load_state
from helm.tools import program
from server.local import shards
from tests.e2e.test_container_site import STATE, Centre, Owner
from tests.support import engines
from tests.support.cluster import built, closed_network, k3s_addons, network_policies
from tests.support.cluster.kube import ROOT, Kube
from tests.support.cluster.sites import helm
from tests.support.cluster.ssh_hosts import AT_HOST, build_bundle, cluster_hosts
from tests.support.recovery import online_nodes
from tests.support.up import FL

pytestmark = [pytest.mark.cluster, pytest.mark.extended("host"), pytest.mark.timeout(1800)]

NAMESPACES = ("fl-system", "fl-tasks")
IMPORTED = "THE UPLOADED MODULE IS RUNNING"
TASK = f"""
from fl.tasks.builtin.digits import Digits

print({IMPORTED.lower()!r}.upper(), flush=True)  # so that a quotation of the source does not match

class Uploaded(Digits): ...
"""


@dataclasses.dataclass(frozen=True)
class Site:
    id: str
    home: str
    shell: Callable[[str], str]
    """Runs the owner's command where the site runs, and returns its output."""

    def studies(self):
        return json.loads(self.shell("fl site study list --json"))

    def has_imported_the_upload(self):
        return IMPORTED in self.shell(f"cat {self.home}/runner.log")


def run(*argv, **options):
    done = subprocess.run(list(map(str, argv)), capture_output=True, text=True, timeout=900, **options)
    assert done.returncode == 0, f"{argv}\n{done.stdout}{done.stderr}"
    return done.stdout


def environment(**variables):
    return os.environ | {"PATH": f"{Path(FL).parent}{os.pathsep}{os.environ['PATH']}"} | variables


def image_values(name):
    repository, digest = built.image(name).split("@")
    return {"image": {"repository": repository, "digest": digest}}


@pytest.fixture(scope="module")
def network():
    with engines.network_namespace():
        yield


@pytest.fixture(scope="module")
def kube(network):
    with closed_network.cluster(7, "site", "site-torch") as kube, network_policies.enforced(Kube(kube.index)):
        k3s_addons.provide_default_class(kube, volumes=2)
        yield kube


@pytest.fixture(scope="module")
def centre(network, tmp_path_factory):
    centre = Centre(tmp_path_factory.mktemp("centre"), sites=0)
    yield centre
    centre.end()


@pytest.fixture
def data(tmp_path):
    directory = tmp_path / "data"
    directory.mkdir()
    shards.write(shards.ShardsConfig(task="digits"), [directory])
    for file in directory.iterdir():
        file.chmod(0o644)
    return directory


@pytest.fixture
def kubectl(kube):
    """Runs kubectl in the site's namespace. The site is uninstalled afterwards."""
    for namespace in NAMESPACES:
        kube.wait_gone("Namespace", namespace)
    argv = (program("kubectl"), "--kubeconfig", kube.kubeconfig, "-n", "fl-system")
    yield lambda *words, **options: run(*argv, *words, **options)
    print(kube.describe(*NAMESPACES))  # pytest shows it after a failure
    helm("uninstall", "fl-site", "-n", "fl-system", "--ignore-not-found", kubeconfig=kube.kubeconfig)
    for namespace in NAMESPACES:
        kube.delete("Namespace", namespace)


def site_in_pod(site_id, kubectl):
    kubectl("wait", "deployment/fl-site", "--for=condition=Available", "--timeout=400s")

    def shell(line):
        return kubectl("exec", "deployment/fl-site", "--", *shlex.split(line))

    return Site(site_id, f"{STATE}/site", shell)


@pytest.fixture
def chart(centre, kube, kubectl, data):
    on_node = shutil.copytree(data, kube.state / "volumes/digits")
    values = {
        "site": {"id": "chart"},
        "gateway": {"addresses": centre.home.config().addresses},
        **image_values("site"),
        "tasks": image_values("site-torch"),
        "data": [{"name": "digits", "hostPath": str(on_node)}],
    }
    file = data.with_name("values.json")
    file.write_text(json.dumps(values))
    kubectl("create", "namespace", "fl-system")
    token = centre.invite("chart").encode()
    kubectl("create", "secret", "generic", "fl-site-join", "--from-file=token=/dev/stdin", input=token)
    helm("install", "fl-site", ROOT / "helm/fl-site", "-n", "fl-system", "-f", file, kubeconfig=kube.kubeconfig)
    return site_in_pod("chart", kubectl)


@pytest.fixture
def fleet(centre, kube, kubectl, data, tmp_path_factory):
    folder = tmp_path_factory.mktemp("f")
    with cluster_hosts(folder, 1, kube.node_address, engines.HOST, state=kube.state) as net:
        (host,) = net.hosts
        shutil.copytree(data, host.file("/srv/digits"))
        (folder / "known_hosts").write_text(host.known_hosts_line)
        build_bundle(folder, __version__)
        site = {
            "id": "fleet",
            "host": host.address,
            "ssh": {"user": "fleet", "key_file": str(net.key)},
            "distro": "existing",
            "kubernetes": {"kubeconfig": AT_HOST},
            "data": [{"name": "digits", "path": "/srv/digits"}],
            "values": {"tasks": image_values("site-torch")},
        }
        document = {
            "fleet": {"name": "defaults"},
            "gateway": {"addresses": list(centre.home.config().addresses)},
            "centre": {"home": str(centre.home.path)},
            "release": {"version": __version__, "bundle": "bundle"},
            "rollout": {"soak_s": 0},  # which only shortens the operator's wait
            "sites": [site],
        }
        (folder / "fleet.yaml").write_text(yaml.safe_dump(document))
        run(FL, "fleet", "apply", "fleet.yaml", "--home", folder / "home", cwd=folder, env=environment())
        yield site_in_pod("fleet", kubectl)


@pytest.fixture
def join(centre, data):
    home = data.with_name("home")
    env = environment(FEDFLEET_SITE_HOME=str(home))
    run(FL, "site", "join", "-", input=centre.invite("join").encode(), env=env)
    run(FL, "site", "dataset", "add", "default", data, env=env)
    centre.sites.start("join", [FL, "site", "run"], env=env, log=data.with_name("site.log"))
    yield Site("join", str(home), lambda line: run(*shlex.split(line), env=env))
    centre.sites.stop("join", timeout_s=120)


@pytest.fixture
def container(centre, kube, data, tmp_path):
    """Docker starts after the cluster, which requires a network namespace without other routes."""
    (tmp_path / "images.yaml").write_text("tasks: {image: {repository: localhost/fl-site-torch, tag: tested}}")
    invite = ("server", "site", "invite", "container", "--cluster", "docker", "--values", "images.yaml")
    run(FL, *invite, "--home", centre.home.path, cwd=tmp_path)
    with engines.engine_in_this_network("docker") as engine, contextlib.ExitStack() as stack:
        engine.load_image(built.TESTED / "site-torch.tar", "localhost/fl-site-torch:tested")
        owner = Owner(tmp_path / "invitation-container", engine)
        stack.callback(owner.type, f"{owner.compose} logs --tail=20")
        owner.edit("compose.yaml", "/srv/fedfleet-data", str(data))
        add_dataset, *_ = owner.step(4)
        for line in (*owner.step(2), *owner.step(3), add_dataset):
            owner.run(line)
        yield Site("container", STATE, owner.exec)


def submit_upload(centre, site, folder):
    """Start a run of custom code at one site, and return its journal."""
    config = {
        "run": {"name": site.id, "rounds": 1},
        "task": {"name": "uploaded:Uploaded", "network": "linear"},
        "round": {"sites": [site.id], "min_online": 1, "quorum": 1},
        "secagg": False,
    }
    folder.mkdir()
    (folder / "uploaded.py").write_text(TASK)
    (folder / "run.toml").write_text(tomli_w.dumps(config))
    output = run(FL, "run", "start", folder / "run.toml", "--detach", "--json", "--home", centre.home.path)
    return Path(json.loads(output)["journal"])


def is_waiting_for_approval(centre, site, journal):
    assert not load_state(journal).ended, load_state(journal).ended
    with centre.client() as client:
        (row,) = (row for row in client.runs() if row.name == journal.name)
    return row.words.endswith(f"waiting for approval by {site.id}; the run is not masked")


@pytest.mark.parametrize("installation", ["chart", "join", "container", "fleet"])
def test_a_site_with_default_settings_runs_uploaded_code_only_after_approval(installation, centre, request, tmp_path):
    site = request.getfixturevalue(installation)
    centre.wait(lambda: site.id in online_nodes(centre.home), "the site's connection")
    journal = submit_upload(centre, site, tmp_path / "project")

    centre.wait(lambda: is_waiting_for_approval(centre, site, journal), "the wait for approval")
    (study,) = site.studies()
    assert study["state"] == "pending"
    assert "class Uploaded" in site.shell(f"fl site study show {study['id']}")
    assert is_waiting_for_approval(centre, site, journal)
    assert not site.has_imported_the_upload()

    site.shell(f"fl site study approve {study['id']} --until 2099-12-31 --accept-risk")
    centre.wait(lambda: load_state(journal).ended, "the run")
    state = load_state(journal)
    assert state.status == "completed", state.ended
    assert state.round(1).closed.survivors == (site.id,)
    centre.wait(site.has_imported_the_upload, "the code's output", timeout_s=60)
