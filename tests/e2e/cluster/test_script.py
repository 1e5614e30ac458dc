"""A script in Python 3.10 with NumPy 1 trains securely in real task pods, whose image has no torch."""

import json
import shutil
import subprocess

import numpy as np
import pytest
import tomli_w
from safetensors.numpy import load_file

from edge.fleet.images.engines import ENGINES
from edge.fleet.images.environments import Environment
from edge.runner.executors.pods.spec import MANAGED_BY
from tests.e2e.cluster.test_project import Researcher, as_owner, studies
from tests.support import script_projects
from tests.support.cluster import built
from tests.support.cluster.kube import STATE, script
from tests.support.cluster.sites import Fleet
from tests.support.script_projects import SIZES, federated_average, old_python, table_of
from tests.support.task_projects import write

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.download, pytest.mark.timeout(1500)]

ROUNDS = 3
BEFORE = """\
import time
assert sys.version_info[:2] == (3, 10) and np.__version__ < "2"
has_preprocessed = not (args.work / "done").exists()
(args.work / "done").touch()
own_epochs = []
"""
INSIDE = """\
own_epochs.append(epoch)
    assert not (has_preprocessed and own_epochs[0] > 0), "preprocessed again"
    if own_epochs == [0, 1]:
        pathlib.Path("/tmp/waiting").touch()
        time.sleep(3600)"""
RUN = {
    "run": {"rounds": ROUNDS, "dataset": "rows"},
    "task": {"name": "train.py", "arguments": "--data {data} --work {work}", "environment": "py310"},
    "round": {"sites": list(SIZES), "min_online": 3, "quorum": 3},
    "secagg": {},
}


@pytest.fixture
def image_with_environment(site_image, tmp_path):
    """The image ``site``, after the steps of ``fl fleet images --environment``."""
    environment = Environment.parse(f"py310={old_python('3.10').parents[1]}")
    base = f"FROM oci-archive:{built.TESTED / 'site.tar'}\n"
    context = write(tmp_path / "image", {"Containerfile": base + environment.steps()})
    archive = built.TESTED / "site-py310.tar"
    digest = archive.with_suffix(".digest")
    buildah = ENGINES["buildah"].command
    options = [f"--build-context={name}={source}" for name, source in environment.contexts().items()]
    subprocess.run(buildah("build", "--isolation=chroot", *options, "--tag=site-py310", str(context)), check=True)
    try:
        subprocess.run(buildah("push", f"--digestfile={digest}", "site-py310", f"oci-archive:{archive}"), check=True)
        script("images.sh", str(archive))
    finally:
        archive.unlink(missing_ok=True)
        subprocess.run(buildah("rmi", "site-py310"), check=True)
    return built.image("site-py310")


@pytest.fixture
def clinics(kube, centre, site_image, image_with_environment, tmp_path):
    """Three more sites of the centre, with the strict policy."""
    fleet = Fleet(kube, tmp_path, (site_image, image_with_environment), centre, tuple(SIZES))
    try:
        for site in SIZES:
            host = STATE / "volumes" / site
            shutil.rmtree(host, ignore_errors=True)
            host.mkdir(parents=True)
            np.save(host / "table.npy", table_of(site))
            fleet.invite(site)
            fleet.install(
                site,
                "--set=site.workMiB=8",
                policy={"initial": "strict"},
                data=[{"name": "rows", "hostPath": str(host)}],
                datasets=[{"name": "rows", "volume": "rows"}],
            )
        for site in SIZES:
            centre.approve(site)
        fleet.wait_ready(*SIZES)
        centre.wait_for_datasets(*SIZES)
        yield fleet
        print(fleet.describe())  # pytest shows it after a failure
    finally:
        fleet.close()


def approve(fleet, site, submission):
    fleet.kube.wait(lambda: submission.poll() is not None or studies(fleet, site), f"a study at {site}", 300)
    (study,) = studies(fleet, site)
    review = as_owner(fleet, site, "fl", "site", "study", "show", study["id"])
    assert "python train.py --data" in review
    as_owner(fleet, site, "fl", "site", "study", "approve", study["id"], "--until", "2099-12-31", "--accept-risk")


def kill_waiting_pod(fleet, site, submission):
    namespace = f"fl-tasks-{site}"

    def waiting_pods():
        assert submission.poll() is None, submission.stdout.read()
        pods = fleet.kube.pods(namespace, f"app.kubernetes.io/managed-by={MANAGED_BY}")
        names = [pod["metadata"]["name"] for pod in pods if pod["status"].get("phase") == "Running"]
        return [name for name in names if "waiting" in fleet.kube.run(namespace, name, "ls", "/tmp")]

    (name,) = fleet.kube.wait(waiting_pods, f"round 2 at {site}", 400)
    fleet.kube.delete("Pod", name, namespace, grace_s=0)


def test_killed_pods_change_neither_the_model_nor_the_number_of_preprocessings(centre, clinics, tmp_path):
    source = script_projects.script(before=BEFORE, inside=INSIDE)
    researcher = Researcher(write(tmp_path / "project", {"train.py": source, "run.toml": tomli_w.dumps(RUN)}))
    researcher.sign_in(centre, "sam")
    submission = researcher.start("fl", "run", "start", "run.toml", "--json", stdout=subprocess.PIPE)
    try:
        for site in SIZES:
            approve(clinics, site, submission)
        for site in SIZES:
            kill_waiting_pod(clinics, site, submission)
        output, _ = submission.communicate(timeout=600)
    finally:
        submission.kill()
    assert submission.returncode == 0, output

    result = json.loads(researcher.run("fl", "run", "show", json.loads(output)["run"], "--json"))
    assert result["is_secure"]
    researcher.run("fl", "model", "download", str(result["models"][-1]), "model.safetensors")
    slopes = load_file(researcher.directory / "model.safetensors")["slopes"]
    np.testing.assert_allclose(slopes, federated_average(ROUNDS), atol=1e-4)
