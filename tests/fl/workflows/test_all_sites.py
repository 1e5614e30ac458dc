"""The steps after the last round wait for their sites as a round does, at real workers on a simulated clock."""

import functools
import math

import pytest

from fl.aggregation.site_state import state_ref_for
from fl.aggregation.waiting import suspension
from fl.causes import Cause
from fl.errors import TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.event_log import Journal, load_config, load_state
from fl.protocol.operations import (
    QUESTION,
    CompareBaseline,
    Evaluate,
    EvaluatePersonalised,
    Personalise,
    TrainBaseline,
    operation_of,
)
from fl.protocol.port import Failure, Reply
from fl.report.condition import condition_of
from fl.report.evidence import tables
from fl.report.summary import summarise
from fl.tasks.script.trainer import NO_EVALUATION
from fl.workflows.kinds import engine_for
from tests.support import evidence
from tests.support.rounds.simulator import SimulatedTime

DAY_S = 86_400.0
LOST = Failure(code="site_lost", reason="the node is unavailable")
STALE_MOUNT = Failure(code="task_failed", reason="OSError")
FULL_DISK = Failure(code="task_failed", reason="a disk is full or is not writable", cause=Cause.DISK_FULL)
FAULTS = {"offline": (LOST, DAY_S), "error": (STALE_MOUNT, 90.0), "disk": (FULL_DISK, 250.0)}
MASKED = {"secagg": {}}
ORDINARY = {"baseline": None}
FINE_TUNED = {"baseline": None, "personalisation": {"method": "finetune"}}


def is_a(kind):
    return lambda request: isinstance(operation_of(request), kind)


def is_query(kind):
    return lambda request: request.options.get(QUESTION, {}).get("kind") == kind


def is_last_evaluation(request):
    return (is_a(Evaluate)(request) and request.round == 2) or is_query("evaluation")(request)


STEPS = {
    "evaluation": is_last_evaluation,
    "training": is_a(TrainBaseline),
    "comparison": is_a(CompareBaseline),
    "intervals": is_query("intervals"),
    "differences": is_query("baseline differences"),
}


class FaultySites(evidence.StoringSites):
    """``site-2`` has the federation's fault from its first request that ``begins_at`` accepts."""

    def __init__(self, federation, *arguments):
        super().__init__(*arguments)
        self._federation = federation

    def online(self):
        return [site for site in super().online() if site != "site-2" or self._federation.failure_now() is not LOST]

    def replies(self, timeout_s):
        if not self._due:
            self._federation.time.sleep(timeout_s)
        for entry in list(self._due):
            site, request = entry[:2]
            if failure := self._federation.fail(site, request):
                self._due.remove(entry)
                yield Reply(site=site, request=request, failure=failure)
        yield from super().replies(timeout_s)


class Federation(evidence.Federation):
    def __init__(self, folder, begins_at=lambda request: False, failure=LOST, length_s=math.inf, *, sites=3, **changes):
        self.time = SimulatedTime()
        self.begins_at = begins_at
        self.failure = failure
        self.length_s = length_s
        self.began_s = None
        frames = {f"site-{number}": evidence.table(number, patients=60) for number in range(1, sites + 1)}
        super().__init__(folder, frames, **changes)
        Journal.create(self.journal, self.config.to_dict(), clock=self.time.clock).close()

    def restart(self):
        self.sites = FaultySites(self, self.config, self.directories, self._secure, self.folder)

    def failure_now(self):
        return self.failure if self.began_s is not None and self.time.now_s < self.began_s + self.length_s else None

    def fail(self, site, request):
        if site == "site-2" and self.began_s is None and self.begins_at(request):
            self.began_s = self.time.now_s
        return self.failure_now() if site == "site-2" else None

    def run(self, *, may_suspend=False):
        if may_suspend:
            suspension.permit(self.journal)
        config = self.config
        credentials = self._credentials if config.secagg else None
        with Journal(self.journal, clock=self.time.clock) as journal:
            self.sites.state_of = functools.partial(state_ref_for, config, journal.state)
            strategy = create_aggregator(config.strategy)
            return engine_for(config.kind)(journal, config, self.sites, strategy, credentials=credentials).run()

    def continue_without(self, site):
        with Journal(self.journal, clock=self.time.clock) as journal:
            journal.append(events.ContinuedWithout(sites=(site,), user="ada"))

    def summary(self):
        return summarise(load_state(self.journal), load_config(self.journal), self.journal)

    def label(self):
        return condition_of(load_state(self.journal).status, self.summary()).label

    def unmasked_sums(self):
        return sum(reply.request.stage == "unmask" and reply.site == "site-1" for reply in self.sites.seen)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    @functools.cache
    def run(is_masked):
        return Federation(tmp_path_factory.mktemp("twin"), **MASKED if is_masked else {}).run().evidence

    return run


def figures(found):
    """Masked rounds round the updates at random, so twins agree only approximately."""
    loss = found.intervals.models[0]["loss"]
    difference = found.baseline.metrics["loss"].difference
    return [found.intervals.units.rows, loss.value, loss.lower, difference.value, difference.lower]


def assert_complete(federation, twin):
    state = load_state(federation.journal)
    assert federation.began_s is not None
    assert (federation.label(), state.warnings) == ("completed", [])
    assert figures(state.evidence) == pytest.approx(figures(twin), abs=1e-3)


@pytest.mark.extended
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("step", STEPS)
def test_a_passing_fault_in_any_final_step_changes_no_figure(tmp_path, undisturbed, step, fault):
    federation = Federation(tmp_path, STEPS[step], *FAULTS[fault])
    federation.run()
    assert_complete(federation, undisturbed(False))


@pytest.mark.extended
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("step", STEPS)
def test_a_passing_fault_changes_no_masked_figure_although_the_other_sites_would_suffice(tmp_path, step, fault):
    twin = Federation(tmp_path / "twin", sites=4, **MASKED)
    federation = Federation(tmp_path / "run", STEPS[step], *FAULTS[fault], sites=4, **MASKED)
    federation.run()
    assert_complete(federation, twin.run().evidence)
    assert federation.unmasked_sums() == twin.unmasked_sums()


@pytest.mark.parametrize("step", ["training", "intervals"])
def test_a_final_step_suspends_the_run_and_repeats_no_sites_training(tmp_path, undisturbed, step):
    federation = Federation(tmp_path, STEPS[step], LOST, DAY_S)
    event = federation.run(may_suspend=True).suspended
    assert (event.cause, list(event.reasons)) == ("sites", ["site-2"])
    assert event.resume_by_s - federation.time.clock.wall() == pytest.approx(8 * DAY_S, abs=100)
    federation.time.sleep(DAY_S)
    federation.run(may_suspend=True)
    assert_complete(federation, undisturbed(False))
    assert sum(STEPS["training"](reply.request) for reply in federation.sites.seen) == 6


@pytest.mark.parametrize("failure", [LOST, STALE_MOUNT], ids=["offline", "error"])
def test_a_lasting_fault_fails_the_run_and_a_resume_adds_the_sites_part(tmp_path, undisturbed, failure):
    federation = Federation(tmp_path, STEPS["training"], failure, 9 * DAY_S)
    with pytest.raises(TooFewSitesError, match=r"the local baseline.*site-2") as caught:
        federation.run()
    assert (caught.value.code, "--without site-2" in caught.value.hint) == ("final_step", True)
    assert load_state(federation.journal).status == "failed"
    federation.time.sleep(9 * DAY_S)
    federation.run()
    assert_complete(federation, undisturbed(False))


@pytest.mark.parametrize("step", ["training", "intervals"])
def test_a_run_that_continues_without_a_site_says_which_sites_its_figures_cover(tmp_path, capsys, step):
    federation = Federation(tmp_path, STEPS[step], round={"min_online": 3})
    assert federation.run(may_suspend=True).suspended
    federation.continue_without("site-2")
    before_s = federation.time.now_s
    found = federation.run(may_suspend=True).evidence
    assert federation.time.now_s - before_s < 60
    assert (found.sites, found.without) == (("site-1", "site-3"), {"site-2": "is not online"})
    assert found.intervals.units.rows == 120
    assert federation.label().startswith("completed but lacks site-2 in the intervals")
    summary = federation.summary()
    assert "omitted 1 of the 3 sites" in summary.methods
    assert ("each site but 1 trained" in summary.methods) == (step == "training")
    tables.print_evidence(summary.evidence)
    printed = capsys.readouterr().out
    assert all(words in printed for words in ("of only 2 of 3 sites", "cover site-1, site-3", "omit site-2", "2 of 3 "))


def test_a_site_whose_baseline_fails_is_still_in_the_intervals(tmp_path):
    federation = Federation(tmp_path)
    federation.fail = lambda site, request: STALE_MOUNT if site == "site-2" and STEPS["training"](request) else None
    with pytest.raises(TooFewSitesError):
        federation.run()
    federation.continue_without("site-2")
    found = federation.run().evidence
    assert (len(found.sites), found.baseline.metrics["loss"].num_sites) == (3, 2)
    assert federation.label() == "completed but lacks local baselines at site-2"


@pytest.mark.guarantee
@pytest.mark.parametrize("has_failed", [False, True], ids=["suspended", "failed"])
def test_no_sum_follows_an_unmasked_evaluation_without_one_of_its_sites(tmp_path, has_failed):
    federation = Federation(tmp_path, STEPS["training"], sites=4, **MASKED)
    if has_failed:  # which deletes the sum's file
        with pytest.raises(TooFewSitesError):
            federation.run()
    else:
        federation.run(may_suspend=True)
    federation.continue_without("site-2")
    federation.restart()
    found = federation.run().evidence
    assert not any(reply.request.phase == "secagg" for reply in federation.sites.seen)
    assert "site-2" in found.intervals.cause
    assert federation.label() == "completed but lacks intervals and the baseline comparison"


@pytest.mark.guarantee
def test_a_site_that_returns_after_the_evaluation_was_unmasked_is_in_no_sum(tmp_path):
    federation = Federation(tmp_path, is_last_evaluation, sites=4, **MASKED)
    federation.run(may_suspend=True)
    federation.continue_without("site-2")
    fail = federation.fail
    federation.fail = lambda site, request: STALE_MOUNT if STEPS["comparison"](request) else fail(site, request)
    with pytest.raises(TooFewSitesError):
        federation.run()
    federation.fail = fail
    federation.length_s = 0.0
    federation.restart()
    found = federation.run().evidence
    assert (found.sites, found.intervals.units.sites) == (("site-1", "site-3", "site-4"), 3)
    assert not any(reply.request.phase == "secagg" and reply.site == "site-2" for reply in federation.sites.seen)
    assert federation.label() == "completed but not evaluated at site-2, and lacks site-2 in the intervals"


@pytest.mark.parametrize("changes", [ORDINARY, ORDINARY | MASKED], ids=["plain", "masked"])
@pytest.mark.parametrize(
    ("failure", "length_s", "num_sites"),
    [(LOST, DAY_S, 4), (FULL_DISK, 250.0, 4), (LOST, math.inf, 3), (STALE_MOUNT, math.inf, 3)],
    ids=["outage", "disk", "gone", "broken"],
)
def test_the_last_evaluation_of_any_run_waits_until_a_user_decides(tmp_path, changes, failure, length_s, num_sites):
    federation = Federation(tmp_path, is_last_evaluation, failure, length_s, sites=4, **changes)
    if num_sites == 3:
        with pytest.raises(TooFewSitesError, match=r"the last evaluation.*site-2"):
            federation.run()
        federation.continue_without("site-2")
    assert federation.run().round(2).evaluated["sites"].sites == num_sites
    assert federation.label() == "completed" + " but not evaluated at site-2" * (num_sites == 3)


def test_a_masked_run_without_its_last_evaluation_says_so(tmp_path):
    federation = Federation(tmp_path, is_last_evaluation, **ORDINARY, **MASKED)
    assert federation.run(may_suspend=True).suspended
    federation.continue_without("site-2")
    federation.run()
    assert federation.label() == "completed but lacks the last evaluation"


def test_the_last_evaluation_waits_for_a_site_that_has_missed_the_last_round(tmp_path):
    federation = Federation(tmp_path, lambda request: request.round == 2, LOST, DAY_S, **ORDINARY)
    last = federation.run().round(2)
    assert (last.closed.survivors, last.evaluated["sites"].sites) == (("site-1", "site-3"), 3)


@pytest.mark.parametrize("masks", [{}, MASKED], ids=["plain", "masked"])
def test_a_script_without_an_evaluation_awaits_no_site_and_lacks_nothing(tmp_path, masks):
    federation = Federation(tmp_path, is_last_evaluation, **ORDINARY, **masks, evaluation={"sites_every": 2})
    with Journal(federation.journal, clock=federation.time.clock) as journal:
        journal.append(events.DataChecked(site="site-1", warnings=(NO_EVALUATION,)))
    state = federation.run(may_suspend=True)
    assert (state.status, "lacks" in federation.label()) == ("completed", False)


def test_an_earlier_evaluation_waits_for_full_disks(tmp_path):
    federation = Federation(tmp_path, is_a(Evaluate), FULL_DISK, 250.0, **ORDINARY)
    at_site_2 = federation.fail
    federation.fail = lambda site, request: at_site_2("site-2", request)
    assert federation.run().round(1).evaluated["sites"].sites == 3


def test_a_site_that_refuses_a_step_is_not_waited_for(tmp_path):
    federation = Federation(tmp_path, STEPS["training"], Failure(code="refused", reason="the owner revoked the study"))
    found = federation.run().evidence
    assert federation.time.now_s - federation.began_s < 60
    assert found.without == {"site-2": "the owner revoked the study"}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("operation", [Personalise, EvaluatePersonalised])
def test_personalisation_waits_for_every_site(tmp_path, operation, fault):
    federation = Federation(tmp_path, is_a(operation), *FAULTS[fault], **FINE_TUNED)
    result = federation.run().personalised
    assert federation.began_s is not None
    assert (len(result.survivors), len(result.site_metrics), federation.label()) == (3, 3, "completed")


@pytest.mark.parametrize(("operation", "lacking"), [(Personalise, "models"), (EvaluatePersonalised, "metrics")])
def test_a_personalised_run_without_a_site_says_so(tmp_path, operation, lacking):
    federation = Federation(tmp_path, is_a(operation), **FINE_TUNED)
    federation.run(may_suspend=True)
    federation.continue_without("site-2")
    federation.run()
    assert federation.label() == f"completed but lacks personalised {lacking} at site-2"


def test_sites_whose_training_windows_alternate_finish_their_baselines(tmp_path):
    private = {"baseline": {"learning_rate": 0.05}, "privacy": {"epsilon": 5.0, "mode": "local", "protects": "patient"}}
    task = evidence.TASK | {"scale": {"age": [60, 10], "crp": [20, 5]}}
    federation = Federation(
        tmp_path, task=task, holdout={"fraction": 0.5}, training={}, data=None, evaluation={}, **private
    )

    def outside_window(site, request):
        day, passed_s = divmod(federation.time.clock.wall(), DAY_S)
        if is_a(TrainBaseline | CompareBaseline)(request) and (site == "site-2") == (day % 2 == 0):
            until_s = federation.time.clock.wall() - passed_s + DAY_S
            return Failure(
                code="refused", reason="outside its training window", until_s=until_s, cause=Cause.TRAINING_WINDOW
            )
        return None

    federation.fail = outside_window
    for _ in range(6):
        if event := federation.run(may_suspend=True).suspended:
            federation.time.sleep(event.until_s - federation.time.clock.wall() + 1)
    assert federation.label() == "completed"


@pytest.mark.parametrize("failure", [LOST, FULL_DISK], ids=["offline", "disk"])
def test_an_unattended_query_that_has_lost_its_quorum_is_repeated(tmp_path, failure):
    changes = dict.fromkeys(("baseline", "data", "training", "evaluation", "run", "holdout"))
    changes["measure"] = {"question": "statistics", "wait_for_sites": True, "quorum": 3}
    federation = Federation(tmp_path, is_query("statistics"), failure, 200.0, round={"min_online": 3}, **changes)
    assert federation.run().measured.survivors == ("site-1", "site-2", "site-3")
    assert federation.began_s is not None
