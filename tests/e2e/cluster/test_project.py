"""The MONAI tutorial, from a simulation to task pods, with the page's own commands and chart values."""

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys

import onnxruntime
import pytest
import torch
import yaml
from packaging.utils import canonicalize_name
from safetensors.torch import load_file

from edge.runner.executors.pods.spec import MANAGED_BY
from fl.commands.wheels.image import Image
from fl.system.processes import supervision
from tests.support import pages
from tests.support.cluster import network_policies
from tests.support.cluster.kube import OUTER, STATE, Kube
from tests.support.cluster.sites import Fleet
from tests.support.sessions import steps

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.download, pytest.mark.timeout(2400)]

TUTORIAL = "docs/tutorials/federate-a-project.md"
SITES = ("basel", "ghent", "oslo")
ROUNDS = 3
IS_REACHABLE = "import socket; socket.setdefaulttimeout(10); print(socket.socket().connect_ex({}) == 0)"


def documented(start, **placeholders):
    """Return the words of the tutorial's command that starts with this text."""
    (command,) = (command for command, _ in steps(TUTORIAL) if command.startswith(start))
    return [placeholders.get(word, word) for word in shlex.split(command)]


class Researcher:
    """A user outside the cluster, whose libraries are in a directory that nothing else searches."""

    def __init__(self, directory):
        self.directory = directory
        self.libraries = directory / "site-packages"
        self.environment = {**os.environ, "NO_COLOR": "1", "PYTHONPATH": str(self.libraries)}

    def start(self, program, *words, **options):
        path = sys.executable if program == "python" else supervision.program(program)
        return subprocess.Popen([path, *words], cwd=self.directory, env=self.environment, text=True, **options)

    def run(self, *words):
        with self.start(*words, stdout=subprocess.PIPE) as process:
            try:
                output, _ = process.communicate(timeout=900)
            finally:
                process.kill()
        print(output)
        assert process.returncode == 0, words
        return output

    def sign_in(self, centre, name="rita"):
        centre.inside("fl", "server", "user", "add", name, "--role", "operator", "--out", f"/tmp/{name}.token")
        centre.inside("fl", "server", "user", "grant", name, "submit-code")
        token = self.directory.with_name("token")
        token.touch(mode=0o600)
        token.write_text(centre.inside("cat", f"/tmp/{name}.token"))
        self.environment["FEDFLEET_SERVER"] = centre.url
        self.environment["FEDFLEET_TOKEN_FILE"] = str(token)
        self.environment["FEDFLEET_CA_FILE"] = str(centre.ca)


@pytest.fixture
def researcher(tmp_path):
    """A researcher with the project, its wheels, its volumes and its pretrained weights."""
    researcher = Researcher(tmp_path)
    researcher.run(*documented("fl init"))
    researcher.directory /= "project"
    researcher.run(*documented("fl run wheels"))
    wheels = researcher.directory.glob("wheels/*")
    researcher.run("python", "-m", "pip", "install", "--no-index", "--no-deps", "-t", researcher.libraries, *wheels)
    researcher.run(*documented("python make_volumes.py"))
    researcher.run(*documented("python pretrain.py"))
    return researcher


@pytest.fixture
def hospitals(kube, researcher, centre, site_image, task_image, tmp_path):
    """Three more sites of the centre, with the strict policy."""
    fleet = Fleet(kube, tmp_path, (site_image, task_image), centre, SITES)
    (values,) = pages.fences(TUTORIAL, "yaml")
    try:
        for site in SITES:
            host = STATE / "volumes" / site
            shutil.rmtree(host, ignore_errors=True)
            shutil.copytree(researcher.directory / "hospitals" / site, host / "scans")
            shutil.copytree(researcher.directory / "wheels", host / "wheels")
            fleet.invite(site)
            documented_values = yaml.safe_load(values.replace("/srv", str(host)))
            documented_values["site"] = fleet.values(site)["site"] | {"publicSeeds": True}  # as in the simulation
            fleet.install(site, policy={"initial": "strict"}, **documented_values)
        for site in SITES:
            centre.approve(site)
        fleet.wait_ready(*SITES)
        yield fleet
        print(fleet.describe())  # pytest shows it after a failure
    finally:
        fleet.close()


def as_owner(fleet, site, *words):
    return fleet.kube.run(f"fl-system-{site}", fleet.pod(site)["metadata"]["name"], *words, container="site")


def studies(fleet, site):
    return json.loads(as_owner(fleet, site, *documented("fl site study list"), "--json"))


def review_and_approve(fleet, site, submission):
    fleet.kube.wait(lambda: submission.poll() is not None or studies(fleet, site), f"a study at {site}", 600)
    (study,) = studies(fleet, site)
    assert study["state"] == "pending"
    review = as_owner(fleet, site, *documented("fl site study show", STUDY=study["id"]))
    assert "sliding_window_inference" in review
    assert "window_hu: [-100, 300]" in review
    assert "monai<2,>=1.6: available" in review
    assert "case_00" not in review
    as_owner(fleet, site, *documented("fl site study approve", STUDY=study["id"]))


def in_task_pod(fleet, site, *words):
    (pod,) = fleet.kube.pods(f"fl-tasks-{site}", f"app.kubernetes.io/managed-by={MANAGED_BY}")
    assert pod["spec"]["containers"][0]["image"] == fleet.task_image
    return fleet.kube.run(f"fl-tasks-{site}", pod["metadata"]["name"], *words)


def sites_with_egress(fleet):
    """Return the sites whose task pod can connect to this machine, which is the cluster's only way out."""
    with socket.create_server((OUTER, 0)) as listener:
        program = IS_REACHABLE.format(listener.getsockname())
        return tuple(site for site in SITES if in_task_pod(fleet, site, "python", "-c", program).strip() == "True")


def check_image_is_as_the_collector_assumes(fleet):
    packages = json.loads(in_task_pod(fleet, SITES[0], "cat", "/opt/fedfleet/packages.json"))
    installed = {canonicalize_name(package["name"]): package["version"] for package in packages}
    assert "monai" not in installed
    assert installed == Image.of("site-torch", "3.11", "x86_64").versions | {"setuptools": installed["setuptools"]}


def test_a_simulated_project_gives_the_same_model_in_task_pods_after_one_approval(centre, researcher, hospitals):
    simulation = json.loads(researcher.run(*documented("fl sim run"), "--json"))
    assert simulation["figures"]["dice"] > 0.85
    researcher.run(*documented("fl run check"))
    researcher.sign_in(centre)

    options = ("--set", f"round.sites={json.dumps(SITES)}")  # the centre has the other tests' sites too
    options += ("--set", "run.seed=1")  # the simulation's
    # The controller's thread needs its own client, because a command in a pod switches a client to WebSockets.
    with network_policies.enforced(Kube(), namespaces=[f"fl-tasks-{site}" for site in SITES]):
        submission = researcher.start(*documented("fl run start"), *options, "--json", stdout=subprocess.PIPE)
        try:
            for site in SITES:
                review_and_approve(hospitals, site, submission)
            output, _ = submission.communicate(timeout=1200)
        finally:
            submission.kill()
        assert submission.returncode == 0, output
        assert sites_with_egress(hospitals) == ()
    assert sites_with_egress(hospitals) == SITES
    check_image_is_as_the_collector_assumes(hospitals)
    for site in SITES:
        assert [study["state"] for study in studies(hospitals, site)] == ["approved"]

    result = json.loads(researcher.run("fl", "run", "show", json.loads(output)["run"], "--json"))
    assert result["is_secure"]
    assert [round_["survivors"] for round_ in result["rounds"]] == [len(SITES)] * ROUNDS
    model = str(result["models"][-1])
    researcher.run(*documented("fl model export MODEL", MODEL=model))
    researcher.run(*documented("fl model download", MODEL=model))

    project = researcher.directory
    trained = load_file(project / "lesions.safetensors")
    simulated = load_file(project / f"runs/simulated/rounds/{ROUNDS:04}/model.safetensors")
    pretrained = torch.load(project / "pretrained.pt", weights_only=True)
    print("largest difference:", max((trained[name] - simulated[name]).abs().max() for name in trained))
    torch.testing.assert_close(trained, simulated, rtol=0, atol=1e-5)
    assert max((trained[name] - pretrained[name]).abs().max() for name in pretrained) > 1e-2

    lesion = (torch.cartesian_prod(*[torch.arange(16.0)] * 3) - 8).norm(dim=1).reshape(16, 16, 16) < 5
    patch = 0.375 + 0.175 * lesion[None, None]  # 50 and 120 Hounsfield units, scaled
    (scores,) = onnxruntime.InferenceSession(project / "lesions.onnx").run(None, {"input": patch.numpy()})
    assert (scores[0].argmax(axis=0) == lesion.numpy()).mean() > 0.95
