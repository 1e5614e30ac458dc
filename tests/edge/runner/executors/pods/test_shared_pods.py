"""Several studies at one site keep their pods, and idle pods give way when there is no room."""

import dataclasses

import pytest

from edge.runner.executors.pods import pool, timing
from edge.runner.executors.pods.failures import PodProblem
from fl.errors import BusyError
from tests.edge.runner.executors.pods.test_gpu_pods import GPU, SECURE_ROUND, kinds
from tests.edge.runner.executors.pods.test_sizing import SMALL, cluster, make_site, training  # noqa: F401

# ruff: noqa: F811


def take_turns(site, runs, steps=(training(1),), reuse_key="key"):  # noqa: B008
    """Give each step to each run. A run's letter is also its app."""
    for step in steps:
        for run in runs:
            assert site.attempt(dataclasses.replace(step, run=run), app=run, reuse_key=reuse_key).failure == ""
            site.executor.idle()


@pytest.mark.parametrize("reuse_key", ["key", ""])
@pytest.mark.parametrize(("keys", "created"), [({}, "cc"), (GPU, "ccGGGG"), (GPU | {"idle_s": 600}, "ccGGGG")])
def test_two_secure_runs_keep_one_cpu_pod_each(make_site, cluster, keys, created, reuse_key):
    take_turns(make_site(**keys), "ab", SECURE_ROUND * 2, reuse_key)
    assert kinds(cluster, cluster.manifests) == created
    assert kinds(cluster, cluster.statuses).count("G") <= 1


def test_a_new_run_replaces_the_pod_of_one_that_has_ended(make_site, cluster):
    take_turns(site := make_site(), "ab")
    site.executor.release(run="a")
    take_turns(site, "c")
    assert list(cluster.statuses) == cluster.served[1:]


@pytest.mark.parametrize("has_quota", [True, False])
def test_only_the_pod_that_was_idle_for_longest_gives_way(make_site, cluster, monkeypatch, has_quota):
    def admit(requests):
        if len(cluster.statuses) >= 3:
            raise BusyError("exceeded quota: tasks, requested: pods=1, used: pods=3, limited: pods=3")

    if has_quota:
        cluster.admit = admit
    else:
        monkeypatch.setattr(pool, "MAX_PODS", 3)
    take_turns(make_site(), "abcade")
    assert list(cluster.statuses) == cluster.served[-3:]
    assert len(cluster.manifests) == 5


@pytest.mark.parametrize(("node", "pods"), [("first", 2), ("second", 1)])
def test_a_slow_start_deletes_only_a_pod_on_another_node(make_site, cluster, monkeypatch, node, pods):
    monkeypatch.setattr(timing, "GIVE_WAY_AFTER_S", 0.0)
    take_turns(site := make_site(), "a")
    start, secrets = cluster.create_secret, []

    def read(name):
        if secrets:
            start(secrets.pop())
        return {"spec": {"nodeName": "first" if name == cluster.served[0] else node}, "status": {"phase": "Pending"}}

    polls = iter([{"spec": {"nodeName": node}, "status": {"phase": "Pending"}}])
    cluster.create_secret = secrets.append
    cluster.pod = lambda name: next(polls, None) or read(name)
    take_turns(site, "b")
    assert len(cluster.statuses) == pods


def test_the_pods_of_two_runs_are_both_resized(make_site, cluster):
    take_turns(make_site(), "ab", map(training, range(1, 8)))
    assert [cluster.requests[name] for name in cluster.statuses] == [SMALL, SMALL]
    assert len(cluster.manifests) == 4


@pytest.mark.parametrize(
    ("detail", "expected"),
    [
        ("0/1 nodes are available: 1 Insufficient nvidia.com/gpu. preemption: not eligible", True),
        ("0/1 nodes are available: 1 Insufficient cpu, 1 Insufficient nvidia.com/gpu.", False),
        ("0/2 nodes are available: 1 Insufficient amd.com/gpu, 1 Too many pods.", False),
        ("exceeded quota: q, requested: requests.nvidia.com/gpu=1, used: requests.nvidia.com/gpu=1", True),
        ("exceeded quota: q, requested: pods=1,requests.nvidia.com/gpu=1, used: pods=4", False),
        ("", False),
    ],
)
def test_a_wait_for_the_gpu_alone_is_told_from_one_that_an_idle_pod_may_cause(detail, expected):
    assert PodProblem("", detail, is_waiting=True).lacks_only_gpu == expected
