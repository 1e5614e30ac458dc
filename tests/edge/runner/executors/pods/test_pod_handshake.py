"""The handshake between real runners and pod agents of this and the previous release."""

import subprocess
import sys

import pytest

from edge.home import Home
from edge.link.show import status_now
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.image_refusals import ImageRefusals
from edge.status import refused_images
from tests.edge.runner.test_conformance import QUICK, conformance, pod_site, pods, without_torch  # noqa: F401
from tests.support import old_release
from tests.support.probe_apps import app_of

# ruff: noqa: F811

PREVIOUS_RUNNER = """
import pathlib, sys
from edge.runner.pods.endpoint import Endpoint, Job
folder = pathlib.Path(sys.argv[1])
endpoint = Endpoint(folder, 0)
seat = endpoint.seat()
job = Job(number=1, order={}, inputs={"received": folder / "token"}, outputs={})
seat.offer(job)
(folder / "token").write_text(seat.token)
(folder / "authority.pem").write_bytes(endpoint.authority)
print(endpoint.port, flush=True)
sys.stdin.read()
print(job.taken_at)
"""


@pytest.fixture(scope="module")
def previous_python(tmp_path_factory):
    return old_release.install(tmp_path_factory.mktemp("previous"), "f28274a1")


def image_warnings(site):
    return [warning for warning in status_now(Home(site.home))["warnings"] if "is refused" in warning]


@pytest.mark.extended
def test_an_outdated_image_is_refused_once_until_it_is_upgraded(pod_site, pods, conformance, previous_python):
    pods.command = lambda name, argv: [word.replace(sys.executable, f"{previous_python} -P") for word in argv]
    site = pod_site()
    for _ in range(3):
        reason = site.ask(app_of(QUICK)).error.reason
        assert "task image is outdated" in reason
        assert "tasks.image" in reason
        assert "local/task" not in reason
    (pod,) = pods.created
    assert not pods.pods
    assert not list((pods.folder / pod["metadata"]["name"] / "work").glob("apps/*"))
    site.wait_said(f"the image local/task@sha256:{'a' * 64} is refused")
    (warning,) = image_warnings(site)
    assert "local/task" in warning
    assert "tasks.image" in warning

    check = conformance(site)["task"]
    assert (check["status"], len(pods.created)) == ("failed", 2)
    assert "task image is outdated" in check["detail"]

    pods.command = lambda name, argv: argv
    assert conformance(site)["task"]["status"] == "ok"
    assert not image_warnings(site)
    assert site.ask(app_of(QUICK)).content["answer"]["done"]


def test_a_pod_refuses_an_outdated_runner(tmp_path, previous_python):
    argv = [previous_python, "-P", "-c", PREVIOUS_RUNNER, tmp_path]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as runner:
        address = f"127.0.0.1:{int(runner.stdout.readline())}"
        (tmp_path / "termination-log").touch()
        script = "import sys; from edge.runner.executors.pods import agent; agent.TERMINATION_LOG = sys.argv.pop(1)"
        agent = [sys.executable, "-c", f"{script}; sys.exit(agent.main())", tmp_path / "termination-log"]
        agent += ["--address", address, "--secrets", tmp_path, "--work", tmp_path / "work"]
        pod = subprocess.run(agent, capture_output=True, text=True, timeout=120)
        assert runner.communicate(timeout=30)[0] == "None\n"
    assert pod.returncode != 0
    for text in (pod.stdout, (tmp_path / "termination-log").read_text()):
        assert "its owner must upgrade the site" in text


def test_a_restarted_runner_tries_an_image_again_and_forgets_one_that_was_replaced(tmp_path):
    home = Home(tmp_path)
    first = ImageRefusals(home, PodConfig(image="task:1", app_images={"lab/app": "app:1"}), print)
    for image in ("task:1", "app:1"):
        first.record(image, "outdated")
    restarted = ImageRefusals(home, PodConfig(image="task:2", app_images={"lab/app": "app:1"}), print)
    assert refused_images.stored(home) == {"app:1": "outdated"}
    assert not restarted.reason("app:1")
