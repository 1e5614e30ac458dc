"""GPUs on K3s agents, dead pods, Jetson, Raspberry Pi, and bundles for another architecture."""

import json
import platform
import shutil

import pytest

from edge.fleet import bundle, doctor, gate
from edge.fleet.config import Fleet
from edge.fleet.desired_state import wanted
from edge.fleet.facts.cluster import Pods
from edge.fleet.facts.survey import plain
from edge.fleet.gpu import nvidia
from edge.fleet.operations import gpu_test
from tests.edge.fleet.test_desired_state import build, desired
from tests.edge.fleet.test_doctor import NOW, WELL
from tests.edge.fleet.test_owner_files import assert_refused_without_a_change
from tests.support.fleet import made

AGENT = {"role": "agent", "server": "https://a:6443", "agent_token_file": "/etc/token"}
SERVER = {"values": {"gpu": {"count": 1}}}
OTHER_MACHINE, OTHER_ARCHITECTURE = ("aarch64", "arm64") if platform.machine() == "x86_64" else ("x86_64", "amd64")


def with_agent(folder, server):
    sites = {"a": server, "worker": {"kubernetes": AGENT, "gpu": {"count": 1}}}
    return wanted(Fleet.from_dict(made.fleet_values(sites, defaults={}), beside=folder))


def test_tasks_that_use_an_agents_gpu_get_its_image_and_the_runtime_class(tmp_path, caplog):
    states = with_agent(build(tmp_path), SERVER)
    values = states["a"].parsed_values
    assert values["tasks"]["image"]["repository"] == "r.test/fl-site-cuda"
    assert values["tasks"]["image"]["digest"] in [image.digest for image in states["worker"].images]
    assert values["gpu"] == {"count": 1, "runtimeClassName": "nvidia"}
    assert "GPUs" not in caplog.text


def test_an_agents_gpus_that_no_task_requests_are_reported(tmp_path, caplog):
    with_agent(build(tmp_path), {})
    assert "no task uses the GPUs of the agent worker: set values.gpu.count" in caplog.text


def test_another_vendors_resource_in_the_values_gets_no_cuda(tmp_path):
    gpu = {"count": 1, "resourceName": "amd.com/gpu"}
    assert desired(build(tmp_path), {"values": {"gpu": gpu}}).parsed_values["gpu"] == gpu


@pytest.mark.parametrize(
    ("names", "problem"), [(["dead", "new"], ""), (["dead"], "pod dead is not ready: UnexpectedAdmissionError")]
)
def test_a_dead_pod_counts_only_until_it_is_replaced(tmp_path, names, problem):
    state = desired(build(tmp_path), {})
    statuses = {
        "dead": {"phase": "Failed", "reason": "UnexpectedAdmissionError"},
        "new": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    }
    items = [{"metadata": {"name": name}, "status": statuses[name]} for name in names]
    answers = {
        "Pods()": plain(Pods().process([json.dumps({"items": items})])),
        "HelmRelease(release=fl-site)": {"revisions": [{"status": "deployed", "digest": state.digest}]},
    }
    assert gate.health_problem(answers, state, None, asks_centre=False) == problem


def task_image(folder, config):
    (folder / "source").mkdir()
    made.image_archive(folder / "source/tasks.tar", layers=[b"tasks"], config=json.dumps(config).encode())
    return [*made.bundle_images(), {"reference": "r.test/tasks:1", "archive": "tasks.tar", "value": "tasks.image"}]


@pytest.mark.parametrize(("driver", "is_accepted"), [("540.4.0", True), ("[N/A]", True), ("535.1", False)])
def test_the_jetson_image_accepts_the_driver_of_jetpack_6(tmp_path, driver, is_accepted):
    made.sandbox_bundle(tmp_path, images=task_image(tmp_path, {"config": {"Labels": {"dev.fedfleet.torch": "jetson"}}}))
    required = desired(tmp_path, {"gpu": {"count": 1}}).site.gpu.required_driver
    assert (nvidia.incompatibility(driver, ["8.7"], min_driver=required, min_capability="") == "") == is_accepted


def test_the_jetson_image_in_a_registry_is_known_by_its_name(tmp_path):
    site = {"gpu": {"count": 1}, "values": {"tasks": {"image": {"repository": "r.test:5000/fl-site-jetson"}}}}
    assert desired(build(tmp_path, names=()), site).site.gpu.required_driver == "540"


def test_the_gpu_test_pod_has_the_groups_of_a_task_pod():
    pod = gpu_test.pod("image", {"gpu": {"groups": [44]}}, "")
    assert pod["spec"]["securityContext"]["supplementalGroups"] == [44]


@pytest.mark.extended
def test_a_host_without_the_memory_controller_is_refused_and_diagnosed(tmp_path):
    made.sandbox_bundle(tmp_path)
    session = made.sandboxes(tmp_path, {"pi": {}})
    controllers = session.host("pi").file("/sys/fs/cgroup/cgroup.controllers")
    controllers.parent.mkdir(parents=True)
    controllers.write_text("cpuset cpu io pids\n")
    assert_refused_without_a_change(session, "pi", "stage", "cgroup_enable=memory")
    with session.connect(executes=False) as connections:
        (survey,) = connections.each(["pi"], "survey", parallel=1)
    findings = doctor.findings(session.fleet, session.sites[0], survey.result | {"CgroupVersion()": 2}, now=NOW)
    assert [finding.level for finding in findings if finding.check == "cgroup"] == ["problem"]


def test_an_image_for_another_architecture_is_refused_before_the_upload(tmp_path):
    made.sandbox_bundle(tmp_path, images=task_image(tmp_path, {"architecture": OTHER_ARCHITECTURE}))
    session = made.sandboxes(tmp_path, {"a": {}})
    assert_refused_without_a_change(session, "a", "stage", f"r.test/tasks:1 is for {OTHER_ARCHITECTURE}")


@pytest.mark.parametrize(("machine", "levels"), [(platform.machine(), []), (OTHER_MACHINE, ["problem"])])
def test_the_doctor_compares_the_bundles_programs_with_the_host(tmp_path, machine, levels):
    source = made.bundle_source(tmp_path / "source")
    shutil.copyfile("/bin/true", tmp_path / "source/helm")
    bundle.build(source, tmp_path / "bundle")
    fleet = Fleet.from_dict(made.fleet_values({"a": {}}), beside=tmp_path)
    state = wanted(fleet)["a"]
    answers = WELL | {"OsRelease()": WELL["OsRelease()"] | {"arch": machine}}
    findings = doctor.findings(fleet, state.site, answers, now=NOW, architectures=state.architectures)
    assert [finding.level for finding in findings if finding.check == "architecture"] == levels
