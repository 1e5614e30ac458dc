"""Replaying events into the state from which a run resumes."""

import dataclasses
import datetime
import math

import pytest

from fl.causes import Cause
from fl.journal import events
from fl.journal.best_round import BestRound, best_round
from fl.journal.state import Record, RunState

EMPTY = {"int": 0, "float": 0.0, "str": "", "bool": False, "tuple": (), "dict": {}}


def event(kind, **given):
    """An event of round 1 and site ``a``, whose other required fields are empty."""
    cls = events.KINDS[kind]
    required = [field for field in dataclasses.fields(cls) if field.default is field.default_factory]
    usual = {
        field.name: {"round": 1, "site": "a"}.get(field.name, EMPTY[field.type.split("[")[0]]) for field in required
    }
    return cls(**usual | given)


def at(seconds):
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC)


def replay(*later, rounds=1, is_app=False):
    """The state after one event per second."""
    created = event("run_created", format=2 if is_app else 1, run="study", rounds=rounds)
    return RunState.of(Record(seq, at(seq), 0.0, each) for seq, each in enumerate([created, *later]))


def a_round(number, cohort, survivors, *during, cause=None, **opened):
    """The events of a round whose sites have one letter each."""
    opened = {"online": len(cohort), "wanted": len(cohort)} | opened
    missing = tuple(site for site in cohort if site not in survivors)
    return (
        event("round_opened", round=number, cohort=tuple(cohort), **opened),
        *during,
        event("round_closed", round=number, survivors=tuple(survivors), missing=missing, cause=cause),
    )


STARTED, FAILED = event("run_started"), event("run_ended", status="failed")
OPENED, ABANDONED, LANDED = event("round_opened"), event("round_abandoned"), event("update_landed")


def test_a_field_that_an_earlier_release_did_not_write_is_empty():
    defaults = {
        (kind, field.name): field.default
        for kind, cls in events.KINDS.items()
        for field in dataclasses.fields(cls)
        if field.default and field.default is not dataclasses.MISSING
    }
    assert defaults == {("run_suspended", "online"): -1}


def test_an_empty_journal_has_counted_nothing():
    state = dataclasses.asdict(RunState.of([]))
    assert not state.pop("_critical_path").rounds
    assert not any([*state.pop("training").values(), *state.pop("queries").values(), *state.values()])


def test_the_status_and_the_counts_follow_starts_and_ends():
    history = [STARTED, FAILED, STARTED, event("run_ended", status="stopped"), event("run_suspended")]
    states = [replay(*history[:count]) for count in range(6)]
    assert [state.status for state in states] == ["created", "running", "failed", "running", "stopped", "running"]
    assert [(state.sessions, state.failures) for state in states] == [(0, 0), (1, 0), (1, 1), (2, 1), (2, 1), (2, 1)]
    assert (states[-1].created_at, states[-1].updated) == (at(0), at(5))


def test_a_session_id_changes_with_each_start_and_restore_but_the_run_id_does_not():
    state = replay(STARTED, event("run_restored", round_offset=100), STARTED)
    assert state.session_id("sum") == "sum 102 1970-01-01T00:00:00+00:00 study"
    assert len(state.session_id("x" * 200)) == 128
    assert state.run_id == replay().run_id


def test_the_results_of_a_run_are_kept():
    classes, measured, personalised = event("classes_counted"), event("measured"), event("personalised")
    state = replay(classes, measured, personalised, event("site_personalised"), event("privacy_paid", epsilon=2.0))
    assert (state.classes, state.measured, state.personalised) == (classes, measured, personalised)
    assert (state.personalised_sites, state.epsilon) == ({"a"}, 2.0)
    state = replay(
        event("rounds_planned", rounds=7), event("strategy_state_saved", values={"x": 1}), event("reply_late")
    )
    assert (state.planned_rounds, state.round(1).strategy_values, state.round(1).late) == (7, {"x": 1}, ["a"])


def test_a_suspension_is_remembered_until_progress_or_a_decision():
    first, second = event("run_suspended", start_timeout_s=9.0), event("run_suspended")
    assert replay(first).suspended == first
    state = replay(first, second, STARTED, event("site_waits", reason="closed"))
    assert (state.suspended, state.last_suspension, state.start_timeout_s) == (None, second, 9.0)
    assert replay(first, event("round_committed")).last_suspension is None
    assert replay(first, event("site_waits", cause=Cause.DECIDED)).last_suspension is None
    assert replay(first, FAILED).start_timeout_s == 0


def test_a_wait_ends_with_a_reply_or_a_decision():
    wait = event("site_waits", reason="closed")
    assert (replay(wait).waits, replay(wait).never_trained) == ({"a": wait}, {"a": "closed"})
    assert replay(wait, LANDED).waits == {}
    assert replay(wait, event("site_waits", cause=Cause.DECIDED)).never_trained == {}


def test_sums_replace_later_steps_and_only_a_failed_query_starts_again():
    sums = [event("sum_recorded", workflow="w", step=step, digest=str(n)) for n, step in enumerate([1, 2, 3, 2])]
    kept = {"w": [sums[0], sums[3]]}
    assert replay(*sums, STARTED, rounds=0).sums == replay(*sums, FAILED, STARTED).sums == kept
    assert replay(*sums, FAILED, STARTED, rounds=0).sums == {}


def test_warnings_belong_to_a_site_or_to_the_run():
    state = replay(
        event("data_checked", warnings=("x",)), event("data_checked", site="a", warnings=("y",), fingerprint="f")
    )
    assert (state.warnings, state.data_warnings, state.fingerprints) == (["x"], {"a": ["y"]}, {"a": ["f"]})


def test_a_repeated_stage_replaces_only_itself():
    keys, shares = event("stage_closed", stage="keys"), event("stage_closed", stage="shares")
    again = dataclasses.replace(shares, sites=("a",))
    assert replay(OPENED, keys, shares, again).round(1).stages == [keys, again]


def test_an_abandoned_attempt_is_spent_only_if_it_may_have_been_unmasked():
    keys, agree = event("stage_closed", stage="keys"), event("stage_closed", stage="agree")
    assert replay(OPENED, keys, ABANDONED).spent == 0
    assert replay(OPENED, keys, agree, ABANDONED, OPENED, ABANDONED).spent == 1


def test_a_new_attempt_keeps_updates_and_refusals_and_a_restart_forgets_refusals():
    refusal = event("reply_failed", phase="secagg", site="b", code="refused")
    history = [OPENED, LANDED, refusal, event("reply_failed", phase="train", site="c", code="refused"), ABANDONED]
    entry = replay(*history).round(1)
    assert (entry.current, set(entry.failed)) == (None, {"b", "c"})
    entry = replay(*history, second := event("round_opened", attempt=2)).round(1)
    assert (entry.current, entry.failed, entry.landed, entry.refused) == (second, {}, {"a": LANDED}, {"b": refusal})
    assert replay(*history, STARTED).round(1).refused == {}


def test_a_dropped_update_reopens_its_round():
    entry = replay(OPENED, LANDED, event("sum_landed"), event("round_closed"), event("update_dropped")).round(1)
    assert (entry.current, entry.landed, entry.sum) == (OPENED, {}, None)


def test_received_bytes_add_updates_masked_vectors_and_evaluations():
    state = replay(
        event("update_landed", size_bytes=1),
        event("sum_landed", size_bytes=10, survivors=("a", "b")),
        event("evaluation_opened"),
        event("evaluation_landed", received_bytes=300),
    )
    assert (state.round(1).received_bytes, state.round(2).received_bytes) == (321, 0)


def test_training_and_evaluation_have_their_own_cohorts_and_failures():
    entry = replay(
        event("round_opened", cohort=("a",)),
        event("evaluation_opened", cohort=("b",)),
        event("cohort_extended", phase="train", sites=("c",)),
        event("cohort_extended", phase="evaluate", sites=("d",)),
        event("reply_failed", phase="evaluate", site="d"),
    ).round(1)
    assert (entry.current.cohort, entry.current.wanted, entry.failed) == (("a", "c"), 2, {})
    assert (entry.evaluation.opened.cohort, set(entry.evaluation.failed)) == (("b", "d"), {"d"})


@pytest.mark.parametrize("with_evaluation", [False, True])
def test_discarded_rounds_are_forgotten(with_evaluation):
    history = [event("evaluation_opened"), event("evaluated", at="sites"), event("round_committed", round=2)]
    state = replay(*history, event("rounds_discarded", last_round=1, with_evaluation=with_evaluation))
    assert (list(state.rounds), state.committed_rounds) == ([1], 1)
    assert (state.round(1).evaluation is None) == (state.round(1).evaluated == {}) == with_evaluation


def test_a_site_is_listed_as_never_trained_until_it_contributes():
    failure = event("reply_failed", phase="initialise", reason="no data")
    assert replay(failure).never_trained == {"a": "no data"}
    assert replay(failure, rounds=0).never_trained == replay(failure, is_app=True).never_trained == {}
    state = replay(failure, *a_round(1, "ab", "a"), failure, *a_round(2, "ab", ""))
    assert (state.trained, set(state.never_trained)) == ({"a"}, {"b"})


def test_queries_do_not_count_as_training():
    state = replay(*a_round(1, "ab", "b", event("reply_failed", phase="query"), phase="query"), is_app=True)
    assert (state.queries.contributed, set(state.queries.absent), set(state.round(1).failed)) == ({"b"}, {"a"}, {"a"})
    assert state.trained == state.training.contributed == set()


ABSENCES = {
    "missed two deadlines": ([*a_round(2, "ab", "b"), *a_round(3, "ab", "b")], "silent"),
    "failed": (a_round(2, "ab", "b", event("reply_failed", round=2, phase="train", code="error")), "error"),
    "offline": (a_round(2, "b", "b"), "site_lost"),
    "silent, then offline": ([*a_round(2, "ab", "b"), *a_round(3, "b", "b")], "site_lost"),
    "not sampled": (a_round(2, "b", "b", online=2), None),
    "over-selected": (a_round(2, "ab", "b", wanted=1), None),
    "closed early": (a_round(2, "ab", "b", cause=Cause.LINGERED), None),
    "outside its window": (a_round(2, "ab", "b", event("site_waits", until_s=4)), None),
    "its window had opened": (a_round(2, "ab", "b", event("site_waits", until_s=3)), "silent"),
    "contributed again": ([*a_round(2, "ab", "b"), *a_round(3, "ab", "ab")], None),
    "replied again": ([*a_round(2, "ab", "b"), event("update_landed", round=3)], None),
    "online again": ([*a_round(2, "b", "b"), *a_round(3, "ab", "b", wanted=1)], None),
}


@pytest.mark.parametrize(("history", "code"), ABSENCES.values(), ids=ABSENCES)
def test_a_site_is_absent_only_if_a_round_needed_it(history, code):
    training = replay(*a_round(1, "ab", "ab"), *history).training
    absent = {site: (absence.since_round, absence.code) for site, absence in training.absent.items()}
    assert absent == ({"a": (2, code)} if code else {})
    assert training.has_full_round


def test_the_model_is_the_newest_one_and_an_app_has_only_its_final_one():
    history = [
        event("model_initialised", digest="first"),
        event("round_committed", model_digest="trained"),
        event("model_completed", model_digest="final", origin="result"),
    ]
    assert [replay(*history[:count]).model_digest for count in range(4)] == [None, "first", "trained", "final"]
    assert [replay(*history[:count], is_app=True).model_digest for count in range(4)] == [None, None, None, "final"]
    assert (replay().split, replay(*history).split, replay(*history, is_app=True).split) == ("", "position", "")


def test_an_undefined_metric_is_not_reported_as_diverged():
    last = event(
        "evaluated", at="sites", metrics={"auroc": math.nan, "loss": math.inf}, undefined={"auroc": "one class"}
    )
    state = replay(event("evaluated", round=0, undefined={"f1": ""}), event("round_committed"), last)
    assert state.undefined == {"auroc": "one class"}
    (name,) = state.not_finite
    assert "loss" in name


def test_the_best_round_of_an_app_is_a_trained_one_by_its_own_metric():
    scores = [event("evaluated", round=n, at="sites", metrics={"accuracy": x}) for n, x in enumerate([0.9, 0.7, 0.6])]
    assert best_round(replay(*scores, is_app=True)) == BestRound(1, "accuracy", 0.7, "sites")
    assert best_round(replay(*scores), "accuracy").round == 0
    assert best_round(replay(*scores)) is None
