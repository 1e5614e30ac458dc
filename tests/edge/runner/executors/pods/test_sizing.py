"""Right-sizing: the recommendation, and how the pod executor applies and reverts it."""

import contextlib
import queue
import threading
from base64 import b64decode
from types import SimpleNamespace

import pytest
from flwr.app import ConfigRecord, RecordDict

from edge.home import Home
from edge.link import show
from edge.request import SiteRequest
from edge.runner.config import Limits
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods import executor, timing
from edge.runner.executors.pods.client import OrphanedError, RunnerClient, TaskCancelledError
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.sizing import Sizer
from edge.runner.executors.pods.spec import Owner
from edge.runner.task.run_step import RunStep
from edge.status import pod_usage
from fl.config import load
from fl.errors import BusyError, RefusedError
from fl.flower.records import RunFileJob
from fl.flower.wire import messages
from fl.protocol.port import Request
from fl.protocol.study import Study
from tests.edge.runner.executors.pods.test_pods import IMAGE, container, write_message
from tests.support.inbox import message_for
from tests.support.local_pods import runner_keys
from tests.support.waiting import wait_until

DEFAULT = {"cpu": "1", "memory": "1Gi"}
SMALL = {"cpu": "100m", "memory": "352Mi"}
"""For 300 MiB and no CPU time: 345 MiB rounded up to a multiple of 16, and the minimum."""


def training(number, run="a", **keys):
    return RunStep(**{"run": run, "round": number, "starts_round": True, "trains": True} | keys)


def sizer_for(home, **keys):
    return Sizer(load(PodConfig, {"image": IMAGE, "auto_size": True} | keys), Home(home), print)


def measure(sizer, rounds=(1, 2, 3), run="a", memory_mib=300, cpu_s=4.2):
    for number in rounds:
        sizer.record(training(number, run), sizer.requests(run), memory_mib=memory_mib, cpu_s=cpu_s, busy_s=10)


def test_a_run_gets_its_peak_memory_with_a_margin_and_its_mean_cpu_after_three_rounds(tmp_path):
    sizer = sizer_for(tmp_path)
    measure(sizer, [1, 2, 2], memory_mib=200, cpu_s=2)
    sizer.record(training(3, trains=False), DEFAULT, memory_mib=300, cpu_s=2, busy_s=10)
    assert sizer.requests("a") == DEFAULT
    measure(sizer, [3], memory_mib=200, cpu_s=13)
    assert sizer.requests("a") == sizer_for(tmp_path).requests("a") == {"cpu": "450m", "memory": "352Mi"}
    assert sizer.requests("another") == DEFAULT


def test_a_pod_that_is_starved_by_its_lower_cpu_request_does_not_lower_it_further(tmp_path):
    measure(sizer := sizer_for(tmp_path))
    measure(sizer, range(4, 20), memory_mib=400, cpu_s=0.1)
    assert sizer.requests("a") == {"cpu": "450m", "memory": "464Mi"}


@pytest.mark.parametrize(
    ("keys", "memory_mib", "cpu_s", "expected"),
    [
        ({}, 1e9, 1e9, {"cpu": "1", "memory": "4Gi"}),
        ({}, 1, 0, {"cpu": "100m", "memory": "128Mi"}),
        ({}, 0, 0, DEFAULT),
        ({"limits": {"cpu": "2.5", "memory": "2G"}}, 1800, 20, {"cpu": "2000m", "memory": "2G"}),
        ({"limits": {}}, 3000, 30, DEFAULT),
        ({"limits": {}, "requests": {}}, 300, 5, {}),
        ({"limits": {"memory": "100Mi"}, "requests": {}}, 50, 5, {"memory": "100Mi"}),
        ({"requests": DEFAULT | {"nvidia.com/gpu": "1"}}, 300, 0, SMALL | {"nvidia.com/gpu": "1"}),
        ({"limits": {"cpu": "1000m", "memory": "1024Mi"}}, 300, 5, DEFAULT),
        ({"limits": DEFAULT, "requests": {}}, 300, 5, {}),
        ({"auto_size": False}, 300, 5, DEFAULT),
    ],
)
def test_requests_respect_the_owners_limits_devices_and_qos_class(tmp_path, keys, memory_mib, cpu_s, expected):
    measure(sizer := sizer_for(tmp_path, **keys), memory_mib=memory_mib, cpu_s=cpu_s)
    assert sizer.requests("a") == expected


def test_only_recent_runs_are_stored_and_a_revert_survives_a_restart(tmp_path):
    measure(sizer := sizer_for(tmp_path))
    sizer.revert("a", "its pod was evicted")
    for number in range(40):
        measure(sizer, [number], run=f"run-{number}")
        measure(sizer, [number + 4])
    assert [usage.run for usage in pod_usage.read(Home(tmp_path))] == ["a", *(f"run-{n}" for n in range(39, 8, -1))]
    assert sizer_for(tmp_path).requests("a") == DEFAULT


@pytest.mark.parametrize("text", ["", "[{", "7", "[7]", '[{"run": "a", "rounds": "many"}]', '{"run": "a"}'])
def test_a_damaged_file_restarts_the_measurement(tmp_path, text):
    Home(tmp_path).pod_usage.write_text(text)
    measure(sizer := sizer_for(tmp_path), [1])
    assert sizer.requests("a") == DEFAULT
    assert [usage.rounds for usage in pod_usage.read(Home(tmp_path))] == [1]


def test_the_status_shows_the_recommendation_and_whether_it_is_applied(tmp_path):
    (tmp_path / "site.toml").write_text('id = "berlin"\ngateways = ["fl.example.org:443"]\npods = "/etc/pods.toml"')

    def rows():
        return [text for name, text in show.rows(show.status_now(Home(tmp_path)), 0) if name == "pod requests"]

    assert rows() == []
    measure(sizer_for(tmp_path, auto_size=False))
    recommended = "run a: recommended cpu 450m, memory 352Mi (peak 300 MiB in 3 rounds); "
    assert rows() == [recommended + "not applied, because auto_size is off"]
    sizer_for(tmp_path).revert("b", "its pod was evicted")
    assert rows() == ["run b: keeps the configured requests, because its pod was evicted", recommended + "applied"]


@pytest.mark.parametrize(
    ("kind", "job", "records", "expected"),
    [
        ("train", ("train", 4, ""), {}, (4, True, True, False)),
        ("evaluate", ("evaluate", 4, ""), {}, (4, False, False, False)),
        ("train", ("secagg", 4, "advertise"), {}, (4, True, False, True)),
        ("train", ("secagg", 4, "mask"), {}, (4, False, True, True)),
        ("train", ("secagg", 4, "unmask"), {}, (4, False, False, True)),
        ("train", ("secagg", 0, "mask"), {}, (0, False, False, True)),
        ("train.custom", None, {}, (None, True, True, False)),
        ("train", None, {"fedfleet.secagg": "share"}, (None, False, False, True)),
        ("train", None, {"secaggplus_configs": "setup"}, (None, True, False, True)),
        ("train", None, {"secaggplus_configs": "collect_masked_vectors"}, (None, False, True, True)),
    ],
)
def test_a_message_is_placed_in_its_round(kind, job, records, expected):
    if job:
        job = RunFileJob(
            request=Request(phase=job[0], round=job[1], stage=job[2], attempt=1, seed=0), task={}, training={}
        )
    message = message_for(5, RecordDict({name: ConfigRecord({"stage": stage}) for name, stage in records.items()}))
    objects = {key: piece.deflate() for key, piece in messages.split_message(message).objects.items()}
    request = SiteRequest(study=Study(run="heart"), run_id=5, message_type=kind, app_digest="", job=job)
    step = RunStep.of(request, message.object_id, objects)
    assert (step.run, step.round, step.starts_round, step.trains, step.is_secure) == ("heart", *expected)


class ScriptedCluster:
    """A cluster whose pods are threads that speak the agent's protocol, and report what a test chooses."""

    namespace = "fl-tasks"

    def __init__(self, folder):
        self.folder, self.requests, self.statuses = folder, {}, {}
        self.served, self.threads = [], []
        self.orders, self.manifests = queue.SimpleQueue(), {}
        self.usage = {"memory_mib": 300, "cpu_s": 0}
        self.events = queue.SimpleQueue()
        """For each of the next tasks: more keys of its outcome, or the ``status`` with which its pod ends."""
        self.admit = lambda requests: None
        self.fits = lambda requests: True

    def may(self, verb, resource, namespace=None):
        return namespace is None

    def owner(self, name):
        return Owner("ServiceAccount", name, "uid")

    def pods(self, selector):
        return []

    def allocatable(self, selector):
        return None

    def version(self):
        return 1, 34

    def warnings(self, name):
        return []

    def pod(self, name):
        return {"status": self.statuses[name]}

    def create_pod(self, manifest):
        (task,), name = manifest["spec"]["containers"], manifest["metadata"]["name"]
        assert task["resources"]["limits"]["memory"] == "4Gi"
        self.admit(task["resources"]["requests"])
        self.requests[name], self.address = task["resources"]["requests"], task["args"][1]
        self.manifests[name] = manifest
        return {"metadata": {"uid": "uid"}}

    def create_secret(self, manifest):
        name = manifest["metadata"]["name"]
        if not self.fits(self.requests[name]):
            self.statuses[name] = {"conditions": [{"type": "PodScheduled", "status": "False"}]}
            return
        self.statuses[name] = {"phase": "Running"}
        for key, content in manifest["data"].items():
            (self.folder / key).write_bytes(b64decode(content))
        self.threads.append(threading.Thread(target=self._serve, args=(name, RunnerClient(self.address, self.folder))))
        self.threads[-1].start()

    def delete_pod(self, name, grace_s):
        self.statuses.pop(name, None)

    def _serve(self, name, client):
        with contextlib.suppress(TaskCancelledError, OrphanedError), contextlib.ExitStack() as stack:
            stack.callback(client._close)
            while True:
                if (order := client.ask()) is None:
                    continue
                self.orders.put(order)
                if "release" in order:
                    continue
                client.fetch(order["number"], "received", self.folder / "fetched")
                self.served.append(name)
                event = {} if self.events.empty() else self.events.get()
                if "status" in event:
                    self.statuses[name] = {"phase": "Failed"} | event["status"]
                    return
                client.upload(order["number"], "answered", self.folder / "fetched")
                client.post_status(order["number"], "outcome", self.usage | event)


class Site:
    def __init__(self, folder, cluster, **keys):
        keys = {"image": IMAGE, "auto_size": True, **runner_keys()} | keys
        self.home, self.cluster = Home(folder), cluster
        self.executor = executor.PodExecutor(
            cluster, load(PodConfig, keys), Limits(), 1, site="a", home=folder, work=folder / "work", say=print
        )
        write_message(folder / "received", "a" * 64)

    def attempt(self, step, app="a", **options):
        app, folder = SimpleNamespace(task="", project=None, digest=app * 64, bundle=b""), self.home.path
        outcome = self.executor.run(
            Execution(app, folder / "received", folder / "answered", beat=list, step=step, **options)
        )
        self.executor.settle()
        if (pod := self.executor._pool.replacement) and self.cluster.statuses[pod.name].get("phase"):
            wait_until(lambda: pod.session.last_request_at, 60, "the replacement did not start")
        return outcome

    def run(self, *steps):
        """Run tasks, and return the requests of the last one's pod."""
        assert [self.attempt(step).failure for step in steps] == [""] * len(steps)
        return self.cluster.requests[self.cluster.served[-1]]

    def train(self, *rounds):
        return self.run(*map(training, rounds))

    @property
    def reverted(self):
        return pod_usage.read(self.home)[0].reverted


@pytest.fixture
def cluster(tmp_path):
    return ScriptedCluster(tmp_path)


@pytest.fixture
def make_site(tmp_path, cluster, monkeypatch):
    for name in ("TICK_S", "POLL_STARTING_S", "POLL_RUNNING_S", "QUOTA_RETRY_S"):
        monkeypatch.setattr(timing, name, 0.01)
    monkeypatch.setattr(timing, "RESIZE_WITHIN_S", 0.0)
    with contextlib.ExitStack() as stack:

        def make(**keys):
            site = Site(tmp_path, cluster, **keys)
            stack.callback(site.executor.close)
            return site

        yield make
    for thread in cluster.threads:
        thread.join()
    assert cluster.statuses == {}


def test_a_warm_pod_is_replaced_between_secure_rounds_and_never_during_one(make_site, cluster):
    site = make_site()
    for number in range(1, 6):
        stages = [training(number, starts_round=n == 0, trains=n == 2, is_secure=True) for n in range(5)]
        assert site.run(*stages) == (DEFAULT if number <= 3 else SMALL)
        assert len(set(cluster.served[-5:])) == 1
    assert (len(cluster.requests), len(cluster.statuses)) == (2, 1)


def test_a_pod_grows_with_its_run_and_has_the_configured_requests_while_runs_share_it(make_site, cluster):
    site = make_site()
    assert site.train(1, 2, 3, 4, 5) == SMALL
    cluster.usage["memory_mib"] = 1000
    assert site.train(6, 7, 8) == SMALL | {"memory": "1152Mi"}
    assert site.run(*(training(number, run) for number in range(9, 15) for run in "ba")) == DEFAULT
    assert len(cluster.requests) == 4


@pytest.mark.parametrize(
    ("keys", "is_secure", "expected"),
    [
        ({}, False, SMALL),
        ({}, True, DEFAULT),
        ({"queue": "training"}, False, DEFAULT),
        ({"limits": {"memory": "4Gi", "nvidia.com/gpu": "1"}, "idle_s": 60}, False, DEFAULT),
        ({"limits": {"memory": "4Gi", "nvidia.com/gpu": "1"}}, True, SMALL),
    ],
)
def test_without_room_for_two_pods_a_warm_pod_is_given_up_only_if_that_is_safe(
    make_site, cluster, keys, is_secure, expected
):
    cluster.fits = lambda _: not cluster.statuses
    site = make_site(**keys)
    assert site.run(*(training(number, is_secure=is_secure) for number in range(1, 7))) == expected
    assert len(cluster.statuses) <= 1


@pytest.mark.parametrize(
    ("event", "reverted"),
    [
        ({"status": {"reason": "Evicted", "message": "The node was low on resource: memory."}}, "its pod was evicted"),
        ({"status": container(terminated={"reason": "OOMKilled"})}, "its pod was killed for lack of memory"),
        ({"oom_kills": 1, "failure": "killed"}, "a process in its pod was killed for lack of memory"),
    ],
)
def test_an_eviction_or_oom_kill_reverts_the_requests_and_costs_no_retry(make_site, cluster, event, reverted):
    site = make_site(retries=0)
    assert site.train(1, 2, 3, 4, 5) == SMALL
    cluster.events.put(event)
    assert site.train(6) == site.train(7, 8, 9, 10) == DEFAULT
    assert site.reverted == reverted
    cluster.events.put(event)
    assert site.attempt(training(11)).failure


def test_a_reclaimed_node_does_not_revert_the_requests(make_site, cluster):
    site = make_site(idle_s=0)
    site.train(1, 2, 3)
    cluster.events.put({"status": {"reason": "Terminated"}})
    assert (site.train(4), site.reverted) == (SMALL, "")


@pytest.mark.parametrize(
    ("idle_s", "memory_mib", "error"),
    [(0, 300, RefusedError), (60, 300, RefusedError), (0, 3000, BusyError), (0, 3000, None)],
    ids=["LimitRange", "LimitRange and a warm pod", "ResourceQuota", "no large node"],
)
def test_requests_that_the_cluster_does_not_accept_fail_no_task(make_site, cluster, idle_s, memory_mib, error):
    def admit(requests):
        if error and requests != DEFAULT:
            raise error("forbidden")

    cluster.admit, cluster.fits = admit, lambda requests: requests == DEFAULT
    cluster.usage["memory_mib"] = memory_mib
    site = make_site(idle_s=idle_s)
    assert site.train(1, 2, 3, 4, 5) == DEFAULT
    assert site.reverted.startswith("the cluster")


def test_invalid_figures_from_a_pod_are_ignored(make_site, cluster):
    site = make_site(idle_s=0)
    for number, value in enumerate([float("nan"), float("inf"), -1, 10**400, "9", True, None, [1]], 1):
        cluster.usage = dict.fromkeys(("memory_mib", "cpu_s", "oom_kills", "passed_s"), value)
        assert site.train(number) == DEFAULT
    assert pod_usage.read(site.home) == []
