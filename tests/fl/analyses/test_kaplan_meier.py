"""The options, the grid, bad input and output control of ``kaplan_meier``; see also ``test_survival_references``."""

import numpy as np
import pytest

from fl.analyses import FitOptions, Step
from fl.analyses.kaplan_meier import KaplanMeier
from fl.analyses.survival.time_grid import TimeGrid
from fl.data.holdout import Holdout
from fl.errors import ConfigError, RunError, TaskError
from fl.report.analysis import AnalysisResult
from fl.tasks import Site
from tests.support import analysis_results
from tests.support.analyses import divide, fit, total_of
from tests.support.survival import SIZES, column, patients

OPTIONS = {"time": "time", "event": "died", "step": 1.0, "until": 50.0}
STAGES = {"by": "stage", "categories": {"stage": ["I", "II", "III"]}}


def estimate(data, sizes=None, min_cell=1, **options):
    sites = divide(data, sizes or [len(data["time"])])
    estimates, steps = fit(KaplanMeier(**OPTIONS | options), sites, min_cell=min_cell)
    assert len(steps) == 1
    return estimates.to_dict()


def test_the_curve_of_the_6_mp_group_is_the_published_one():
    """Freireich et al. (1963), the usual textbook example."""
    relapses, censored = [6, 6, 6, 7, 10, 13, 16, 22, 23], [6, 9, 10, 11, 17, 19, 20, 25, 32, 32, 34, 35]
    tables = estimate({"time": relapses + censored, "died": [1] * 9 + [0] * 12}, [5, 0, 16])["tables"]
    rows = [row for row in tables["survival"] if row["events"]]
    assert column(rows, "at_risk").tolist() == [21, 17, 15, 12, 11, 7, 6]
    assert column(rows, "survival") == pytest.approx([0.857, 0.807, 0.753, 0.690, 0.627, 0.538, 0.448], abs=5e-4)
    assert [rows[-1]["lower"], rows[-1]["upper"]] == pytest.approx([0.188, 0.680], abs=5e-4)
    assert tables["groups"] == [
        {"group": "all", "rows": 21, "events": 9, "median": 23, "median_lower": 13, "median_upper": None}
    ]
    assert list(tables) == ["survival", "groups"]


@pytest.mark.parametrize("step", [0.1, 0.3, 0.7, 1e-9, 30.4375, 1e9])
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_a_multiple_of_the_step_keeps_its_time_and_any_later_time_is_rounded_up(step, dtype):
    grid, steps = TimeGrid(step, 100 * step, 1), np.arange(101)
    written = np.array([float(f"{step * number:.10g}") for number in steps])
    assert grid.indices(written.astype(dtype).astype(np.float64)).tolist() == steps.tolist()
    assert grid.indices(written * (1 + 1e-8)).tolist() == steps.tolist()
    assert grid.indices(written * (1 + 2e-8) + 1e-9 * step).tolist() == (steps + 1).tolist()
    assert [grid.time(number) for number in steps] == written.tolist()
    assert grid.indices(np.array([-0.0, 1e308])).tolist() == [0, 101]


def test_an_event_at_time_0_counts_and_one_after_until_is_censored():
    rows = estimate({"time": [0, 0.3, 0.31, 9], "died": [1, 1, 1, 1]}, step=0.1, until=0.3)["tables"]["survival"]
    assert [(row["time"], row["at_risk"], row["events"], row["censored"]) for row in rows] == [
        (0, 4, 1, 0),
        (0.3, 3, 1, 2),
    ]


def test_a_survival_of_one_half_is_the_median_and_one_of_0_has_no_band():
    for rows in (2, 6, 14, 46):
        tables = estimate({"time": np.arange(1, rows + 1), "died": np.ones(rows)})["tables"]
        assert tables["groups"][0]["median"] == rows / 2
        assert [tables["survival"][-1][key] for key in ("survival", "lower", "upper")] == [0, None, None]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"step": 0}, "task.step"),
        ({"until": 0.5}, "task.until"),
        ({"until": float("inf")}, "task.until"),
        ({"step": 30, "until": 3650}, "not a multiple of task.step"),
        ({"step": 1e-300, "until": 1e300}, "the limit is 100,000"),
        ({**STAGES, "until": 40_000}, "the limit is 33,333 for 3 groups"),
        ({"by": "ward", "categories": {"ward": list(range(51))}}, "the limit is 50"),
        ({"by": "stage"}, "not in task.categories or task.yes_no"),
        ({"by": "died"}, "which is the outcome"),
        ({"yes_no": ("smoker",)}, "names smoker, which is not task.by"),
        ({"columns": ("age",)}, "no covariates"),
        ({"event": "time"}, "are both time"),
        ({"categories": {"died": ["alive", "dead"]}}, "task.event is died, which has another type"),
        ({"dates": {"time": "2020-01-01"}}, "task.time is time, which has another type"),
    ],
)
def test_invalid_options_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        KaplanMeier(**OPTIONS | options)


def read(directory, lines, **options):
    (directory / "rows.csv").write_text("\n".join(["time,died,stage", *lines]))
    return KaplanMeier(**OPTIONS | STAGES | options).read(Site("a", directory, split=Holdout(fraction=0).as_split()))


@pytest.mark.parametrize("options", [{}, {"yes_no": ("died",)}])
def test_events_are_read_in_any_spelling_and_incomplete_rows_are_dropped(tmp_path, options):
    rows = read(tmp_path, ["1,Yes,I", "2,0,II", "3,TRUE,III", "4,n,I", ",1,I", "5,,I", "6,1,"], **options)
    assert (rows["died"].tolist(), rows["stage"].tolist(), rows.dropped) == ([1, 0, 1, 0], [0, 1, 2, 0], 3)


def test_other_event_codes_are_mapped(tmp_path):
    assert read(tmp_path, ["1,1,I", "2,2,I"], value_map={"died": {"yes": [2], "no": [1]}})["died"].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("-77,1,I", "column time has a negative time"),
        ("5,77,I", "column died holds neither yes nor no"),
        ("5,1,77", "that task.categories does not list"),
    ],
)
def test_a_site_refuses_an_invalid_value_without_quoting_it(tmp_path, line, message):
    with pytest.raises(TaskError) as raised:
        read(tmp_path, ["1,0,I", line])
    assert message in raised.value.public
    assert "77" not in raised.value.public


def test_a_site_refuses_other_steps_and_the_centre_refuses_impossible_counts():
    task = KaplanMeier(**OPTIONS)
    assert task.scope().time_step == 1
    for step in (Step("rows"), Step("counts", {"step": 0.001})):
        with pytest.raises(TaskError, match="no such step"):
            task.fields(step)
    workflow = task.workflow(FitOptions())
    total = total_of(task, next(workflow), divide(patients(), SIZES))
    total["counts"][0] += 1
    with pytest.raises(RunError, match="do not add up"):
        workflow.send(total)


def test_an_empty_group_has_no_curve_and_no_degree_of_freedom():
    data = patients()
    found = estimate(data, SIZES, by="stage", categories={"stage": ["I", "II", "III", "IV"]})
    without = estimate(data, SIZES, **STAGES)["tables"]
    assert found["tables"]["survival"] == without["survival"]
    assert found["tables"]["groups"][3]["rows"] == 0
    assert column(found["tables"]["tests"], "df").tolist() == [2, 2]
    assert column(found["tables"]["tests"], "p_value") == pytest.approx(column(without["tests"], "p_value"))
    assert "There are no rows with stage = IV." in found["notes"]


@pytest.mark.parametrize("min_cell", [1, 5])
def test_without_events_the_curves_are_flat_and_have_no_bands_or_tests(min_cell):
    found = estimate(patients() | {"died": np.zeros(400)}, SIZES, min_cell, **STAGES)
    assert {(row["survival"], row["lower"], row["upper"]) for row in found["tables"]["survival"]} == {(1, None, None)}
    assert {(row["df"], row["p_value"]) for row in found["tables"]["tests"]} == {(0, None)}
    assert "There are no events with stage = II." in found["notes"]


def test_groups_that_are_sites_have_no_stratified_test():
    data = patients()
    found = estimate(data | {"stage": data["site"]}, SIZES, **STAGES)
    assert [(row["df"], row["p_value"] is None) for row in found["tables"]["tests"]] == [(2, False), (0, True)]
    assert "at the same site" in found["notes"][-1]


@pytest.mark.parametrize(("died", "what"), [([1] * 4, "rows"), ([1] * 4 + [0] * 9, "events")])
def test_a_group_with_a_few_rows_or_events_stops_the_run(died, what):
    data = {"time": np.ones(20 + len(died)), "died": [1] * 20 + died, "stage": [0] * 20 + [2] * len(died)}
    with pytest.raises(RunError, match=f"fewer than 5 {what} with stage = III"):
        estimate(data, min_cell=5, **STAGES)


@pytest.mark.parametrize("seed", range(6))
def test_output_control_keeps_values_exact_and_no_small_count_of_events_follows_from_the_tables(seed):
    for rows, step in ((40, 1), (90, 0.1), (400, 1), (400, 10)):
        data = patients(10 * seed + rows, [rows], decimals=1)
        found, exact = (estimate(data, min_cell=min_cell, step=step) for min_cell in (5, 1))
        table, (group,), (exact_group,) = *found["tables"].values(), exact["tables"]["groups"]
        times, exact_times = column(table, "time"), column(exact["tables"]["survival"], "time")
        for key in ("survival", "lower", "upper"):
            expected = column(exact["tables"]["survival"], key)[np.searchsorted(exact_times, times, "right") - 1]
            np.testing.assert_array_equal(column(table, key), expected)

        events, censored, at_risk = (column(table, key) for key in ("events", "censored", "at_risk"))
        assert (events[:-1] >= 5).all()
        assert events[-1] >= 5 or (events[-1] == 0 and at_risk[-1] >= 5)
        assert (events.sum(), at_risk[0]) == (group["events"], group["rows"])
        assert (at_risk - events - censored).tolist() == [*at_risk[1:], 0]

        assert {group["median"], group["median_upper"]} <= {*times, None}
        assert group["median_lower"] in {0, *times, *(times + step).round(6), None}
        assert group["median_lower"] <= exact_group["median_lower"]
        assert (group["median_upper"] or np.inf) >= (exact_group["median_upper"] or np.inf)
        notes = " ".join(found["notes"])
        assert group["median"] == exact_group["median"] or "The median lies between" in notes
        assert ("merged" in notes) == (table != exact["tables"]["survival"])
        assert "merged" not in " ".join(exact["notes"])


def test_a_median_next_to_a_few_events_is_given_as_a_range():
    found = estimate({"time": np.arange(1, 13), "died": [1] * 8 + [0] * 4}, min_cell=5)
    assert [(row["time"], row["events"], row["censored"]) for row in found["tables"]["survival"]] == [(8, 8, 4)]
    assert found["tables"]["groups"][0]["median"] == 8
    assert found["notes"][-1].startswith("The median lies between 0 and the value shown")


@pytest.mark.parametrize("origin", [50, 2000])
def test_the_rounding_errors_of_a_computed_duration_change_nothing(origin):
    data = patients(decimals=1)
    start = origin + data["age"].round(1)
    computed = (start + data["time"]).round(1) - start
    assert len(set(computed)) > len(set(data["time"]))
    assert estimate(data | {"time": computed}, SIZES, step=0.1, **STAGES) == estimate(data, SIZES, step=0.1, **STAGES)


def test_a_median_that_is_a_bound_is_marked_and_one_on_a_plateau_states_its_convention():
    data = {"time": np.arange(1, 13), "died": [1] * 8 + [0] * 4}
    merged = AnalysisResult(analysis_results.result(**estimate(data, min_cell=5)))
    assert "≤8" in merged.to_text()
    assert "median is an upper bound" in merged.to_csv("groups")
    exact = estimate(data)
    assert (exact["tables"]["groups"][0]["median"], "note" in exact["tables"]["groups"][0]) == (6, False)
    assert "R reports the midpoint" in exact["notes"][-1]
