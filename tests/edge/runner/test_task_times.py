"""The owner always sees a task's times, and the centre only those of an unprotected run."""

import numpy as np
import pytest

from edge.home import TASKS_LOG, Home
from edge.runner.executors.reuse import Reuse
from edge.runner.task.outcome import TaskOutcome
from edge.runner.task.run_step import RunStep
from edge.runner.task_timer import TaskTimer
from edge.spool import studies
from edge.status import round_times
from edge.status.round_times import Recorder, SiteRound
from fl.flower import records
from fl.flower.wire import bundles
from fl.protocol.port import Request
from fl.protocol.study import Study
from tests.support import egress
from tests.support.policies import opened
from tests.support.probe_apps import PROJECT

TASK = b"""
import time
from fl.tasks.builtin.digits import Digits

class Slow(Digits):
    def train_data(self, site):
        time.sleep(0.2)
        return super().train_data(site)

    def fit(self, model, data, training, seed):
        time.sleep(0.3)
        return {"loss": 0.0}
"""
FILES = {"pyproject.toml": PROJECT.replace("probe_app:app", "fl.flower.client_app:app").encode(), "slow.py": TASK}


@pytest.mark.extended
@pytest.mark.parametrize("policy", ["", "[data]\nsecagg_only = true\n"])
def test_times_leave_with_a_log_entry_unless_the_policy_withholds_them(site, policy):
    home = Home(site.home)
    run_id = 600 + len(policy)
    site.policy.write_text(opened(policy))
    studies.store(home, run_id, Study(run=f"run-{run_id}"))
    request = Request(phase="train", round=1, attempt=1, seed=1)
    job = records.RunFileJob(request=request, task={"name": "slow:Slow", "network": "linear"}, training={})
    model = records.pack({"1.weight": np.zeros((10, 64), np.float32), "1.bias": np.zeros(10, np.float32)})
    message = site.ask(bundles.pack(FILES), records.encode_job(job, model), run_id=run_id)
    reply = records.decode_reply("", request, message.content)
    assert (reply.failure, reply.arrays["1.bias"].shape) == (None, (10,))

    site.wait_said(f"run {run_id}, train")
    saved = round_times.read(home)[0]
    assert (saved.run, saved.round) == (f"run-{run_id}", 1)
    assert saved.parts_s["loading"] >= 0.2
    assert saved.parts_s["training"] >= 0.3
    assert ", training " in (site.home / TASKS_LOG).read_text().splitlines()[-1]
    if policy:
        assert reply.report.keys().isdisjoint({"times", "process"})
    else:
        assert reply.report["times"]["training"] == saved.parts_s["training"]
        assert {f"seconds = {reply.report['times']}", "process = needs_keep_loaded"} <= {
            *egress.entries(home)[-1]["figures"]
        }


@pytest.mark.parametrize(
    ("reuse", "result", "process"),
    [
        (Reuse(), {}, "needs_keep_loaded"),
        (Reuse(latent_obstacle="warm_apps"), {}, "ended"),
        (Reuse(is_allowed=True), {}, "kept"),
        (Reuse(is_allowed=True), {"needs_idle_s": True}, "needs_idle_s"),
        (Reuse(is_allowed=True), {"not_kept": "too large"}, "needs_keep_loaded"),
        (Reuse(is_allowed=True, is_requested=True), {"not_kept": "old image"}, "ended"),
    ],
)
def test_the_report_names_the_setting_that_would_keep_the_process(reuse, result, process):
    timer = TaskTimer()
    outcome = TaskOutcome("", "", 0.0, 0, False, times={"training": 0.0}, **result)
    timer.note_execution(outcome, RunStep(run="a", trains=True), reuse)
    assert timer.report()["process"] == process


def test_the_status_adds_up_the_tasks_of_the_last_round_that_trained(tmp_path):
    home = Home(tmp_path)
    (tmp_path / round_times.FILE).write_text("[1")
    recorder = Recorder(home)
    shown = []
    for number in (1, 2):
        keys = SiteRound(run="a", round=number, parts_s={"starting": 1.0})
        mask = SiteRound(run="a", round=number, parts_s={"loading": 20.0, "training": 5.0}, not_kept="why")
        recorder.add(keys, starts_round=True, trains=False)
        assert [saved.round for saved in round_times.read(home)] == list(range(1, number))
        recorder.add(mask, starts_round=False, trains=True)
        recorder.add(keys, starts_round=False, trains=False)
        shown += map(round_times.describe, round_times.read(home))
    times = "27.0 s (starting 2.0 s, loading 20.0 s, training 5.0 s)"
    assert shown == [f"run a, round 1: {times}", f"run a, round 2: {times}; each task starts a new process: why"]
