"""Task pods that wait for what others use. The messages are those of Kubernetes 1.34."""

import dataclasses

import pytest

from edge.runner.executors.pods import timing
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.failures import PodProblem
from edge.runner.executors.pods.pod import Kind
from edge.runner.executors.pods.shortages import Shortages
from edge.runner.task.task_state import TaskState
from edge.status import pending_pod
from fl.causes import Reason
from fl.errors import BusyError
from fl.protocol import pod_room
from fl.worker.state_store import DirectoryStore
from fl.worker.update_slot import PREFIX, UPDATE, Offer
from tests.edge.runner.executors.pods.test_gpu_pods import GPU, SECURE_ROUND, kinds
from tests.edge.runner.executors.pods.test_sizing import IMAGE, cluster, make_site, training  # noqa: F401
from tests.support.waiting import wait_until

# ruff: noqa: F811

NO_GPU = "0/1 nodes are available: 1 Insufficient nvidia.com/gpu. preemption: 0/1 nodes are available: 1 "
BUSY = NO_GPU + "No preemption victims found for incoming pod."
TOO_LARGE = NO_GPU + "Preemption is not helpful for scheduling."
CORDONED = "0/1 nodes are available: 1 node(s) were unschedulable."
QUOTA = "exceeded quota: q, requested: requests.memory=1Gi, used: requests.memory=1Gi, limited: requests.memory="
ROUND = [dataclasses.replace(step, awaits_room=True, trains=step.trains and not step.is_ping) for step in SECURE_ROUND]
PING, _, _, MASK, *_ = ROUND


@pytest.mark.parametrize(
    ("message", "gpus", "minor", "has_started", "expected"),
    [
        (BUSY, "1", 20, False, "gpu"),
        (BUSY, "0", 20, True, ""),
        (BUSY, None, 34, False, "gpu"),
        (TOO_LARGE, None, 34, False, ""),
        (BUSY, None, 33, False, ""),
        (BUSY, None, 33, True, "gpu"),
        (BUSY.replace("nvidia.com/gpu", "cpu"), None, 34, False, "node"),
        (CORDONED, None, 34, True, "node"),
        (CORDONED, None, 34, False, ""),
        ("0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector.", "1", 34, True, ""),
        ('0/1 nodes are available: persistentvolumeclaim "data" not found.', "1", 34, True, ""),
        (QUOTA + "1500Mi", None, 34, False, "quota"),
        (QUOTA + "1000Mi", None, 34, True, ""),
    ],
)
def test_only_a_shortage_that_can_end_is_waited_for(cluster, message, gpus, minor, has_started, expected):
    cluster.allocatable = lambda selector: gpus and [{"nvidia.com/gpu": gpus}]
    cluster.version = lambda: (1, minor)
    shortages = Shortages(cluster, PodConfig(image=IMAGE, **GPU))
    shortages.largest_started = Kind.FULL if has_started else Kind.SMALL
    assert shortages.awaited(PodProblem("", message, is_waiting=True), Kind.FULL) == expected


class Colleague:
    """Keeps GPU pods from starting, until ``leave``."""

    def __init__(self, cluster, awaited):
        self._cluster = cluster
        self._awaited = awaited
        self._secrets = []
        self._create_pod = cluster.create_pod
        self._start = cluster.create_secret
        cluster.create_pod = self._admit
        cluster.create_secret = self._schedule

    def _admit(self, manifest):
        if self._awaited == "quota" and "nvidia.com/gpu" in manifest["spec"]["containers"][0]["resources"]["limits"]:
            raise BusyError(QUOTA + "1Gi")
        return self._create_pod(manifest)

    def _schedule(self, secret):
        name = secret["metadata"]["name"]
        if not self._awaited or kinds(self._cluster, [name]) == "c":
            self._start(secret)
            return
        cause = {"reason": "SchedulingGated"} if self._awaited == "queue" else {"message": BUSY}
        self._cluster.statuses[name] = {"conditions": [{"type": "PodScheduled", "status": "False", **cause}]}
        self._secrets.append(secret)

    def leave(self, site):
        self._awaited = ""
        for secret in self._secrets:
            self._start(secret)
        wait_until(lambda: site.executor.idle() or not pending_pod.read(site.home).by_reservation, 60, "room")


@pytest.fixture
def site(make_site, tmp_path, monkeypatch):
    monkeypatch.setattr(timing, "POLL_RESERVED_S", 0.0)
    (tmp_path / "runner").mkdir()
    return make_site(**GPU)


def reach_start_limit(site, step=MASK):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(site.executor._monitor, "_start_within_s", 0.05)
        return site.attempt(step)


@pytest.mark.parametrize("awaited", ["gpu", "quota", "queue"])
def test_a_postponed_task_keeps_its_place_and_its_pod_serves_the_next_attempt(site, cluster, awaited):
    colleague = Colleague(cluster, awaited)
    outcome = reach_start_limit(site)
    assert Reason(outcome.failure, outcome.cause) == pod_room.reason_for(awaited)
    site.executor.release(run="a")  # the run is suspended
    site.executor.idle()
    assert (pending_pod.read(site.home), site.executor.holds_gpu) == (pending_pod.Awaited("", awaited), False)
    assert site.attempt(PING).failure == pod_room.reason_for(awaited).text
    site.run(dataclasses.replace(PING, run="needs no GPU"))

    colleague.leave(site)
    site.run(*ROUND)
    assert kinds(cluster, cluster.manifests).count("G") == 1
    assert "G" not in kinds(cluster, cluster.statuses)


def test_the_pending_pod_is_deleted_with_the_last_run_that_waits_for_it(site, cluster):
    Colleague(cluster, "gpu")
    first = reach_start_limit(site)
    second = site.attempt(dataclasses.replace(MASK, run="b"))
    first.cancel_reservation()
    assert kinds(cluster, cluster.statuses) == "G"
    second.cancel_reservation()
    assert (cluster.statuses, pending_pod.read(site.home)) == ({}, pending_pod.Awaited())


def test_a_gpu_is_given_back_if_the_run_does_not_continue(site, cluster, monkeypatch):
    monkeypatch.setattr(timing, "RESERVED_FOR_S", 0.0)
    colleague = Colleague(cluster, "gpu")
    reach_start_limit(site)
    colleague.leave(site)
    site.executor.idle()
    assert cluster.statuses == {}


@pytest.mark.parametrize(
    ("keys", "step"), [({"start_within_s": 601}, MASK), ({"wait_for_room": False}, MASK), ({}, training(1))]
)
def test_a_task_fails_at_the_start_limit_unless_both_the_site_and_the_run_wait(make_site, cluster, keys, step):
    Colleague(cluster, "gpu")
    outcome = reach_start_limit(make_site(**GPU, **keys), step)
    assert "no node can take its pod" in outcome.failure
    assert (outcome.cancel_reservation, cluster.statuses) == (None, {})


@pytest.mark.parametrize(("fits", "served"), [(True, "c"), (False, "cG")])
def test_a_kept_update_is_masked_without_the_gpu(site, cluster, tmp_path, fits, served):
    store = DirectoryStore(tmp_path / "state")
    Offer(max_bytes=2**40).write(store)
    store.write(UPDATE, [b"encrypted"])
    if not fits:
        cluster.events.put({"raised": "the kept update does not fit this attempt"})
    assert not site.attempt(MASK, state=TaskState(store, frozenset([PREFIX]))).failure
    assert kinds(cluster, cluster.served) == served
    assert Offer.read(store) == Offer(max_bytes=256 * 2**20, may_train=not fits)
