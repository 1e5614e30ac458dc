"""Tasks on Debian's kernel, at sites that have the chart's default resources. The centre is on the ordinary node."""

import json
import re
from pathlib import Path

import pytest

from tests.support.cluster.closed_network import ON_VM, VM_NODE
from tests.support.cluster.k3s_addons import NODE
from tests.support.cluster.releases import CentreRelease, SiteRelease, image_values

pytestmark = [pytest.mark.cluster, pytest.mark.extended("kernel"), pytest.mark.timeout(3600)]

APP_DIRECTORY = "/tmp/probe"
PYPROJECT = """
[project]
name = "probe"
version = "1.0.0"
[tool.flwr.app]
publisher = "tests"
components = { serverapp = "probe_app:server", clientapp = "probe_app:client" }
config = { steps = "" }
"""


@pytest.fixture(scope="module")
def centre(kube, tmp_path_factory):
    centre = CentreRelease(kube, tmp_path_factory.mktemp("centre"))
    centre.install()
    centre.execute("mkdir", APP_DIRECTORY)
    centre.execute("tee", f"{APP_DIRECTORY}/pyproject.toml", stdin=PYPROJECT)
    centre.execute("tee", f"{APP_DIRECTORY}/probe_app.py", stdin=Path(__file__).with_name("probe_app.py").read_text())
    return centre


@pytest.fixture(scope="module", params=["pod", "warm"])
def site(request, kube, centre, tmp_path_factory):
    """The centre's only site, named after its mode. In mode ``pod``, its runner and tasks are on different nodes."""
    mode = request.param
    values = {"runner": {"mode": mode}, "policy": {"initial": "open"}, "networkPolicy": {"required": False}}
    if mode == "pod":
        values["tasks"] = {"image": image_values("site"), **ON_VM}
    else:
        values |= {"storage": {"persistent": False}, **ON_VM}  # the volumes are on the ordinary node
    site = SiteRelease(mode, kube, tmp_path_factory.mktemp(mode), f"fl-{mode}")
    site.install(centre, values)
    centre.approve(site)
    assert site.wait_ready()["spec"]["nodeName"] == (NODE if mode == "pod" else VM_NODE)
    yield site
    site.helm("uninstall", "fl-site")
    centre.fl("server", "site", "revoke", site.id)


@pytest.fixture(autouse=True)
def diagnostics(site):
    """Print the state of the site, which pytest shows after a failure."""
    yield
    print(site.describe())


def replies_to(centre, *steps):
    done = centre.execute("fl", "run", "start", APP_DIRECTORY, "--run-config", f"steps='{','.join(steps)}'")
    output = done.stdout + done.stderr
    print(output)
    return [json.loads(reply) for reply in re.findall(r"reply: (\{.*\})", output)]


def test_the_conformance_test_passes(site):
    assert site.conformance()["task"]["status"] == "ok"


def test_a_task_completes_with_the_default_resources(centre, site):
    (reply,) = replies_to(centre, "describe")
    assert "error" not in reply
    assert reply["kernel"] == site.kube.get("Node", VM_NODE)["status"]["nodeInfo"]["kernelVersion"]
    assert reply["memory_max_bytes"] == 4 << 30
    assert reply["oom_score_adj"] > 700


def test_a_task_that_exceeds_the_containers_memory_fails_alone(centre, site):
    before, greedy, after = replies_to(centre, "describe", "exceed_memory", "describe")
    assert "its container came within" in greedy["error"]
    assert after["pod"] == before["pod"]
    assert site.wait_ready()["status"]["containerStatuses"][0]["restartCount"] == 0
