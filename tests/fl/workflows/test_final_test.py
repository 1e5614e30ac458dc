"""A final test, a threshold and an external site, through crashes and missing sites."""

import dataclasses
import itertools

import pytest
from safetensors import safe_open

from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.metrics import operating_point
from fl.protocol.port import Failure
from fl.report.summary import summarise
from fl.tasks.personalisation.description import read_description
from tests.support.evidence import Federation, table
from tests.support.rounds.killed import Killed

EXTERNAL = "site-5"
TABLES = {
    "run": {"rounds": 3},
    "holdout": {"column": "set", "values": ["test"], "validation": 0.4},
    "evaluation": {"metrics": ["auroc"], "threshold_for": {"sensitivity": 0.8}, "external_sites": [EXTERNAL]},
}


def federation(folder, frames=None, **tables):
    return Federation(folder, frames or {f"site-{number}": table(number) for number in range(1, 6)}, **TABLES | tables)


def header_of(federation, number):
    with safe_open(model_path(federation.journal, number), "np") as file:
        return operating_point.of_header(file.metadata())


def figures(state):
    tables = [state.evidence.intervals.models[0], state.external[EXTERNAL].intervals.models[0]]
    tables.append({name: it.difference for name, it in state.evidence.baseline.metrics.items()})
    return [number for table in tables for it in table.values() for number in (it.value, it.lower, it.upper)]


def test_a_crash_in_any_final_step_changes_no_result(tmp_path):
    whole = federation(tmp_path / "whole", secagg={})
    expected = whole.run()
    last_training = max(place for place, reply in enumerate(whole.sites.seen) if reply.request.round)
    crashing = federation(tmp_path / "crashing", secagg={})
    for limit in itertools.chain([last_training + 2], itertools.count(15, 15)):
        crashing.restart()

        def crash(reply, limit=limit):
            if len(crashing.sites.seen) == limit:
                raise Killed
            return reply

        crashing.sites.alter = crash
        try:
            state = crashing.run()
            break
        except Killed:
            continue
    assert limit > 15
    assert figures(state) == pytest.approx(figures(expected), abs=1e-3)  # masks round at random
    assert header_of(crashing, state.evidence.round) == state.evidence.operating_point
    assert (
        read_description(crashing.state("site-1")).operating_point.threshold == crashing.comparison("site-1").threshold
    )


def test_the_test_covers_a_site_that_missed_the_chosen_round(tmp_path):
    evaluation = TABLES["evaluation"] | {"directions": {"loss": "higher"}}  # so that round 1 is the best
    run = federation(tmp_path, secagg={}, baseline=None, evaluation=evaluation)

    def lose(reply):
        is_lost = reply.site == "site-2" and reply.request.round > 1
        return (
            dataclasses.replace(reply, failure=Failure(code="task_failed", reason="no memory"), payload=b"")
            if is_lost
            else reply
        )

    run.sites.alter = lose
    state = run.run()
    assert state.evaluating_sites(state.evidence.round) == {"site-1", "site-3", "site-4"}
    assert state.evidence.sites == ("site-1", "site-2", "site-3", "site-4")
    assert state.evidence.operating_point.achieved >= 0.8


def test_an_external_site_that_refuses_is_named_and_the_rest_stays(tmp_path):
    run = federation(tmp_path, secagg={}, baseline=None)
    run.set_policy(EXTERNAL, "[secagg]\nrequired = true\n")
    state = run.run()
    summary = summarise(state, run.config.to_dict(), run.journal)
    assert (state.status, summary.lacking, summary.missing_sites) == (
        "completed",
        (f"the external validation at {EXTERNAL}",),
        (),
    )
    assert state.evidence.intervals.units.sites == 4
    assert {reply.request.stage for reply in run.sites.seen if reply.site == EXTERNAL} == {""}


@pytest.mark.parametrize("tables", [{}, {"secagg": {}}], ids=["plain", "secure"])
def test_without_positive_cases_there_is_no_threshold(tmp_path, tables):
    frames = {f"site-{number}": table(number) for number in range(1, 6)}
    for frame in frames.values():
        frame.loc[frame["set"] == "train", "ill"] = "no"
    run = federation(tmp_path, frames, baseline=None, data=None, **tables)
    run.run()
    state = load_state(run.journal)
    assert "the model has no threshold: the validation sets have no positive case" in state.warnings
    assert header_of(run, state.evidence.round) is None
    assert "the threshold" in summarise(state, run.config.to_dict(), run.journal).lacking
