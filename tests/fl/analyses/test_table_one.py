"""Table 1 agrees with R, and no small count follows from it."""

import dataclasses

import numpy as np
import pytest

from fl.errors import ConfigError, RunError, TaskError
from fl.tasks import registry
from fl.tasks.base import Site
from tests.support import r_references
from tests.support.analyses import divide, fit
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import measuring, serve

QUARTILES = ("q1", "median", "q3")
BY_ARM = {"by": "arm", "yes_no": ["arm"]}


def table_one(**options):
    return registry.create("table_one", {"columns": ["x"]} | options)


def describe(values, min_cell=5, **options):
    sites = divide(values, [1, 0, len(values["x"]) - 1])
    return fit(table_one(**options), sites, min_cell=min_cell)[0].to_dict()["tables"]["characteristics"]


def test_masked_sums_at_uneven_sites_agree_with_r(tmp_path):
    expected, data = r_references.reference("descriptive"), {name: tmp_path / name for name in "abcd"}
    for site, path in enumerate(data.values()):
        path.mkdir()
        r_references.write_csv(path / "t.csv", site)
    task = {"name": "table_one", "columns": [*expected["numbers"], *expected["categories"]], "by": "stage"}
    task |= {"categories": {"stage": ["I", "II", "III"], "sex": ["f", "m"], "site": [0, 1, 2, 3]}, "yes_no": ["ill"]}
    serve(tmp_path / "run", *measuring(tmp_path, {"task": task}, data, secure=True))
    found = answer(tmp_path / "run")["tables"]["characteristics"]
    for name, wanted in (expected["numbers"] | expected["categories"]).items():
        lines = [line for line in found if line["column"] == name]
        assert lines[0]["smd"] == pytest.approx(wanted["smd"], rel=1e-9)
        if "counts" in wanted:
            assert [line["count"] for line in lines] == wanted["counts"]
            assert lines[0]["percent"] == pytest.approx(wanted["counts"][0] / 6)
            continue
        for line, figures in zip(lines, wanted["figures"], strict=True):
            assert [line[key] for key in ("count", "missing", "mean", "sd")] == pytest.approx(figures[:4], rel=1e-9)
            assert [line[key] for key in QUARTILES] == pytest.approx(figures[4:], abs=line["resolution"] * 0.5001)
            assert line["resolution"] <= (figures[6] - figures[4]) / 50


@pytest.mark.parametrize("rows", [1, 2, 3, 5, 102])
def test_quartiles_are_within_half_their_resolution_at_any_scale(rows):
    x = np.random.default_rng(rows).normal(size=rows)
    for values in (x, x * 1e-200, x * 1e200, x + 1.7e9, np.exp(6 * x), x * 0, x * 0 - 7.3, x > 0.7, [1e9, *x[1:]]):
        (line,) = describe({"x": values}, min_cell=1)
        wanted = np.quantile(np.asarray(values, float), [0.25, 0.5, 0.75])
        assert [line[key] for key in QUARTILES] == pytest.approx(wanted, abs=line["resolution"] * 0.5001)


def test_subtraction_gives_no_small_count():
    rng = np.random.default_rng(1)
    for _ in range(60):
        counts = rng.choice([0, 1, 3, 6, 9, 20], (2, 4)) + np.array([5, 0, 0, 0])
        arm, x = np.divmod(np.repeat(np.arange(8), counts.ravel()), 4)
        lines = describe({"arm": arm, "x": np.where(x == 3, np.nan, x)}, categories={"x": list("abc")}, **BY_ARM)
        shown = np.array([it["count"] for it in lines] + [it["missing"] for it in lines[:3]], float).reshape(4, 3).T
        true, is_hidden = np.vstack([counts.sum(axis=0), counts]), np.isnan(shown)
        assert (shown == true)[~is_hidden].all()
        assert not np.isin([*shown.flat, *(true * is_hidden).sum(axis=1)], range(1, 5)).any()
        assert (is_hidden[1] == is_hidden[2]).all()
        assert is_hidden.any() == np.isin(counts, range(1, 5)).any() == (lines[0]["smd"] is None)


@pytest.mark.parametrize("rare", [[1] * 2 + [0] * 28, [3.5, 4.5] + [np.nan] * 28])
def test_a_mean_that_describes_few_people_is_suppressed_with_the_overall_mean(rare):
    lines = describe({"arm": [0] * 30 + [1] * 30, "x": [0, 1] * 15 + rare}, **BY_ARM)
    assert [(it["mean"], it["median"], it["smd"]) for it in lines] == [(None,) * 3, (0.5, 0.5, None), (None,) * 3]


def test_a_mean_is_rounded_if_its_denominator_is_suppressed():
    (line,) = describe({"x": [*range(36), 40, np.nan]})
    assert (line["count"], line["missing"], line["mean"], line["median"]) == (None, None, 18.1, 18)


def test_the_visits_of_one_person_are_a_small_cell():
    (rows,) = divide({"x": np.arange(40), "arm": np.arange(40) < 8}, [40])
    sites = [dataclasses.replace(rows, _persons=np.maximum(np.arange(40), 7))]
    lines = fit(table_one(columns=["arm"], yes_no=["arm"]), sites)[0].tables["characteristics"]
    assert [line["count"] for line in lines] == [None, None]
    with pytest.raises(RunError, match="fewer than 5 people with arm = yes"):
        fit(table_one(**BY_ARM), sites)


@pytest.mark.parametrize("categories", [{}, {"x": ["a", "b"]}])
def test_undefined_differences_are_empty(categories):
    arm = np.arange(40) % 2
    for values in ({"arm": arm, "x": arm}, {"arm": 0 * arm, "x": arm}, {"arm": arm, "x": arm * np.nan}):
        assert {(it["smd"], it["note"]) for it in describe(values, categories=categories, **BY_ARM)} == {(None, "")}


@pytest.mark.parametrize(
    ("options", "rows"),
    [
        ({"columns": ["x", "y"]}, 4),
        ({"group": "id"}, 4),
        ({"complete_cases": True}, 3),
        ({"complete_cases": ["x", "y"]}, 2),
        (BY_ARM | {"value_map": {"arm": {"yes": ["a"], "no": ["b"]}}}, 3),
        ({"columns": ["day"], "dates": {"day": "2020-01-01"}, "group": "id"}, 4),
        ({"columns": ["arm"], "categories": {"arm": ["a", "b"]}, "filter": "y > 5"}, 2),
    ],
)
def test_only_the_required_columns_drop_rows(tmp_path, options, rows):
    (tmp_path / "t.csv").write_text("id,x,y,arm,day\nA,1,5,a,2020-02-01\nB,,6,b,2020-03-01\nC,3,,a,\nD,4,8,,\n")
    task, site = table_one(**options), Site("a", data_dir=tmp_path)
    summary = task.data_summary(site)
    assert (summary.refused, task.survey(site).refused, summary.training + summary.evaluation) == ((), (), rows)


def test_a_note_warns_that_rows_without_any_value_need_an_identifier():
    sites = divide({"x": np.arange(30)}, [30])
    assert ["task.group" in fit(table_one(**it), sites)[0].notes[0] for it in ({}, {"group": "id"})] == [True, False]


def test_invalid_options_and_unlisted_levels_are_refused():
    with pytest.raises(ConfigError, match=r"by is arm, which is not in task\.categories"):
        table_one(by="arm")
    with pytest.raises(ConfigError, match="too many lines: 201"):
        table_one(categories={"x": list(range(201))})
    with pytest.raises(TaskError, match="column x has a value that"):
        describe({"x": [0, 1, 2]}, categories={"x": ["a", "b"]})
