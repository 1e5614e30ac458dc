"""Which tasks get a GPU pod, and how long pods and their processes are kept."""

import time
from types import SimpleNamespace

import pytest

from edge.request import SiteRequest
from edge.runner.executors.pods import jobs, pool, timing
from edge.runner.executors.pods.pod import PodTask
from edge.runner.task import clientapp
from edge.runner.task.outcome import TaskOutcome
from edge.runner.task.run_step import RunStep
from fl.errors import BusyError, RefusedError
from fl.flower.records import RunFileJob, encode_reply
from fl.flower.wire import messages
from fl.link import task_file
from fl.protocol import operations
from fl.protocol.port import Failure, Reply
from fl.protocol.study import Study
from tests.edge.runner.executors.pods.test_sizing import DEFAULT, cluster, make_site, training  # noqa: F401
from tests.support.inbox import message_for

# ruff: noqa: F811

GPU = {"limits": {"memory": "4Gi", "nvidia.com/gpu": "1"}, "auto_size": False}
SMALL = {"cpu": "100m", "memory": "512Mi"}
STAGES = ("advertise", "share", "mask", "agree", "unmask")


def step_of(operation, stage="", run="a", is_builtin=False):
    job = RunFileJob(request=operation.request(round=1, attempt=1, seed=0, stage=stage), task={}, training={})
    keys = {"run_id": 5, "message_type": "train", "app_digest": "", "is_builtin": is_builtin}
    return RunStep.of(SiteRequest(study=Study(run=run), job=job, **keys), "", {})


PING = step_of(operations.Ping())
SECURE_ROUND = [PING, *(step_of(operations.Train(), stage) for stage in STAGES)]


@pytest.mark.parametrize(
    ("keys", "is_custom"),
    [
        ({"step": step_of(operations.Train(), is_builtin=True)}, False),
        ({"step": step_of(operations.Train())}, True),
        ({"is_check": True}, False),
        ({}, True),
    ],
)
def test_only_custom_code_needs_an_isolated_pod(keys, is_custom):
    task = PodTask(workload=None, received=None, answered=None, beat=None, began=0.0, **keys)
    assert task.runs_custom_code == is_custom


def kinds(cluster, names):
    """A letter for each pod: G with a GPU, c without."""
    limits = (cluster.manifests[name]["spec"]["containers"][0]["resources"]["limits"] for name in names)
    return "".join("G" if "nvidia.com/gpu" in one else "c" for one in limits)


@pytest.fixture
def skip_to(monkeypatch):
    """Set how far the pool's clock is ahead."""
    return lambda s: monkeypatch.setattr(pool, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + s))


@pytest.mark.parametrize("keys", [{}, {"idle_s": 0}])
def test_a_shared_gpu_is_requested_only_for_training_and_one_pod_handles_all_keys(make_site, cluster, skip_to, keys):
    site = make_site(**GPU, **keys)
    for number, step in enumerate(SECURE_ROUND * 2):
        site.run(step)
        assert (kinds(cluster, cluster.statuses), site.executor.holds_gpu) == ("c", False)
        skip_to(3600 * number)
        site.executor.idle()
    assert kinds(cluster, cluster.served) == "cccGcc" * 2
    assert list(cluster.requests.values()) == [SMALL, DEFAULT, DEFAULT]
    (container,) = cluster.manifests[cluster.served[0]]["spec"]["containers"]
    assert {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"} in container["env"]
    site.executor.release(run="a")
    site.executor.idle()
    assert cluster.statuses == {}


def test_a_dedicated_gpu_has_one_pod_for_a_run_of_two_weeks(make_site, cluster, skip_to):
    site = make_site(**GPU, idle_s=600)
    for day in range(15):
        skip_to(86400 * day)
        site.run(*SECURE_ROUND)
        site.executor.idle()
    assert (kinds(cluster, cluster.manifests), kinds(cluster, cluster.statuses)) == ("cG", "G")
    assert cluster.manifests[cluster.served[-1]]["spec"]["activeDeadlineSeconds"] > 86400 * 15
    assert site.executor.gpu_s > 0  # of the stage unmask
    site.executor.release(run="another")
    assert site.executor.holds_gpu
    site.executor.release(run="a")
    assert (cluster.statuses, site.executor.holds_gpu) == ({}, False)


def test_another_run_takes_a_dedicated_gpu_only_if_it_needs_one(make_site, cluster):
    site = make_site(**GPU, idle_s=600)
    site.run(training(1), step_of(operations.Ping(), run="b"), training(2), training(1, "b"))
    assert (kinds(cluster, cluster.served), kinds(cluster, cluster.manifests)) == ("GcGG", "Gc")
    assert [cluster.orders.get(timeout=60) for _ in range(5)][-1] == {"release": ["a"]}
    site.executor.release(run="b")
    assert kinds(cluster, cluster.statuses) == "c"


def test_only_built_in_code_that_runs_no_model_reads_data_without_a_gpu(make_site, cluster):
    site = make_site(**GPU)
    statistics = operations.RunQuery(query={"kind": "statistics"})
    evaluation = operations.RunQuery(query={"kind": "evaluation", "model": "digest"})
    assert site.run(PING, step_of(statistics, "mask", is_builtin=True)) == DEFAULT
    site.run(step_of(evaluation, is_builtin=True), step_of(statistics), step_of(operations.Evaluate(), is_builtin=True))
    assert (kinds(cluster, cluster.served), cluster.statuses) == ("ccGGG", {})


@pytest.mark.parametrize("obstacle", ["quota", "node"])
def test_the_cpu_pod_gives_way_if_only_one_pod_fits(make_site, cluster, monkeypatch, obstacle):
    monkeypatch.setattr(timing, "GIVE_WAY_AFTER_S", 0.0)
    create_secret, delete_pod, secrets = cluster.create_secret, cluster.delete_pod, {}

    def admit(requests):
        if obstacle == "quota" and cluster.statuses:
            raise BusyError("exceeded quota")

    def schedule(secret):
        secrets[secret["metadata"]["name"]] = secret
        create_secret(secret)

    def delete_and_schedule(name, grace_s):
        delete_pod(name, grace_s)
        for pending in [name for name, status in cluster.statuses.items() if "conditions" in status]:
            del cluster.statuses[pending]
            create_secret(secrets[pending])

    cluster.admit, cluster.fits = admit, lambda _: not cluster.statuses
    cluster.create_secret, cluster.delete_pod = schedule, delete_and_schedule
    make_site(**GPU).run(*SECURE_ROUND * 2)
    assert kinds(cluster, cluster.manifests) == "cGcGc"


def test_the_cpu_pod_gets_the_configured_requests_if_a_limit_range_forbids_small_ones(make_site, cluster):
    def admit(requests):
        if requests == SMALL:
            raise RefusedError("minimum cpu usage per Container is 1")

    cluster.admit = admit
    make_site(**GPU).run(*SECURE_ROUND)
    assert kinds(cluster, cluster.served) == "cccGcc"


def test_gpu_pods_take_over_if_no_node_takes_the_cpu_pod(make_site, cluster, monkeypatch):
    monkeypatch.setattr(timing, "CPU_POD_WITHIN_S", 0.0)
    cluster.fits = lambda requests: requests != SMALL
    make_site(**GPU).run(PING, PING)
    assert kinds(cluster, cluster.manifests) == "cGG"


@pytest.mark.parametrize(("failures", "served"), [(1, "cGG"), (2, "cGc")])
def test_gpu_pods_take_over_only_if_an_app_fails_without_a_gpu_and_works_with_one(make_site, cluster, failures, served):
    for _ in range(failures):
        cluster.events.put({"raised": "RuntimeError: No CUDA GPUs are available"})
    make_site(**GPU).run(PING, PING)
    assert kinds(cluster, cluster.served) == served


@pytest.mark.parametrize(("code", "expected"), [("task_failed", True), ("refused", False), (None, False)])
def test_the_error_of_a_run_files_task_counts_as_a_failure_and_a_refusal_does_not(tmp_path, code, expected):
    request = operations.Ping().request(round=0, attempt=1, seed=0)
    reply = Reply(site="a", request=request, failure=code and Failure(code=code, reason="no"))
    parts = messages.split_message(message_for(5, encode_reply(reply)))
    writer = task_file.Writer(tmp_path / "answered")
    writer.add("head", parts.head.SerializeToString())
    writer.add("tree", parts.tree.SerializeToString())
    writer.add("context", b"")
    for key, piece in parts.objects.items():
        writer.add(clientapp.OBJECT + key, piece.deflate())
    writer.finish()
    assert jobs.has_app_failed(TaskOutcome("", "", 0.0, 0, False), tmp_path / "answered") == expected


@pytest.mark.parametrize(
    ("keys", "reuse_key", "stays"),
    [({}, "key", True), ({}, "", False), ({"idle_s": 600}, "key", False), (GPU | {"idle_s": 600}, "key", False)],
)
def test_a_kept_process_survives_an_hour_unless_the_owner_set_idle_s(make_site, skip_to, keys, reuse_key, stays):
    site = make_site(**keys)
    site.attempt(training(1), reuse_key=reuse_key)
    skip_to(3600)
    site.executor.idle()
    assert site.executor.has_pod == stays
    site.executor.release()
    site.executor.idle()
    assert not site.executor.has_pod


def test_a_pod_is_told_to_release_the_process_of_a_run(make_site, cluster):
    site = make_site()
    assert not site.attempt(training(1), reuse_key="key").not_kept
    site.executor.release(run="a")
    site.run(training(1, "b"))
    assert cluster.orders.get()["reuse_key"] == "key"
    assert cluster.orders.get().get("release") == ["a"]
    assert len(cluster.manifests) == 1


def test_a_shared_gpu_keeps_no_process_and_the_outcome_names_the_setting(make_site, cluster):
    outcome = make_site(**GPU).attempt(training(1), reuse_key="key")
    assert outcome.not_kept
    assert outcome.needs_idle_s
    assert cluster.orders.get()["reuse_key"] == ""


def test_only_valid_times_leave_a_pod_and_its_start_is_added(make_site, cluster):
    cluster.events.put({"times": {"training": 2.5, "starting": 1.0, "loading": float("nan"), "Jane Doe": 1.0}})
    times = dict(make_site().attempt(training(1)).times)
    assert times.pop("starting") > 1.0
    assert times == {"training": 2.5, "loading": 0.0}


@pytest.mark.parametrize(("step", "num_pods"), [(PING, 1), (training(1), 2)])
def test_the_check_of_requirements_replaces_a_pod_that_has_only_answered_probes(make_site, cluster, step, num_pods):
    site = make_site()
    site.attempt(step, reuse_key="key")
    app = SimpleNamespace(task="", project=None, digest="a" * 64, bundle=b"")
    site.executor.check_requirements(app, site.home.path / "received", beat=list)
    assert len(cluster.statuses) == num_pods
