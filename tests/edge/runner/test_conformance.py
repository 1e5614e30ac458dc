"""``fl site conformance`` at real runners, with tasks in processes and in pods whose agents are local processes."""

import base64
import concurrent.futures
import contextlib
import json
import os
import subprocess
import sys

import pytest

from edge.home import Home
from edge.link.show import status_now
from edge.runner.conformance import app, gpu_scheduling
from edge.runner.executors.pods import network_probe
from edge.runner.executors.pods.config import PodConfig
from fl import cli
from fl.system.network import ports
from tests.support import standin_gpu
from tests.support.local_pods import LocalPods
from tests.support.probe_apps import app_of
from tests.support.runner import sites
from tests.support.waiting import wait_until

IMPATIENT_RUNNER = """
import runpy
from edge.runner.conformance import pods
from edge.runner.executors.pods import network_probe
pods.ROOM_WITHIN_S = network_probe.SETTLE_S = 0.5
runpy.run_module("edge.runner", run_name="__main__")
"""
HIDE_TORCH = """
from importlib.machinery import PathFinder
find_spec = PathFinder.find_spec
PathFinder.find_spec = lambda name, *rest: None if name == "torch" else find_spec(name, *rest)
"""
HELD = """
import pathlib, time
@app.train()
def train(message, context):
    gate = pathlib.Path({gate!r})
    gate.touch()
    while gate.exists():
        time.sleep(0.05)
    return reply(message, done=True)
"""
QUICK = "@app.train()\ndef train(message, context):\n    return reply(message, done=True)\n"
GPU = {"limits": {"memory": "4Gi", "nvidia.com/gpu": "1"}}


class Pods(LocalPods):
    """Pods without torch. An enforced policy refuses the probe, as kube-router does."""

    is_enforcing = True

    def start(self, namespace, secret):
        if self.is_enforcing:
            instructions = json.dumps({"port": ports.free_port(), "settle_s": 0})
            secret["data"][network_probe.FILE] = base64.b64encode(instructions.encode()).decode()
        super().start(namespace, secret)


@pytest.fixture
def without_torch(tmp_path, monkeypatch):
    (tmp_path / "startup").mkdir()
    (tmp_path / "startup/sitecustomize.py").write_text(HIDE_TORCH)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "startup"))


@pytest.fixture
def pods(tmp_path, monkeypatch, without_torch):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    with contextlib.closing(Pods(tmp_path / "cluster")) as cluster:
        monkeypatch.setenv("KUBECONFIG", str(cluster.kubeconfig))
        yield cluster


@pytest.fixture
def pod_site(tmp_path, pods):
    def start(**settings):
        config = pods.config_for(tmp_path / "site-0", probe_port=ports.free_port(), **settings)
        site = make(start=False, pods=config)
        (site.home / "secagg").mkdir()
        site.start(script=IMPATIENT_RUNNER)
        return site

    with sites(tmp_path) as make:
        yield start


@pytest.fixture
def conformance(capsys):
    def run(site, *options):
        status = cli.run(["site", "conformance", "--home", str(site.home), "--json", *options])
        output = capsys.readouterr()
        assert output.out, output.err
        document = json.loads(output.out)
        assert status == (0 if document["ok"] else 1)
        return {check["name"]: check for check in document["checks"]}

    return run


def has_gpu(pod):
    return "nvidia.com/gpu" in pod["spec"]["containers"][0]["resources"]["limits"]


def statuses(checks):
    return {name: check["status"] for name, check in checks.items()}


def declare(site, directory, *names):
    tables = [f'[datasets.{name}]\npath = "{directory / name}"\n' for name in names]
    (site.home / "datasets.toml").write_text("".join(tables))
    (directory / "empty").mkdir(parents=True)
    (directory / "scans/Jane Roe").mkdir(parents=True)
    (directory / "scans/Jane Roe/1.png").write_text("a record")


@contextlib.contextmanager
def running_task(site, gate):
    site.deliver(app_of(HELD.format(gate=str(gate))))
    wait_until(gate.exists, 120)
    yield
    gate.unlink()
    assert site.node.take().content["answer"]["done"]


def test_a_site_without_pods_trains_and_opens_each_dataset_without_approval_or_egress(make_site, conformance, tmp_path):
    site = make_site(start=False)
    site.policy.write_text("version = 3\n[approvals]\nenabled = true\n")
    declare(site, tmp_path / "data", "scans", "empty", "gone")
    checks = conformance(site)
    assert statuses(checks) == {
        "task": "ok",
        "training": "ok",
        "dataset scans": "ok",
        "dataset empty": "warning",
        "dataset gone": "failed",
    }
    assert "Jane" not in json.dumps(checks)
    assert not {"egress", "approvals", "conformance"} & set(os.listdir(site.home))


def test_a_task_that_the_sites_limits_end_fails_with_cause_and_fix(make_site, capsys, without_torch):
    site = make_site(start=False, time_s=1e-6)
    assert cli.run(["site", "conformance", "--home", str(site.home)]) == 1
    errors = " ".join(capsys.readouterr().err.split())
    assert "the task check failed: the app ran longer" in errors
    assert "site.toml" in errors


def test_unreadable_files_are_described_without_their_names(tmp_path):
    (tmp_path / "Jane Roe.csv").touch(0o000)
    program = f"import runpy; print(runpy.run_path({app.__file__!r})['try_opening']({str(tmp_path)!r}))"
    unprivileged = ["setpriv", "--bounding-set=-all"] if os.geteuid() == 0 else []
    finding = subprocess.check_output([*unprivileged, sys.executable, "-c", program], text=True)
    assert "'has_readable_file': False, 'error': 'Permission denied (owner" in finding
    assert ") for an entry inside it'" in finding
    assert "Jane" not in finding


@pytest.mark.extended
def test_an_assigned_gpu_is_checked_unless_it_is_busy(make_site, conformance, monkeypatch, tmp_path):
    site = make_site()
    monkeypatch.setenv("FEDFLEET_HAS_GPU", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    unusable = conformance(site)["gpu"]
    assert (unusable["status"], 'apps.confinement = "off"' in unusable["fix"]) == ("failed", True)
    assert statuses(conformance(site, "--no-gpu")) == {"task": "ok"}
    with running_task(site, tmp_path / "gate"):
        assert statuses(conformance(site)) == {"task": "ok", "gpu": "skipped"}


@pytest.mark.extended
def test_a_gpu_runs_a_training_step_and_an_outer_product(make_site, conformance, monkeypatch):
    for name, value in (standin_gpu.environment() | {"FEDFLEET_HAS_GPU": "1"}).items():
        monkeypatch.setenv(name, value)
    gpu = conformance(make_site(start=False, code_variables=["STANDIN_*"]))["gpu"]
    assert gpu["status"] == "ok", gpu
    assert {"outer product", "training step"} <= gpu["values"].keys()
    assert "on cuda" in gpu["values"]["throughput"]


@pytest.mark.extended
def test_each_dataset_gets_the_pod_of_a_real_task_beside_a_running_one(pod_site, pods, conformance, tmp_path):
    data = tmp_path / "data"
    site = pod_site(volumes=[{"name": "data", "emptyDir": {}}], mounts={"data": str(data)})
    declare(site, data, "default", "scans")
    (data / "default").write_text("a record")
    with running_task(site, tmp_path / "gate"):
        (data / "default").unlink()
        checks = conformance(site)
        real, _, default, scans = pods.created
        assert list(pods.pods) == [real["metadata"]["name"]]
    expected = {"task": "ok", "network policy": "ok", "dataset default": "failed", "dataset scans": "ok"}
    assert statuses(checks) == expected
    for key in real["spec"].keys() - {"activeDeadlineSeconds", "volumes"}:
        assert default["spec"][key] == real["spec"][key]
    assert scans["spec"]["containers"][0]["volumeMounts"][-1]["subPath"] == "scans"


@pytest.mark.extended
def test_an_unenforced_policy_is_a_warning_until_a_pod_is_isolated(pod_site, pods, conformance):
    def is_warned():
        return any("not isolated" in warning for warning in status_now(Home(site.home))["warnings"])

    site = pod_site()
    pods.is_enforcing = False
    assert site.ask(app_of(QUICK)).content["answer"]["done"]
    assert is_warned()
    assert statuses(conformance(site)) == {"task": "ok", "network policy": "warning"}
    pods.is_enforcing = True
    assert conformance(site)["network policy"]["status"] == "ok"
    assert not is_warned()


def test_by_default_custom_code_is_refused_in_pods_that_are_not_isolated(pod_site, pods, conformance, tmp_path):
    site = pod_site(require_network_policy=None)
    imported = tmp_path / "imported"
    bundle = app_of(f"open({str(imported)!r}, 'w').close()\n{QUICK}")
    pods.is_enforcing = False
    assert "requires an enforced NetworkPolicy" in site.ask(bundle).error.reason
    assert not imported.exists()
    checks = conformance(site)
    assert statuses(checks) == {"task": "ok", "network policy": "warning"}
    assert "custom code is refused" in checks["network policy"]["detail"]
    pods.is_enforcing = True
    assert site.ask(bundle).content["answer"]["done"]


@pytest.mark.extended
def test_a_missing_gpu_fails_and_one_that_others_hold_is_not_checked(pod_site, pods, conformance):
    site = pod_site(**GPU)
    missing = conformance(site)["gpu"]
    assert (missing["status"], "device plugin" in missing["fix"]) == ("failed", True)
    pods.nodes = [{"status": {"allocatable": {"nvidia.com/gpu": "1"}}}]
    for amount, expected in ((1, "skipped"), (0, "failed")):
        message = f"exceeded quota: a, requested: gpu=1, used: gpu={amount}, limited: gpu={amount}"
        pods.refusal = lambda pod, message=message: message if has_gpu(pod) else ""
        assert statuses(conformance(site)) == {"task": "ok", "network policy": "ok", "gpu": expected}


@pytest.mark.extended
def test_isolation_and_datasets_are_judged_on_the_node_with_the_gpu(pod_site, pods, conformance, tmp_path):
    def place(pod):
        pods.is_enforcing = not has_gpu(pod)
        return "its volume is on another node" if '"subPath": "empty"' in json.dumps(pod) else ""

    data = tmp_path / "data"
    site = pod_site(volumes=[{"name": "data", "emptyDir": {}}], mounts={"data": str(data)}, **GPU)
    declare(site, data, "empty", "scans")
    pods.nodes = [{"status": {"allocatable": {"nvidia.com/gpu": "1"}}}]
    pods.refusal = place
    assert statuses(conformance(site)) == {
        "task": "ok",
        "gpu": "failed",
        "dataset empty": "failed",
        "dataset scans": "ok",
        "network policy": "warning",
    }
    assert [has_gpu(pod) for pod in pods.created] == [False, True, True]
    without_gpu = statuses(conformance(site, "--no-gpu"))
    assert (without_gpu["network policy"], without_gpu["dataset empty"]) == ("warning", "skipped")


@pytest.mark.parametrize(
    ("sees_nodes", "toleration", "expected"),
    [
        (True, {"key": "other", "operator": "Exists"}, "failed"),
        (True, {"key": "ward", "value": "8"}, "failed"),
        (True, {"key": "ward", "value": "7", "effect": "NoSchedule"}, "skipped"),
        (True, {"operator": "Exists"}, "skipped"),
        (False, {}, "warning"),
    ],
)
def test_a_gpu_behind_a_taint_is_busy_only_if_tasks_tolerate_it(sees_nodes, toleration, expected):
    taint = {"key": "ward", "value": "7", "effect": "NoSchedule"}
    nodes = [{"status": {}}, {"spec": {"taints": [taint]}, "status": {"allocatable": {"nvidia.com/gpu": "1"}}}]
    obstacle = "0/2 nodes are available: 1 Insufficient nvidia.com/gpu, 1 node(s) had untolerated taint(s)."
    result = gpu_scheduling.explain(obstacle, PodConfig(image="a:1", **GPU), nodes if sees_nodes else [], [toleration])
    assert result.status == expected


@pytest.mark.extended
def test_the_test_gives_up_its_pod_for_a_real_task_that_has_no_room(pod_site, pods, conformance):
    site = pod_site()
    pods.refusal = lambda pod: "exceeded quota" if pods.pods else ""
    pods.command = lambda name, argv: argv if len(pods.created) > 1 else ["sleep", "600"]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        checks = pool.submit(conformance, site, "--timeout", "120")
        wait_until(lambda: pods.processes, 60)
        assert site.ask(app_of(QUICK)).content["answer"]["done"]
        assert statuses(checks.result()) == {"task": "skipped"}


def test_a_pod_that_the_cluster_refuses_fails_with_the_clusters_reason(pod_site, pods, conformance):
    pods.refusal = lambda pod: "denied by the webhook of ward 7"
    task = conformance(pod_site())["task"]
    assert (task["status"], "ward 7" in task["detail"]) == ("failed", True)


def test_a_runner_ends_although_sigterm_arrived_in_a_finaliser(tmp_path, pods):
    script = """
import runpy, signal
from edge.runner.executors.pods.executor import PodExecutor
class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)
PodExecutor.prepare = lambda self: Garbage()
runpy.run_module("edge.runner", run_name="__main__")
"""
    with sites(tmp_path) as make:
        site = make(start=False, pods=pods.config_for(tmp_path / "site-0"))
        site.start(script=script)
        assert site.process.wait(60) == 143
    assert "Exception ignored" in site.log.read_text()


def test_the_probe_waits_for_a_late_policy_and_concludes_nothing_without_the_runner(tmp_path):
    with contextlib.closing(network_probe.Listener(0)) as allowed, concurrent.futures.ThreadPoolExecutor() as pool:
        denied = network_probe.Listener(0)
        connections = []
        denied.verify_request = lambda request, address: connections.append(address)
        (tmp_path / network_probe.FILE).write_bytes(denied.instructions(waits_for_policy=True))
        result = pool.submit(network_probe.probe, "127.0.0.1", allowed.server_address[1], tmp_path, 60)
        wait_until(lambda: connections)
        denied.close()
        assert result.result() == network_probe.ISOLATED
    assert network_probe.probe("127.0.0.1", allowed.server_address[1], tmp_path, 0.1) == ""
