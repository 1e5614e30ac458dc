"""Named times and delayed entry in ``kaplan_meier``."""

import numpy as np
import pytest

from fl.analyses.kaplan_meier import KaplanMeier
from fl.errors import ConfigError, RunError, TaskError
from fl.runfile import RunConfig
from tests.support import r_references
from tests.support.analyses import divide, fit


def curve(**options):
    return KaplanMeier(**{"time": "time", "event": "died", "step": 1, "until": 70} | options)


@pytest.mark.parametrize(("name", "entry"), [("curve", None), ("delayed", "entry")])
def test_named_times_and_tests_agree_with_r_under_output_control(name, entry):
    task = curve(by="treated", yes_no=("treated",), times=(24, 6, 12), entry=entry)
    tables, expected = fit(task, r_references.sites())[0].tables, r_references.reference("descriptive")[name]
    found = [[row[key] for key in ("at_risk", "survival", "lower", "upper")] for row in tables["survival_at"]]
    np.testing.assert_allclose(found, expected["figures"], rtol=1e-9)
    assert [row["chi_squared"] for row in tables["tests"]] == pytest.approx(expected["tests"], rel=1e-9)


def test_close_times_reveal_no_small_number_of_events():
    tables = fit(curve(times=tuple(range(21, 71))), r_references.sites())[0].tables
    shown = {row["time"] for row in tables["survival_at"] if row["survival"] is not None}
    assert 5 < len(shown) < 45
    assert shown <= {row["time"] for row in tables["survival"]}
    assert not any(0 < row["events"] < 5 for row in tables["survival"])
    assert all(not row["at_risk"] or (row["at_risk"] >= 5 and row["time"] in shown) for row in tables["survival_at"])


def test_numbers_at_risk_are_exact_on_a_coarse_grid_and_later_entries_are_in_no_curve():
    entry, time = (r_references.cohort()[name] for name in ("entry", "time"))
    entry = entry // 6 * 6
    tables = fit(curve(step=6, until=24, times=(0, 12, 24), entry="entry"), r_references.sites(entry=entry))[0].tables
    assert [row["at_risk"] for row in tables["survival_at"]] == [sum((entry < t) & (t <= time)) for t in (0.5, 12, 24)]
    assert tables["groups"][0]["rows"] == sum(entry < 24) < len(entry)


@pytest.mark.parametrize(("key", "value"), [("times", [1]), ("entry", "entry")])
def test_a_private_run_file_is_refused(key, value):
    task = {"name": "kaplan_meier", "time": "time", "event": "died", "step": 1, "until": 4, key: value}
    with pytest.raises(ConfigError, match=f"task.{key} does not support"):
        RunConfig.from_dict({"task": task, "privacy": {"epsilon": 1.0}, "secagg": {}})


def test_a_risk_set_that_empties_early_has_a_note():
    sites = divide({"entry": [0, 3, 3], "time": [1, 5, 6], "died": [1, 1, 0]}, [3])
    assert any("unreliable" in note for note in fit(curve(entry="entry"), sites, min_cell=1)[0].notes)


@pytest.mark.parametrize("entry", [-1, 2, 3])
def test_an_entry_must_precede_its_time(entry):
    with pytest.raises(TaskError, match="column entry has a time that is negative, or not before time"):
        fit(curve(entry="entry"), divide({"entry": [entry], "time": [2], "died": [1]}, [1]))


@pytest.mark.parametrize("time", [-1, 1.5, 71, float("nan")])
def test_a_named_time_must_be_on_the_grid(time):
    with pytest.raises(ConfigError, match="not a multiple"):
        curve(times=(time,))


def test_entries_off_the_grid_fail_the_fit_only_if_they_bias_the_curve():
    rng = np.random.default_rng(0)
    time, entry = rng.exponential(10, 4000), rng.uniform(0, 10, 4000)
    time, entry = time[entry < time], entry[entry < time]
    entry[:200] = 0
    sites = divide({"time": time, "entry": entry, "died": np.ones(len(time))}, [len(time)])
    with pytest.raises(RunError, match="overstate survival") as raised:
        fit(curve(step=2, until=10, entry="entry"), sites)
    assert raised.value.key == "task.step"
    found = fit(curve(step=0.05, until=10, entry="entry"), sites)[0].tables["survival"][-1]["survival"]
    exact = np.prod([1 - 1 / sum((entry < it) & (it <= time)) for it in time[time <= 10]])
    assert found == pytest.approx(exact, abs=0.01)
