"""Executions from trigger to release, with real training and evaluation at in-process sites."""

import asyncio
import contextlib
import json

import pytest

from fl.errors import BusyError, StorageError
from fl.journal.event_log import Clock, Journal
from fl.runfile import RunConfig
from server import backup
from server.actions import Actions, recovery
from server.home import Home
from server.pipelines import executor, stages
from server.registry.registrar import Registrar
from server.retention import policy
from server.settings.retention import RetentionConfig
from server.store import audit
from server.store.backends import VARIABLE
from server.store.tables import Rollout, Site
from tests.support import members
from tests.support.pipelines import ADA, COMPARES, PASSES, PROJECT, ROOT, RUN, Centre
from tests.support.policies import opened
from tests.support.rounds.working import WorkingSites

UNTRAINED = RUN | {"training": {"learning_rate": 1e-5}}
FULL = {"min_new_data": 0.1, "gate": PASSES | COMPARES, "promote": "production"}


def stages_of(execution):
    return [run.stage for run in execution.runs]


def train_models(centre, count):
    """Register models without an alias, through another pipeline."""
    centre.apply("other")
    return [centre.execute("other").model for _ in range(count)]


def release(centre, model, number):
    texts = dict.fromkeys(("digest", "document", "key", "signature", "by"), "")
    with centre.store.write() as session:
        facts = {"project": PROJECT, "alias": "production", "state": "completed", "created_s": 1, "changed_s": 1}
        session.add(Rollout(model=model, number=number, **facts, **texts))


def test_a_pipeline_retrains_from_its_alias_only_after_the_data_has_grown(centre):
    centre.apply(**FULL, warm_start="production")
    first, unchanged = centre.execute(), centre.execute()
    assert (first.state, stages_of(first), centre.alias()) == ("succeeded", ["data_check", "train", "gate"], 1)
    assert (unchanged.state, stages_of(unchanged)) == ("skipped", ["data_check"])
    centre.write_data(300)
    grown = centre.execute()
    assert (grown.state, grown.model, grown.previous_model, centre.alias()) == ("succeeded", 2, 1, 2)
    trainings = [run for run in centre.runs() if run.category == "training"]
    assert not trainings[0].run_file["run"].get("initial_model")
    assert trainings[1].run_file["run"]["initial_model"].endswith("models/1.safetensors")
    assert {(run.project, run.submitted_by) for run in centre.runs()} == {(PROJECT, "ada")}
    assert [centre.execute().state, centre.execute(force=True).state] == ["skipped", "succeeded"]


@pytest.mark.parametrize("key", ["against", "warm_start"])
def test_a_mistyped_alias_fails_the_execution_before_any_run(centre, key):
    centre.apply(**FULL, **{key: "prodution"})
    failed = centre.execute()
    assert (failed.state, stages_of(failed), centre.alias()) == ("failed", [], None)
    assert f"{key} names the alias prodution, which does not exist" in failed.reason


def test_a_worse_model_of_another_architecture_is_rejected_and_not_trained_again(centre):
    centre.apply(**FULL)
    centre.execute()
    centre.write_data(300)
    worse = UNTRAINED | {"task": RUN["task"] | {"hidden": [3]}}
    centre.apply(**FULL | {"gate": COMPARES}, run=worse)
    rejected = centre.execute()
    assert (rejected.state, rejected.model, centre.alias()) == ("rejected", 2, 1)
    assert rejected.reason.startswith("model 2: against.accuracy is -0.")
    assert [details["passed"] for details in centre.audited("pipeline.gate")] == [True, False]
    assert centre.execute().state == "skipped"


def test_worst_site_needs_an_enrolled_site_that_is_offline_unless_min_sites_allows_fewer(centre):
    for site in (*centre.sites, "cork"):
        members.join(centre.centre, site)
    gate, run = {"worst_site": PASSES["sites"]}, RUN | {"round": {"rejoin_s": 0}}
    centre.apply(**FULL | {"gate": gate}, run=run)
    rejected = centre.execute()
    assert (rejected.state, centre.alias()) == ("rejected", None)
    assert rejected.reason.endswith("must be at least 0.8 with 3 sites (min_sites); the verdict lacks cork")
    centre.apply(**FULL | {"gate": gate | {"min_sites": 2}}, run=run)
    assert centre.execute().reason == "model 2 was promoted to production; the verdict lacks cork"


def test_an_outdated_site_is_offline_for_a_running_execution_and_refuses_the_next(centre):
    for site in (*centre.sites, "cork"):
        members.join(centre.centre, site)
    definition = {"run": RUN | {"round": {"rejoin_s": 0}}, "gate": PASSES, "promote": "production"}
    centre.apply(**definition)
    centre.trigger()
    centre.reconcile()
    with centre.store.write() as session:
        session.query(Site).filter_by(id="cork").one().report = '{"facts":{"fedfleet":"0.5.0"}}'
    centre.settle()
    assert centre.last().reason == "model 1 was promoted to production; the verdict lacks cork"

    (change,) = centre.actions.pipelines.apply(ADA, PROJECT, {"p": definition}).changes
    assert "cork needs an upgrade, so an execution would fail now" in change.warnings
    refused = centre.execute()
    assert refused.state == "failed"
    assert refused.reason.startswith("cork needs an upgrade, and would get no request")


def test_worst_site_needs_a_site_that_reported_no_dataset_when_the_training_started(centre):
    for site in (*centre.sites, "cork"):
        members.join(centre.centre, site)
        with centre.store.write() as session:
            report = json.dumps({"datasets": [{"name": "wards"}] * (site != "cork")})
            session.query(Site).filter_by(id=site).one().report = report
    run = RUN | {"run": RUN["run"] | {"dataset": "wards"}, "round": {"rejoin_s": 0}}
    centre.apply(run=run, gate={"worst_site": PASSES["sites"]}, promote="production")
    assert centre.execute().reason.endswith("with 3 sites (min_sites); the verdict lacks cork")
    assert centre.alias() is None


def test_a_missing_site_that_the_gate_does_not_need_does_not_repeat_a_rejected_training(centre):
    for site in (*centre.sites, "cork"):
        members.join(centre.centre, site)
    centre.apply(**FULL | {"gate": {"sites": {"loss": {"at_most": 0}}}})
    assert centre.execute().reason.endswith("must be at most 0; the verdict lacks cork")
    assert centre.execute().state == "skipped"


def test_a_pipeline_without_training_records_the_deployed_models_accuracy(centre):
    centre.apply(model="production", gate=PASSES)
    assert centre.execute().reason.startswith("project heart has no alias production")
    centre.actions.models.set_alias(ADA, "production", *train_models(centre, 1))
    before = centre.execute()
    centre.write_data(200, flipped=True)
    after = centre.execute()
    assert (before.state, after.state, after.model, stages_of(after)) == ("succeeded", "rejected", 1, ["gate"])
    assert after.metrics["accuracy"] == pytest.approx(1 - before.metrics["accuracy"], abs=0.1)
    assert (centre.alias(), centre.pipeline().failures) == (1, 0)


@pytest.mark.extended
@pytest.mark.parametrize("moves", [1, stages.MAX_GATE_ATTEMPTS])
def test_the_gate_is_repeated_if_the_alias_moves_meanwhile(centre, moves):
    others = train_models(centre, 2)
    centre.apply(gate=COMPARES, promote="production")
    centre.actions.models.set_alias(ADA, "production", others[1])
    centre.trigger()
    centre.settle(before="gate")
    for move in range(moves):
        centre.actions.models.set_alias(ADA, "production", others[move % 2])
        centre.serve()
        centre.reconcile()
    centre.settle()
    gates = [run.title for run in centre.runs() if run.category == "evaluation"]
    if moves == 1:
        assert gates == ["evaluate-3-2", "evaluate-3-1"]
        assert (centre.last().state, centre.last().previous_model, centre.alias()) == ("succeeded", 1, 3)
    else:
        assert (centre.last().state, len(gates), centre.alias()) == ("failed", 3, 1)
        assert centre.last().reason == "production moved to model 1 during the gate, which was attempted 3 times"


def test_an_alias_that_moves_between_verdict_and_promotion_is_not_overwritten_unchecked(centre):
    (other,) = train_models(centre, 1)
    centre.apply(gate=COMPARES, promote="production", run=UNTRAINED)
    centre.trigger()
    centre.reconcile()
    centre.serve()
    while centre.last().stage != "promote":  # without a baseline, the gate passes at once
        assert centre.executor.tick()
    centre.actions.models.set_alias(ADA, "production", other)
    centre.settle()
    assert (centre.last().state, centre.alias()) == ("rejected", other)


class Killed(BaseException):
    pass


@pytest.mark.extended
@pytest.mark.parametrize("store", ["sqlite", "postgresql"])
def test_a_kill_before_and_after_every_commit_starts_nothing_twice(store, tmp_path, request, monkeypatch):
    if store == "postgresql":
        monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())
    centre = Centre(tmp_path)
    request.addfinalizer(centre.centre.close)
    assert centre.store.engine.dialect.name == store
    centre.apply(**FULL, release={}, schedule="@daily")
    centre.at_s = centre.pipeline().next_s
    write, kills, depth = centre.store.write, [], [0]

    @contextlib.contextmanager
    def killing_write():
        depth[0] += 1
        try:
            with write() as session:
                yield session
                if depth[0] == 1 and kills[-1:] != ["before"]:
                    kills.append("before")
                    raise Killed
        finally:
            depth[0] -= 1
        if not depth[0]:
            kills.append("after")
            raise Killed

    def reconcile():
        while True:
            try:
                with monkeypatch.context() as patch:
                    patch.setattr(centre.store, "write", killing_write)
                    if not centre.executor.tick():
                        return
            except Killed:
                centre.restart()

    centre.reconcile = reconcile
    reconcile()
    while centre.serve():
        reconcile()
    release(centre, 1, 1)
    reconcile()
    (execution,) = centre.history()
    # The schedule, the first stage, two steps for each of three stages, the promotion and the release.
    assert kills == ["before", "after"] * 10
    assert (execution.state, execution.release, stages_of(execution)) == (
        "succeeded",
        1,
        ["data_check", "train", "gate"],
    )
    names = sorted(run.run for run in execution.runs)
    assert sorted(run.name for run in centre.runs()) == sorted(one.name for one in centre.home.runs.iterdir()) == names
    assert len(centre.audited("model.promote")) == len(centre.audited("pipeline.trigger")) == 1
    with centre.store.read() as session:
        audit.verify(audit.rows(session))


def test_a_restart_during_an_execution_imports_a_queued_run_that_the_store_lacks(centre):
    centre.apply(schedule="@daily")
    centre.at_s = centre.pipeline().next_s
    centre.reconcile()
    assert centre.last().state == "running"
    copied = centre.home.runs / "20270101-120000-copied"
    config = RunConfig.from_dict({"task": {"name": "digits"}}).to_dict()
    Journal.create(copied, config, clock=Clock(wall=lambda: centre.at_s + 60)).close()
    centre.restart()
    assert copied.name in [run.name for run in centre.runs()]


def test_a_waiting_execution_ends_with_its_release_or_when_it_is_superseded(centre):
    centre.apply(promote="production", release={})
    assert [centre.execute().state for _ in range(2)] == ["waiting_for_release"] * 2
    release(centre, 2, 7)
    centre.execute()
    centre.actions.models.roll_back_alias(ADA, "production")
    centre.execute()
    centre.actions.pipelines.delete(ADA, "p")
    centre.reconcile()
    assert [(one.state, one.release, one.reason) for one in centre.history()] == [
        ("cancelled", None, "superseded by execution 2 before model 1 was released"),
        ("succeeded", 7, "model 2 is release 7 of production"),
        ("cancelled", None, "superseded: production moved to model 2 before model 3 was released"),
        ("cancelled", None, "the pipeline was deleted before model 4 was released"),
    ]


@pytest.mark.parametrize("change", ["edit", "delete"])
def test_an_execution_keeps_its_snapshot(centre, change):
    centre.apply(gate=PASSES, promote="production")
    centre.trigger()
    if change == "edit":
        centre.apply(promote="staging", run=UNTRAINED)
    else:
        centre.actions.pipelines.delete(ADA, "p")
    centre.settle()
    assert (centre.last().state, centre.alias(), centre.alias("staging")) == ("succeeded", 1, None)


def test_a_paused_run_is_awaited_and_a_stopped_one_cancels_the_execution_and_its_other_runs(centre):
    centre.apply(gate=PASSES | {"votes": {"at_least": 1}}, promote="production")
    centre.trigger()
    centre.settle(before="gate")
    _, evaluation, _ = centre.runs()
    centre.actions.runs.pause(ADA, evaluation.name)
    assert not centre.executor.tick()
    centre.actions.runs.stop(ADA, evaluation.name)
    centre.settle()
    assert centre.last().reason == f"run {evaluation.name} was stopped: stop requested by ada"
    assert [run.state for run in centre.runs()] == ["completed", "stopped", "stopped"]
    assert (centre.last().state, centre.pipeline().failures, centre.alias()) == ("cancelled", 0, None)


def test_three_failures_in_a_row_suspend_the_pipeline(centre):
    centre.apply(schedule="@yearly")
    failures = []
    for has_data in (False, False, True, False, False, False):
        centre.write_data(200 * has_data)
        assert centre.execute().state == ("succeeded" if has_data else "failed")
        failures.append((centre.pipeline().failures, centre.pipeline().is_suspended))
    assert failures == [(1, False), (2, False), (0, False), (1, False), (2, False), (3, True)]
    assert centre.pipeline().suspended_reason.startswith("3 executions failed in a row, last cause: run ")
    assert centre.pipeline().next_s is None


@pytest.mark.parametrize(
    ("is_spent", "stage", "has_model"),
    [
        (lambda config, request: True, "train", False),
        (lambda config, request: request.round > 2, "train", True),
        (lambda config, request: config.measure, "gate", True),
    ],
    ids=["before training", "during training", "before the gate"],
)
def test_an_exhausted_privacy_budget_suspends_the_pipeline_and_promotes_nothing(centre, is_spent, stage, has_model):
    def transport(config):
        sites = WorkingSites(config, centre.sites)

        def ask(names, request, *arguments, ask=sites.ask):
            policy = opened(f"[privacy]\nepsilon = {0.1 if is_spent(config, request) else 9.0}\n")
            for name, directory in centre.sites.items():  # the owners lower their budgets
                sites.set_policy(name, directory.with_suffix(".home"), policy)
            ask(names, request, *arguments)

        sites.ask = ask
        return sites

    centre.transport = transport
    privacy = {"epsilon": 4.0, "mode": "local", "spare_rounds": 0, "clip": 0.5}
    private = {"privacy": privacy, "strategy": {"name": "fedavg"}, "run": {"name": "p", "rounds": 4}}
    centre.apply(run=RUN | private, gate={"sites": {"accuracy": {"at_least": 0.0}}}, promote="production")
    execution = centre.execute()
    assert (execution.state, execution.stage, bool(execution.model)) == ("failed", stage, has_model)
    assert "the privacy budget is exhausted (" in centre.pipeline().suspended_reason
    assert centre.alias() is None


@pytest.mark.parametrize(
    ("revoke", "cause", "before"),
    [
        (lambda users: users.disable_user(ROOT, "ada"), "is disabled", None),
        (lambda users: users.set_role(ROOT, "ada", "viewer"), "no longer has the role operator", "train"),
        (lambda users: users.set_role(ROOT, "ada", "operator", ["x"]), "no longer has access to project heart", "gate"),
    ],
)
def test_no_further_stage_starts_once_the_author_has_lost_access(centre, revoke, cause, before):
    centre.apply(gate=PASSES, promote="production")
    centre.trigger()
    if before:
        centre.settle(before=before)
    revoke(centre.actions.users)
    started = len(centre.runs())
    centre.settle()
    assert (centre.last().state, len(centre.runs()), centre.alias()) == ("failed", started, None)
    assert centre.pipeline().suspended_reason.startswith(f"the pipeline's author ada {cause} (")


def test_a_stage_is_refused_in_an_archived_project_and_leaves_no_journal(centre):
    centre.apply()
    centre.trigger()
    centre.actions.projects.update(ROOT, PROJECT, is_archived=True)
    centre.settle()
    assert centre.last().reason.startswith("project heart is archived")
    assert not list(centre.home.runs.iterdir())


@pytest.mark.parametrize(
    ("error", "attempts", "reason"),
    [(StorageError("the disk is full"), 3, "the disk is full"), (KeyError("bug"), 1, "unexpected error at the centre")],
)
def test_an_error_after_a_submission_rolls_it_back_and_spares_other_pipelines(
    centre, monkeypatch, error, attempts, reason
):
    real, calls = stages.Stages._start_training, []

    def start(self):
        real(self)
        if self._pipeline.name == "p":
            calls.append(centre.at_s)
            raise error

    monkeypatch.setattr(stages.Stages, "_start_training", start)
    monkeypatch.setattr(executor, "MAX_RETRIES", 3)
    for name in ("p", "other"):
        centre.apply(name)
        centre.trigger(name)
    for _ in range(4):
        centre.reconcile()
        centre.at_s += executor.RETRY_S
    assert (centre.last().state, len(set(calls)), len(calls)) == ("failed", attempts, attempts)
    assert centre.last().reason.startswith(reason)
    assert [path.name for path in centre.home.runs.iterdir()] == [run.run for run in centre.last("other").runs]


def test_retention_keeps_the_runs_and_the_model_of_a_running_execution(centre):
    def expired():
        with centre.store.read() as session:
            return policy.expired_runs(session, RetentionConfig(max_age_days=1), centre.at_s + 1e6)

    centre.apply(gate=PASSES)
    centre.trigger()
    centre.reconcile()
    centre.serve()
    (training,) = centre.runs()
    assert (training.state, expired()) == ("completed", [])
    for delete, subject in (
        (centre.actions.retention.delete_run, training.name),
        (centre.actions.retention.delete_model, 1),
    ):
        with pytest.raises(BusyError, match="the running pipeline p depends on it"):
            delete(ADA, subject)
    centre.settle()
    assert len(expired()) == 2
    centre.actions.retention.delete_run(ADA, training.name)
    centre.actions.retention.delete_model(ADA, 1)
    assert (centre.last().state, centre.last().runs[0].state) == ("succeeded", "deleted")


def test_a_restored_centre_holds_its_pipelines_until_the_restore_is_confirmed(centre, tmp_path):
    centre.apply(gate=PASSES, promote="production")
    centre.apply("daily", schedule="@daily")
    centre.trigger()
    centre.reconcile()
    backup.write(centre.home, tmp_path / "backup", journals="unfinished")
    centre.centre.close()
    centre.home = Home(tmp_path / "restored")
    recovery.restore(tmp_path / "backup", centre.home, ROOT)
    centre.centre = Registrar(centre.home, connect=members.SuperLinkNodes)
    centre.actions, centre.store = Actions(centre.centre), centre.centre.registry.store
    centre.at_s += 3 * 86_400
    centre.restart()
    centre.settle()
    assert (centre.last().state, centre.history("daily"), centre.audited("pipeline.suspend")) == ("running", (), [])
    recovery.confirm(centre.actions, ROOT)
    centre.at_s += executor.HOLD_POLL_S
    centre.settle()
    assert [one.state for one in (*centre.history(), *centre.history("daily"))] == ["succeeded", "succeeded"]


def test_each_change_of_an_execution_is_a_live_event_of_its_project(centre):
    async def changes(since):
        batches = centre.live.watch(lambda change: change.topic == "pipeline", since=since)
        await anext(batches)
        return (await anext(batches)).changes

    centre.apply(promote="production")
    centre.trigger()
    since = centre.live.now
    centre.settle()
    found = asyncio.run(changes(since))
    assert {(change.name, change.project) for change in found} == {("p", PROJECT)}
    states = dict.fromkeys((facts["state"], facts["stage"]) for facts in (json.loads(change.text) for change in found))
    assert list(states) == [("running", "train"), ("running", "promote"), ("succeeded", "promote")]
