"""A site of the last release, whose state is in an emptyDir, is upgraded without losing any of it."""

import json
import os
import subprocess

import pytest
import yaml

from helm.tools import program
from tests.support import old_release
from tests.support.cluster import built
from tests.support.cluster.kube import KUBECONFIG, ROOT
from tests.support.cluster.releases import SITE_HOME
from tests.support.cluster.sites import Fleet, helm

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900), pytest.mark.extended]

SITE = "moving"
NAMESPACE = f"fl-system-{SITE}"
DEPLOYMENT = "site-fl-site"
CHART = ROOT / "helm/fl-site"


@pytest.fixture(scope="module")
def released(kube, site_image, tmp_path_factory):
    """The last release's chart, and an image with its sources."""
    folder = tmp_path_factory.mktemp("released")
    archive = subprocess.check_output(["git", "archive", old_release.COMMIT, "helm/fl-site"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return folder / "helm/fl-site", built.load_released("site", folder)


@pytest.fixture
def fleet(kube, centre, site_image, released, tmp_path):
    """One site with that release's default storage. It runs no task."""
    chart, image = released
    fleet = Fleet(kube, tmp_path, (image, site_image), centre, (SITE,))
    try:
        fleet.invite(SITE)
        values = fleet.values(SITE, policy={"initial": "safe"}, storage={}, networkPolicy={})
        (tmp_path / "released.yaml").write_text(yaml.safe_dump(values))
        helm("install", "site", chart, "-n", NAMESPACE, "-f", tmp_path / "released.yaml")
        centre.approve(SITE)
        fleet.wait_ready(SITE)
        fleet.site_image = site_image
        yield fleet
    finally:
        fleet.close()


def inside(fleet, *command):
    return fleet.kube.run(NAMESPACE, fleet.pod(SITE)["metadata"]["name"], *command, container="site")


def upgrade(*options):
    return helm("upgrade", "site", CHART, "-n", NAMESPACE, *options, check=False)


def move_state(*arguments):
    environment = os.environ | {"KUBECTL": f"{program('kubectl')} --kubeconfig {KUBECONFIG}"}
    with (CHART / "move-state.sh").open() as text:  # as over SSH
        argv = ["sh", "-s", NAMESPACE, DEPLOYMENT, *arguments]
        return subprocess.run(argv, stdin=text, env=environment, capture_output=True, text=True, check=False)


def held(fleet):
    """Return the egress log, the policy, and a personalised model with its mode."""
    entries = json.loads(inside(fleet, "fl", "site", "log", "--json"))
    return entries, stored_files(fleet)


def stored_files(fleet):
    commands = "cat policy.toml egress/000001.jsonl; stat -c %a model; sha256sum model"
    return inside(fleet, "sh", "-ec", f"cd {SITE_HOME}; {commands}")


def test_an_upgrade_keeps_the_state_of_an_empty_dir_or_is_refused(fleet):
    inside(fleet, "fl", "site", "pause")
    inside(fleet, "fl", "site", "resume")
    inside(fleet, "sh", "-ec", f"umask 077; head -c 20000000 /dev/urandom > {SITE_HOME}/model")
    before = held(fleet)
    pod = fleet.pod(SITE)["metadata"]["uid"]
    assert "paused" in json.dumps(before[0])

    strict = "--set=policy.initial=strict"
    for reuse in ("--reuse-values", "--reset-then-reuse-values"):
        for persistent in ((), ("--set=storage.persistent=true",), ("--set=storage.existingClaim=other",)):
            assert f"move-state.sh {NAMESPACE} {DEPLOYMENT}" in upgrade(reuse, strict, *persistent)
    assert "move-state.sh" in upgrade("--reuse-values", strict, "--set=storage.abandon=1")
    assert "REVISION: 2" in upgrade("--reuse-values", strict, "--set=storage.abandon=2", "--dry-run=server")
    assert fleet.pod(SITE)["metadata"]["uid"] == pod

    moved = move_state("local-path")
    assert moved.returncode == 0, moved.stderr
    fleet.wait_ready(SITE)
    assert held(fleet) == before
    assert "already in the claim" in move_state().stdout

    assert "add --set storage.persistent=true" in upgrade("--reuse-values", strict)
    assert "add --set policy.initial=strict" in upgrade("--reuse-values", "--set=storage.persistent=true")
    assert "REVISION: 2" in upgrade("--reuse-values", strict, "--set=storage.persistent=true")
    assert "require_network_policy = true" in fleet.kube.get("ConfigMap", DEPLOYMENT, NAMESPACE)["data"]["pods.toml"]
    fleet.install(SITE)
    fleet.wait_ready(SITE)
    assert held(fleet) == before
    assert "add --set storage.persistent=true" in upgrade("--reuse-values", "--set=storage.persistent=false")

    helm("uninstall", "site", "-n", NAMESPACE, "--wait")
    fleet.kube.wait_gone("Namespace", f"fl-tasks-{SITE}")
    fleet.install(SITE)
    fleet.wait_ready(SITE)
    assert held(fleet) == before

    # A claim with another pod's state is never overwritten.
    fleet.install(SITE, storage={"persistent": False, "abandon": 2})
    fleet.kube.wait(lambda: fleet.pod(SITE) and "claimName" not in str(fleet.pod(SITE)["spec"]), "an emptyDir")
    fleet.kube.wait(lambda: fleet.pod(SITE)["status"]["phase"] == "Running", "the new pod")
    assert "has the state of another pod" in move_state().stderr
    fleet.install(SITE, storage={"abandon": 3})
    fleet.wait_ready(SITE)
    # The abandoned pod may have continued the egress log, and fl site log then rightly reports a gap.
    assert stored_files(fleet) == before[1]
