"""Weights, binomial counts, quasi-Poisson and Firth's correction, against R and closed forms."""

import numpy as np
import pytest

from fl import predict
from fl.analyses.glm import GLM
from fl.errors import ConfigError, RunError, TaskError
from fl.tasks.base import Site
from fl.workflows import export
from tests.support.analyses import divide, fit
from tests.support.r_references import CATEGORIES, cohort, reference, sites, write_csv
from tests.support.regressions import column, marked
from tests.support.rounds.cohort import TASKS, Cohort

DATA = cohort()
SEPARATED = {"spared": DATA["ill"] * (DATA["stage"] != 2), "old": DATA["age"] > 70}
WEIGHTED, BY_SITE = {"weights": "weight"}, {"weights": "weight", "site_effects": True}
LINEAR, QUASI = {"target": "pressure", "family": "gaussian"}, {"target": "visits", "family": "quasipoisson"}
COUNTS, RATES = {"target": "successes", "trials": "trials"}, {"family": "poisson", "exposure": "years"}
MODELS = {
    "linear": LINEAR | WEIGHTED,
    "linear_sites": LINEAR | BY_SITE,
    "logistic": WEIGHTED | {"offset": "years"},
    "logistic_robust": WEIGHTED | {"robust": True},
    "poisson": RATES | WEIGHTED | {"target": "visits"},
    "counts": COUNTS,
    "counts_sites": COUNTS | BY_SITE,
    "quasi": RATES | QUASI,
    "quasi_sites": QUASI | BY_SITE,
    "quasi_clustered": QUASI | WEIGHTED | {"robust": True, "group": "family"},
    "firth_level": {"target": "spared", "firth": True},
    "firth_complete": {"target": "old", "firth": True},
    "firth_counts": COUNTS | WEIGHTED | {"firth": True},
    "firth_poisson": RATES | {"target": "spared", "firth": True},
}


def model(options):
    defaults = {"target": "ill", "columns": ("age", "treated", "stage"), "categories": {"stage": CATEGORIES["stage"]}}
    return GLM(**defaults | {"robust": False} | options)


def estimate(options, **columns):
    return fit(model(options), sites(group=options.get("group"), **SEPARATED, **columns), min_cell=5)[0]


def assert_estimates(found, expected):
    errors = expected["std_error"]
    np.testing.assert_allclose((column(found, "coefficient") - expected["coefficient"]) / errors, 0, atol=1e-6)
    np.testing.assert_allclose(column(found, "std_error"), errors, rtol=1e-6)


@pytest.mark.parametrize("name", MODELS)
def test_each_variant_agrees_with_r(name):
    found, expected = estimate(MODELS[name]), reference("glm")[name]
    assert_estimates(found, expected)
    assert {key: found.summary[key] for key in expected["summary"]} == pytest.approx(expected["summary"], rel=1e-6)
    assert ("aic" in found.summary) != name.startswith("quasi")
    if expected["p_value"]:
        assert column(found, "p_value") == pytest.approx(expected["p_value"], rel=1e-6)


@pytest.mark.parametrize("unit", [1e-14, 1e14])
@pytest.mark.parametrize("name", ["linear", "logistic_robust", "quasi_sites"])
def test_the_unit_of_relative_weights_has_no_effect(name, unit):
    assert_estimates(estimate(MODELS[name], weight=DATA["weight"] * unit), reference("glm")[name])


def test_whole_weights_equal_repeated_rows_also_with_an_empty_site():
    repeated = {name: np.repeat(values, DATA["trials"].astype(int)) for name, values in DATA.items()}
    expected = fit(model({}), divide(repeated, [len(repeated["age"])]))[0]
    found = fit(model({"weights": "trials"}), divide(DATA, [600, 0]))[0]
    assert_estimates(found, {key: column(expected, key) for key in ("coefficient", "std_error")})
    assert found.summary["aic"] == pytest.approx(expected.summary["aic"])
    assert found.summary["events"] == DATA["ill"].sum()


def test_binomial_counts_are_read_from_a_table_and_have_no_model(tmp_path):
    write_csv(tmp_path / "cohort.csv")
    task = model(COUNTS)
    found = fit(task, [task.read(Site("a", tmp_path), part) for part in ("training", "evaluation")])[0]
    assert_estimates(found, reference("glm")["counts"])
    assert (found.summary["events"], found.summary["trials"]) == (DATA["successes"].sum(), DATA["trials"].sum())
    assert found.model is None


@pytest.mark.parametrize("cells", [(20, 7, 9, 0), (6, 0, 0, 6), (30, 10, 0, 1)])
def test_firth_adds_a_half_to_each_cell_of_a_two_by_two_table(cells):
    x, y = np.repeat([0, 0, 1, 1], cells), np.repeat([0, 1, 0, 1], cells)
    task = GLM(target="y", columns=("x", "copy"), firth=True)
    found, steps = fit(task, divide({"x": x, "copy": x, "y": y}, [4, 0, len(x) - 4]), min_cell=1)
    assert column(found, "coefficient")[1] == pytest.approx(np.log(np.add(cells, 0.5)) @ [1, -1, -1, 1], abs=1e-6)
    assert marked(found) == {"copy": "aliased"}
    assert len(steps) < 30


def test_separation_suggests_firth():
    with pytest.raises(RunError, match="separation") as caught:
        estimate({"target": "spared"})
    assert "task.firth" in caught.value.hint


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (LINEAR | {"trials": "trials"}, "trials cannot be combined with the family gaussian"),
        (COUNTS | {"classes": (1, 2)}, "trials cannot be combined with task.classes"),
        (COUNTS | {"weights": "trials"}, "no other role"),
        ({"weights": "stage"}, "no other role"),
        *(
            ({"firth": True} | it, "firth cannot be combined")
            for it in (QUASI, BY_SITE, {"ridge": 1}, {"robust": True})
        ),
    ],
)
def test_options_that_do_not_combine_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        model(options)


@pytest.mark.parametrize(
    ("name", "value", "error", "message"),
    [
        ("weight", 0, TaskError, "weight has a value that is not above 0"),
        ("trials", 0, TaskError, "trials has a value that is not above 0"),
        ("trials", 20.5, TaskError, "trials has a value that is not a count"),
        ("successes", 0.5, TaskError, "successes has a value that is not a count"),
        ("successes", 99, TaskError, "more events than trials has trials"),
        ("weight", 1e4, RunError, "amount to fewer than 5 rows"),
    ],
)
def test_one_unusable_value_stops_the_fit(name, value, error, message):
    with pytest.raises(error, match=message):
        estimate(COUNTS | WEIGHTED, **{name: np.append(value, DATA[name][1:])})


def test_output_control_counts_the_rows_with_non_events_and_not_their_trials():
    with pytest.raises(RunError, match="a non-event in successes occurs in fewer than 5 rows"):
        estimate(COUNTS, trials=np.full(600, 50), successes=np.append([10, 10], np.full(598, 50)))


def test_a_weighted_quasi_poisson_run_exports_a_model_of_counts_that_needs_no_weights(tmp_path):
    pytest.importorskip("onnx")
    data, task = Cohort(tmp_path), TASKS["poisson"] | {"family": "quasipoisson", "weights": "w"}
    data.table["w"] = 1 + np.arange(len(data.table)) % 3
    data.write()
    export.export(export.from_journal(data.fit(task)), tmp_path / "model.onnx", export.ExportOptions())
    rows = data.table.dropna()
    counts = predict.load(tmp_path / "model.onnx").predict(rows.drop(columns="w"))["value"]
    assert np.dot(rows.w, counts) == pytest.approx(np.dot(rows.w, rows[task["target"]]), rel=1e-6)
