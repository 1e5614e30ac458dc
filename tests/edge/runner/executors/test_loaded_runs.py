"""The runner counts and releases the dedicated GPU of a task pod, on a simulated clock."""

import time
from types import SimpleNamespace

import pytest

from edge.runner.config import MESSAGE_LIFE_S
from edge.runner.executors import loaded_runs
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods import timing
from edge.runner.executors.reuse import Reuse
from edge.runner.task.outcome import MessageCancelledError
from edge.spool.inbox import Inbox
from edge.status import loaded_run
from edge.status.usage import Usage
from fl.policy import reloading
from tests.edge.runner.executors.pods.test_gpu_pods import GPU
from tests.edge.runner.executors.pods.test_sizing import cluster, make_site, training  # noqa: F401
from tests.support.waiting import wait_until

# ruff: noqa: F811

RUN_ID = 5


class Runner:
    """Has a budget of an hour, and one run that does not set ``keep_loaded``."""

    def __init__(self, site):
        self.site = site
        self.now_s = time.monotonic()
        self.continuing_runs = {}
        self.ended_runs = set()
        (site.home.path / "runner").mkdir()
        site.home.policy.parent.mkdir(exist_ok=True)
        site.home.policy.write_text("[limits]\ngpu_minutes_per_day = 60")
        Inbox(site.home).store_run(RUN_ID, b"")
        self.kept = loaded_runs.LoadedRuns(site.home, site.executor, self, print, uses_pods=True)

    def train(self, beat=list):
        app = SimpleNamespace(task="", project=None, digest="a" * 64, bundle=b"")
        folder = self.site.home.path
        permit = SimpleNamespace(reuse_key="", reuse=Reuse(), is_withdrawn=bool)
        with self.kept.running(SimpleNamespace(run_id=RUN_ID), training(1), permit):
            self.site.executor.run(
                Execution(app, folder / "received", folder / "answered", beat=beat, step=training(1))
            )

    def has_pod_after(self, seconds, *, continues=None):
        self.now_s += seconds
        if continues is not None:
            self.continuing_runs[RUN_ID] = continues
        self.site.executor.idle()
        self.kept.review()
        return bool(self.site.cluster.statuses)

    def counted_s(self):
        return Usage(self.site.home.usage, reloading.current(self.site.home.policy)).today().gpu_s


@pytest.fixture
def runner(make_site, monkeypatch):
    runner = Runner(make_site(**GPU, idle_s=600))
    monkeypatch.setattr(loaded_runs, "time", SimpleNamespace(monotonic=lambda: runner.now_s))
    return runner


def test_a_pods_gpu_is_counted_between_tasks_until_the_budget_is_spent(runner):
    runner.train()
    task_s = runner.site.executor.gpu_s
    assert runner.has_pod_after(3000, continues=True)
    runner.now_s += 5
    assert runner.kept.gpu_left_s(3600) == pytest.approx(595 - task_s)
    assert not runner.has_pod_after(595, continues=True)
    assert not runner.has_pod_after(1000)
    assert runner.counted_s() == pytest.approx(3600 + task_s)


def test_a_pod_that_starts_after_its_task_was_cancelled_ends_with_the_run(runner, cluster):
    def cancel():
        raise MessageCancelledError

    start_pod = cluster.create_secret
    secrets = []
    cluster.create_secret = secrets.append
    with pytest.raises(MessageCancelledError):
        runner.train(cancel)
    start_pod(*secrets)
    wait_until(lambda: runner.site.executor.holds_gpu)
    assert runner.has_pod_after(2)
    assert loaded_run.read(runner.site.home) == {"gpu_held_by": "a"}
    assert not runner.has_pod_after(2, continues=False)


def test_a_pod_outlasts_an_outage_of_the_centre_for_a_messages_lifetime(runner):
    runner.site.home.policy.write_text("version = 3")
    runner.train()
    assert runner.has_pod_after(MESSAGE_LIFE_S - 1)
    assert not runner.has_pod_after(2)


def test_a_silent_pod_is_deleted_because_its_gpu_is_no_longer_counted(runner, monkeypatch):
    runner.train()
    monkeypatch.setattr(timing, "HEARTBEAT_TIMEOUT_S", -1.0)
    assert not runner.has_pod_after(2)


@pytest.mark.parametrize("cause", ["ended", "withdrawn"])
def test_a_pending_pod_outlasts_a_suspension_but_not_the_run_or_its_approval(runner, cause):
    cancelled = []
    permit = SimpleNamespace(is_withdrawn=bool)
    runner.kept.note_postponed(SimpleNamespace(run_id=RUN_ID), training(1), permit, lambda: cancelled.append(True))
    runner.has_pod_after(86_400, continues=False)
    assert not cancelled
    if cause == "ended":
        runner.ended_runs.add(RUN_ID)
    else:
        permit.is_withdrawn = lambda: True
    runner.has_pod_after(2)
    assert cancelled == [True]


def test_the_pod_of_an_ended_run_is_replaced_although_it_kept_no_process(make_site, cluster):
    runner = Runner(make_site())
    runner.train()
    assert runner.has_pod_after(0, continues=False)
    runner.site.attempt(training(1, "next"), app="b")
    assert list(cluster.statuses) == cluster.served[-1:]
