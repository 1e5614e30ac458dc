"""Deployed sites, whose processes start anew for each request, give ordinary habits the simulation's results."""

import json
from pathlib import Path

import pytest
import tomli_w

from fl import simulate
from fl.journal.event_log import load_state
from tests.support import habits
from tests.support.real_centre import RealCentre
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("habits"), sites=0)
    try:
        centre.start_sites({name: {} for name in habits.SITES})
        yield centre
    finally:
        centre.end()


def deployed(centre, directory, task, rounds, **tables):
    (directory / "habits.py").write_text(Path(habits.__file__).read_text())
    run = {
        "run": {"rounds": rounds, "seed": 1},
        "task": {"name": f"habits:{task}"},
        "round": {"min_online": 3, "quorum": 1.0},
    }
    run["code"] = {"requirements": ["lightning"]}
    (directory / "run.toml").write_text(tomli_w.dumps(run | tables))
    before = set(centre.home.runs.glob("*/"))
    done = fl("run", "start", directory / "run.toml", home=centre.home.path)
    journals = set(centre.home.runs.glob("*/")) - before
    assert len(journals) == 1, done.stderr
    return load_state(journals.pop())


@pytest.mark.parametrize(("task", "rounds"), [("RandomSplit", 6), ("Compiling", 2), ("Augmented", 3)])
def test_a_deployed_run_equals_its_simulation(centre, tmp_path, task, rounds):
    state = deployed(centre, tmp_path, task, rounds, secagg=False)
    expected = simulate(getattr(habits, task), rounds=rounds, exact=True)
    assert state.status == "completed", state.ended
    assert not any([state.warnings, *state.data_warnings.values()])
    for number in range(1, rounds + 1):
        assert state.round(number).committed.metrics == pytest.approx(expected.round(number).committed.metrics)
    assert state.round(rounds).evaluated["sites"].metrics == pytest.approx(
        expected.round(rounds).evaluated["sites"].metrics
    )


def test_a_gate_judges_the_sums_of_an_evaluate_method_under_secure_aggregation(centre, tmp_path):
    state = deployed(centre, tmp_path, "Evaluating", 1, secagg={}, evaluation={"metrics": ["found"]})
    expected = simulate(habits.Evaluating, rounds=1, overrides={"evaluation.metrics": ["found"]}).metrics["found"]
    assert state.round(1).evaluated["sites"].metrics["found"] == pytest.approx(expected)
    number = max(model["number"] for model in json.loads(fl("model", "list", "--json", home=centre.home.path).stdout))
    for margin, status in ((-0.001, 0), (0.001, 1)):
        (tmp_path / "gate.toml").write_text(tomli_w.dumps({"sites": {"found": {"at_least": expected + margin}}}))
        done = fl("model", "gate", number, tmp_path / "gate.toml", home=centre.home.path)
        assert bool(done.returncode) == status, done.stdout + done.stderr


def test_a_secure_run_with_patience_evaluates_between_its_rounds_as_the_plain_simulation_does(centre, tmp_path):
    state = deployed(centre, tmp_path, "Evaluating", 4, secagg={}, evaluation={"patience": 1})
    expected = simulate(habits.Evaluating, rounds=4, overrides={"evaluation.patience": 1})
    assert (state.status, state.committed_rounds) == ("completed", expected.committed_rounds)
    for number in range(1, state.committed_rounds + 1):
        found, plain = (run.round(number).evaluated["sites"] for run in (state, expected))
        assert found.num_examples == plain.num_examples
        assert found.metrics == pytest.approx(plain.metrics, rel=1e-4)
