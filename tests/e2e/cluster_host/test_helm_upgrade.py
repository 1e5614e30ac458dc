"""A centre and three sites of the previous release follow docs/how-to/upgrade.md with Helm, during a secure run."""

import json
import os
import subprocess

import numpy as np
import pytest
import tomli_w
import yaml

from fl import __version__
from fl.journal.event_log import EVENTS, load_state
from fl.runfile import RunConfig
from helm import tools
from simulations import simulate
from tests.e2e.test_control_plane import model_of
from tests.support import engines, old_release
from tests.support.cluster import built, closed_network, k3s_addons
from tests.support.cluster.chart_values import merged
from tests.support.cluster.kube import ROOT
from tests.support.cluster.releases import CentreRelease, SiteRelease, image_values
from tests.support.up import FL

pytestmark = [pytest.mark.cluster, pytest.mark.extended("host"), pytest.mark.timeout(3000)]

IMAGES = ("server", "site", "site-torch")
SITES = ("site-1", "site-2", "site-3")
RUN = {
    "run": {"name": "upgraded", "rounds": 2_000, "seed": 11},
    "task": {"name": "digits", "network": "linear"},
    "training": {"learning_rate": 0.05},
    "round": {"min_online": 3, "quorum": 3},
    "evaluation": {"sites_every": 0},
    "secagg": {"weight_cap": 1000},
}
SMALL = {"requests": {"cpu": "50m", "memory": "256Mi"}}


@pytest.fixture
def kube():
    with engines.network_namespace(), closed_network.cluster(7, *IMAGES) as kube, k3s_addons.load_balancers(kube):
        k3s_addons.provide_default_class(kube, volumes=3 + len(SITES))
        yield kube


class Guide:
    """Installs the previous release, and runs the guide's commands in one directory for each release."""

    def __init__(self, kube, folder):
        self.kube, self.folder = kube, folder
        archive = subprocess.check_output(["git", "archive", old_release.COMMIT, "helm"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        self.old_images = {name: built.load_released(name, folder, kube.index) for name in IMAGES}
        (folder / "bin").mkdir()
        for name in ("helm", "kubectl"):
            (folder / "bin" / name).symlink_to(tools.program(name, tools.PACKAGE))
        (folder / "bin/fl").symlink_to(FL)

    def old_image(self, name):
        return dict(zip(("repository", "digest"), self.old_images[name].split("@"), strict=True))

    def install_old(self, release, values):
        release.directory.mkdir()
        chart, file = self.folder / "helm" / release.chart, release.directory / "values.yaml"
        file.write_text(yaml.safe_dump(merged(values, {"resources": SMALL})))
        release.helm("install", release.chart, chart, "-f", chart / "presets/values-k3s.yaml", "-f", file)

    def run(self, release, commands, **placeholders):
        for name, value in {"fl-system": release.namespace, **placeholders}.items():
            commands = commands.replace(name, str(value))
        path = f"{self.folder / 'bin'}:{os.environ['PATH']}"
        environment = os.environ | {"PATH": path, "KUBECONFIG": str(self.kube.kubeconfig), "HOME": str(self.folder)}
        argv = ["sh", "-ec", commands]
        done = subprocess.run(argv, cwd=release.directory, env=environment, capture_output=True, text=True, timeout=900)
        print(commands, done.stdout, done.stderr)
        assert done.returncode == 0, release.describe()
        return done.stdout

    def check_in_pod(self, release, role):
        """Return the output of the new release's check, from an ephemeral container."""
        commands = old_release.documented_step("check-pod").replace("fl site", f"fl {role}")
        return self.run(release, commands, POD=release.wait_ready()["metadata"]["name"], IMAGE=built.image(role))


def volume_of(release, claim):
    name = release.kube.get("PersistentVolumeClaim", claim, release.namespace)["spec"]["volumeName"]
    return release.kube.state / "volumes" / name


def test_a_federation_is_upgraded_with_helm_during_a_secure_run_and_goes_back(kube, tmp_path):
    guide = Guide(kube, tmp_path)
    (tmp_path / "operator").mkdir()
    centre = CentreRelease(kube, tmp_path / "operator")
    centre.directory = tmp_path / "centre"
    sites = [SiteRelease(site, kube, tmp_path / site, f"fl-{site}") for site in SITES]
    namespaces = [release.namespace for release in (centre, *sites)]

    def journal():
        return next(volume_of(centre, "fl-server-home").glob(f"**/runs/{run}"))

    def continues():
        """Wait for two more rounds, of which the second began after the call."""
        wanted = load_state(journal()).committed_rounds + 2

        def has_continued():
            state = load_state(journal())
            assert state.ended is None, state.ended
            return state.committed_rounds >= wanted

        kube.wait(has_continued, "two rounds", 600, namespaces)

    def egress_logs():
        logs = [file for site in sites for file in volume_of(site, "fl-site-home").glob("**/egress/000001.jsonl")]
        assert len(logs) == len(sites)
        return {file: file.read_bytes() for file in logs}

    def assert_extended(before):
        assert all(file.read_bytes().startswith(text) and file.read_bytes() != text for file, text in before.items())

    def assert_undisturbed():
        """Pause the run, and compare its model with that of a simulation."""
        centre.fl("run", "pause", run)
        kube.wait(lambda: load_state(journal()).ended, "the pause", 300, namespaces)
        rounds = load_state(journal()).committed_rounds
        config = RunConfig.from_dict(RUN | {"run": RUN["run"] | {"rounds": rounds}})
        simulate(config, twin := tmp_path / "twin", sites=len(SITES), exact=True)
        trained, simulated = (np.frombuffer(model_of(it, rounds), np.float32) for it in (journal(), twin))
        assert np.abs(trained - simulated).max() < 1e-4  # sites use stochastic rounding before masking

    def versions():
        asked = "python", "-c", "import fl; print(fl.__version__)"
        return {release.execute(*asked).stdout.strip() for release in (centre, *sites)}

    centre.kubectl("create", "namespace", centre.namespace)
    settings = {"addresses": [centre.gateway], "rosterAuthority": {"keyHere": True}, "backup": {"enabled": True}}
    guide.install_old(centre, settings | {"image": guide.old_image("server")})
    centre.wait_ready()
    for number, site in enumerate(sites):
        token = centre.fl("server", "site", "invite", site.id).split()[-1]
        site.kubectl("create", "namespace", site.namespace)
        site.kubectl("create", "secret", "generic", "fl-site-join", "--from-file=token=/dev/stdin", input=token)
        site.task_namespace = f"fl-tasks-{site.id}"
        tasks = {"namespace": {"name": site.task_namespace}, "image": guide.old_image("site-torch"), "resources": SMALL}
        settings = {
            "site": {"id": site.id, "partitionId": number, "numPartitions": len(SITES), "threads": 1},
            "gateway": {"addresses": [centre.gateway]},
        }
        guide.install_old(site, settings | {"image": guide.old_image("site"), "tasks": tasks})
    for site in sites:
        centre.approve(site)
    for site in sites:
        site.wait_ready()
    centre.fl("server", "user", "add", "eve", "--role", "operator", "--out", "/tmp/eve.token")
    start = "cat > /tmp/run.toml; fl run start /tmp/run.toml --detach --json"
    run = json.loads(centre.execute("sh", "-ec", start, stdin=tomli_w.dumps(RUN)).stdout)["run"]
    continues()
    assert versions() == {"0.5.0"}

    listed = guide.check_in_pod(centre, "server")
    assert all(name in listed for name in (*SITES, run))
    assert "task pods are not isolated" in guide.check_in_pod(sites[0], "site")  # this cluster enforces no policies

    before, old_events = egress_logs(), (journal() / EVENTS).read_bytes()
    (centre.directory / "fl-server-images.yaml").write_text(yaml.safe_dump({"image": image_values("server")}))
    listed = guide.run(centre, old_release.documented_step("centre-chart"))
    (backup,) = (name for name in listed.split() if name.startswith(f"before-{__version__}"))
    centre.wait_ready()
    images = {"image": image_values("site"), "tasks": {"image": image_values("site-torch")}}
    for site in sites:
        (site.directory / "fl-site-images.yaml").write_text(yaml.safe_dump(images))
        guide.run(site, 'helm package "$(fl fleet chart fl-site)"')
        guide.run(site, old_release.documented_step("site-chart"), VERSION=__version__)
    continues()
    assert versions() == {__version__}
    assert_extended(before | {journal() / EVENTS: old_events})
    assert_undisturbed()
    centre.fl("server", "user", "disable", "eve")

    before = egress_logs()
    for site in sites:
        guide.run(site, "helm rollback fl-site 1 -n fl-system --wait")
    guide.run(centre, old_release.documented_step("centre-back"), BACKUP=backup, OLD_CHART=tmp_path / "helm/fl-server")
    centre.fl("run", "resume", run, "--detach")  # the script has repeated the pause
    continues()
    assert versions() == {"0.5.0"}
    assert_extended(before | {journal() / EVENTS: old_events})
    users = json.loads(centre.fl("server", "user", "list", "--json"))
    assert [bool(user["disabled_s"]) for user in users if user["name"] == "eve"] == [True]
    centre.fl("server", "audit", "verify")
    for site in sites:
        site.fl_site("log", "--verify")
