"""``glm`` with bad input and extreme values. ``test_glm_reference.py`` compares ordinary fits with statsmodels."""

import math

import numpy as np
import pytest

from fl.analyses import Rows, Step
from fl.analyses.glm import GLM
from fl.analyses.regression import newton
from fl.analyses.regression.design import MAX_TERMS
from fl.analyses.regression.linear import LinearModel
from fl.errors import ConfigError, RunError, TaskError
from fl.tasks import registry
from fl.tasks.base import Site
from tests.support.analyses import divide, fit
from tests.support.regressions import FAMILIES, column, fit_glm, generate, glm, marked


def assert_same(found, expected, factors=1.0, terms=slice(None)):
    for key in ("coefficient", "std_error"):
        np.testing.assert_allclose((column(found, key) * factors)[terms], column(expected, key)[terms], rtol=1e-7)


@pytest.mark.parametrize(("family", "most"), [("binomial", 8), ("gaussian", 3), ("poisson", 8)])
def test_an_ordinary_fit_takes_few_sums(family, most):
    assert len(fit(glm(family), divide(generate(family), [100, 140]))[1]) <= most


@pytest.mark.parametrize("site_effects", [False, True])
def test_perfect_separation_fails_and_ridge_gives_estimates_without_intervals(site_effects):
    values = generate("binomial")
    values["y"] = (values["age"] > 60) * 1.0
    with pytest.raises(RunError, match=r"^separation: .* for age") as caught:
        fit_glm(glm(site_effects=site_effects), values)
    assert "task.ridge" in caught.value.hint
    penalised = fit_glm(glm(site_effects=site_effects, ridge=1), values)
    assert np.isfinite(column(penalised, "ratio")).all()
    assert np.isnan(column(penalised, "ratio_lower")).all()


@pytest.mark.parametrize("family", ["binomial", "poisson"])
def test_a_level_without_events_is_named_as_separated(family):
    values = generate(family)
    values["y"][values["ward"] == 2] = 0
    with pytest.raises(RunError, match=r"diverge for ward\[c\], because"):
        fit_glm(glm(family), values)


def test_the_iteration_limit_gives_no_estimates(monkeypatch):
    monkeypatch.setattr(newton, "MAX_EVALUATIONS", 3)
    with pytest.raises(RunError, match="did not converge in 3 iterations"):
        fit_glm(glm(), generate("binomial"))


@pytest.mark.parametrize("family", FAMILIES)
def test_collinear_and_constant_columns_are_dropped_and_named(family):
    values = generate(family)
    values |= {"sum": 0.1 * values["age"] - values["smoker"], "one": np.where(values["smoker"], 0.3, 0.1 + 0.2)}
    found = fit_glm(glm(family, columns=("one", "age", "smoker", "sum", "ward"), robust=True), values)
    assert marked(found) == {"one": "aliased", "sum": "aliased", "ward[a]": "reference"}
    assert_same(found, fit_glm(glm(family, robust=True), values))
    assert found.summary["df_residual"] == 235
    assert "Dropped as aliased, constant: one." in found.notes
    assert "Dropped as aliased, collinear with earlier terms: sum." in found.notes
    assert all(row["coefficient"] is None for row in found.tables["coefficients"] if row["note"])


def test_nearly_collinear_columns_get_a_note_on_accuracy():
    values = generate("gaussian")
    values["twin"] = values["age"] + 3e-4 * values["years"]
    assert "ill-conditioned" in " ".join(fit_glm(glm("gaussian", columns=("age", "twin", "ward")), values).notes)


def test_a_column_that_is_constant_within_sites_is_aliased_with_site_effects():
    values = generate("binomial") | {"beds": np.repeat([100.0, 250, 900], 80)}
    found = fit_glm(glm(columns=("beds", "age", "smoker", "ward"), site_effects=True), values)
    assert marked(found)["beds"] == "aliased"
    assert_same(found, fit_glm(glm(site_effects=True), values))
    with pytest.raises(RunError, match="no term can be estimated"):
        fit_glm(glm(columns=("beds",), categories={}, site_effects=True), values)


def test_a_level_that_is_missing_at_a_site_changes_nothing():
    values = generate("binomial")
    by_ward = {name: numbers[np.argsort(values["ward"])] for name, numbers in values.items()}
    assert_same(fit_glm(glm(), by_ward, [40, 160, 40]), fit_glm(glm(), values, [240]))


def test_empty_levels_are_aliased_and_the_first_level_with_rows_is_the_reference():
    values = generate("binomial")
    found = fit_glm(glm(categories={"ward": list("xabcz")}), values | {"ward": values["ward"] + 1})
    assert marked(found) == {"ward[x]": "aliased", "ward[a]": "reference", "ward[z]": "aliased"}
    assert "The first level of ward has no rows, so ward[a] is the reference." in found.notes
    assert_same(found, fit_glm(glm(), values))


@pytest.mark.parametrize(("family", "outcome"), [("binomial", 0), ("binomial", 1), ("poisson", 0)])
def test_a_site_with_one_outcome_counts_unless_it_has_its_own_intercept(family, outcome):
    values = generate(family)
    values["y"][:80] = outcome
    assert_same(fit_glm(glm(family), values), fit_glm(glm(family), values, [240]))
    task, others = glm(family, site_effects=True, robust=True), {name: rest[80:] for name, rest in values.items()}
    found = fit_glm(task, values)
    assert_same(found, fit_glm(task, others, [80, 80]))
    assert any(note.startswith("1 site has no events") for note in found.notes)


@pytest.mark.parametrize("ridge", [0, 1])
def test_site_effects_fail_if_the_site_determines_the_outcome(ridge):
    values = generate("binomial") | {"y": np.repeat([0.0, 1, 0], 80)}
    with pytest.raises(RunError, match="no term can be estimated"):
        fit_glm(glm(site_effects=True, ridge=ridge), values)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(("factor", "shift"), [(1e9, 0), (1e-9, 0), (1, 1e9), (1e-200, 0)])
def test_a_rescaled_column_gives_the_same_fit_and_predictions(family, factor, shift):
    values, task = generate(family), glm(family, robust=True)
    values["age"] = values["age"].round()
    changed = values | {"age": values["age"] * factor + shift}
    found, expected = fit_glm(task, changed), fit_glm(task, values)
    assert_same(found, expected, [1, factor, 1, 1, 1], slice(bool(shift), None))
    predictions = task.predict(found.model, Rows(values=changed))
    np.testing.assert_allclose(predictions, task.predict(expected.model, Rows(values=values)), atol=1e-8)


@pytest.mark.parametrize("factor", [1e9, 1e-9])
@pytest.mark.parametrize("robust", [False, True])
def test_a_rescaled_target_gives_the_same_linear_fit(factor, robust):
    values, task = generate("gaussian"), glm("gaussian", robust=robust)
    assert_same(fit_glm(task, values | {"y": values["y"] * factor}), fit_glm(task, values), 1 / factor)


@pytest.mark.parametrize("robust", [False, True])
def test_a_nearly_perfect_fit_has_accurate_errors_and_a_perfect_fit_has_none(robust):
    values, task = generate("gaussian"), glm("gaussian", robust=robust)
    errors = column(fit_glm(task, values | {"y": values["age"] + 1e-7 * values["y"]}), "std_error")
    np.testing.assert_allclose(errors, 1e-7 * column(fit_glm(task, values), "std_error"), rtol=1e-6)
    perfect = fit_glm(task, values | {"y": 0.3 * values["age"] + 7})
    np.testing.assert_allclose(column(perfect, "coefficient"), [7, 0.3, 0, 0, 0], atol=1e-12)
    assert np.isnan(column(perfect, "p_value")).all()
    assert "perfect" in perfect.notes[-1]


def test_huge_counts_and_exposures_only_move_the_intercept():
    values, task = generate("poisson"), glm("poisson", exposure="years", robust=True)
    expected = fit_glm(task, values)
    found = fit_glm(task, values | {"y": values["y"] * 1e13, "years": values["years"] * 1e30})
    assert_same(found, expected, terms=slice(1, None))
    assert column(found, "coefficient")[0] == pytest.approx(column(expected, "coefficient")[0] + math.log(1e-17))


def test_a_step_that_overflows_is_halved():
    counts = np.repeat([10.0**6, 1], [5, 4995])
    task = glm("poisson", columns=("rare",), categories={})
    found = fit_glm(task, {"rare": (counts > 1) * 1.0, "y": counts})
    np.testing.assert_allclose(column(found, "ratio"), [1, 1e6], rtol=1e-9)


def test_terms_are_not_dropped_because_one_exposure_dominates():
    values = generate("poisson")
    values["years"][0] = 1e18
    with pytest.raises(RunError, match="cannot be estimated accurately"):
        fit_glm(glm("poisson", exposure="years"), values)


def test_more_terms_than_rows_need_ridge():
    random = np.random.default_rng(0)
    values = {f"x{index}": random.normal(size=12) for index in range(20)}
    options, targets = {"columns": tuple(values), "categories": {}}, {"y": np.arange(12) % 2}
    with pytest.raises(RunError, match="21 parameters, but only 12 rows"):
        fit_glm(glm(**options), values | targets)
    assert np.isfinite(column(fit_glm(glm(**options, ridge=1), values | targets), "coefficient")).sum() == 21


@pytest.mark.parametrize(("family", "value"), [("binomial", 0), ("binomial", 1), ("gaussian", 0.1), ("poisson", 0)])
def test_a_constant_target_is_refused(family, value):
    with pytest.raises(RunError, match="same in all rows"):
        fit_glm(glm(family), generate(family) | {"y": np.full(240, value)})


def test_robust_errors_need_enough_clusters_and_are_never_zero():
    values = generate("gaussian")
    with pytest.raises(RunError, match="more clusters than the 5 coefficients, but clinic has 3"):
        fit_glm(glm("gaussian", robust=True, group="clinic"), values, groups=np.zeros(240, int))
    task = glm("gaussian", columns=("ward",), robust=True, group="clinic")
    found = fit_glm(task, values, [240], np.where(values["ward"] == 0, -1, np.arange(240)))
    assert np.isnan(column(found, "std_error")).tolist() == [True, False, False]
    assert "single cluster" in found.notes[-1]


def test_notes_warn_of_overdispersion_ignored_groups_and_few_events():
    values = generate("poisson")
    notes = " ".join(fit_glm(glm("poisson", group="patient", robust=False), values | {"y": values["y"] * 3}).notes)
    assert "overdispersed" in notes
    assert "would cluster them by patient" in notes
    assert "overdispersed" not in " ".join(fit_glm(glm("poisson", exposure="years"), values).notes)
    assert "fewer than 10" in fit_glm(glm(), generate("binomial", rows=60)).notes[-1]


@pytest.mark.parametrize(
    ("name", "common", "rare", "message"),
    [
        ("ward", 0, 2, r"level ward\[c\]"),
        ("ward", 1, 0, r"level ward\[a\]"),
        ("smoker", 0, 1, "two values of smoker"),
        ("smoker", 2, 1, "two values of smoker"),
        ("y", 0, 1, "an event in y"),
        ("y", 1, 0, "y = 0"),
    ],
)
def test_output_control_stops_at_rare_values_without_giving_their_count(name, common, rare, message):
    values = generate("binomial") | {name: np.where(np.arange(240) < 4, rare, common)}
    with pytest.raises(RunError, match=f"{message} occurs in fewer than 5 rows") as caught:
        fit_glm(glm(), values)
    assert "4" not in caught.value.message
    assert fit_glm(glm(ridge=1), values, min_cell=4).model


@pytest.mark.parametrize(
    ("options", "name", "value"),
    [
        ({"exposure": "years"}, "years", 0),
        ({"exposure": "years"}, "years", -77),
        ({"offset": "shift"}, "shift", 777),
        ({}, "y", -77),
        ({}, "y", 0.77),
        ({}, "y", 7.7e20),
    ],
)
def test_a_site_refuses_values_out_of_range_and_names_only_the_column(options, name, value):
    values = generate("poisson")
    values[name][5] = value
    with pytest.raises(TaskError) as caught:
        glm("poisson", **options).check_rows(Rows(values=values))
    assert caught.value.public.startswith(f"column {name} has")
    assert "7" not in caught.value.public


@pytest.mark.parametrize(
    ("classes", "no", "yes"), [([], "0", "1.0"), ([], "FALSE", "true"), ([], "No", "y"), ([2, 1], "2", "1")]
)
def test_a_binomial_target_is_read_from_a_table_and_other_values_are_refused(tmp_path, classes, no, yes):
    task = registry.create("glm", {"target": "y", "columns": ["age"], "classes": classes})
    site = Site("a", data_dir=tmp_path)
    lines = ["age,y", *(f"{age},{(no, yes)[age % 2]}" for age in range(20, 60))]
    (tmp_path / "table.csv").write_text("\n".join(lines))
    rows = task.read(site)
    assert len(rows) > 20
    np.testing.assert_array_equal(rows["y"], rows["age"] % 2)
    (tmp_path / "table.csv").write_text("\n".join([*lines, "33,77"]))
    with pytest.raises(TaskError, match="column y has a value in row 41"):
        task.read(site)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ridge": -1}, "task.ridge"),
        ({"ridge": 1, "robust": True}, "no standard errors"),
        ({"classes": (0, 1, 2)}, "must be two values"),
        ({"family": "gaussian", "classes": (0, 1)}, "has none"),
        ({"exposure": "years"}, "the family is binomial"),
        ({"family": "poisson", "exposure": "years", "offset": "shift"}, "both set"),
        ({"offset": "age"}, "no other role"),
        ({"offset": "y"}, "no other role"),
        ({"offset": "day", "dates": {"day": "2020-01-01"}}, "no other role"),
        ({"offset": "shift", "columns": (), "categories": {}}, "task.columns is empty"),
        ({"columns": ("ward", "ward[b]")}, r"two terms are named ward\[b\]"),
        ({"categories": {"ward": list(range(MAX_TERMS))}}, "501 terms, and the limit is 500"),
    ],
)
def test_contradictory_options_are_refused_when_the_task_is_created(options, message):
    with pytest.raises(ConfigError, match=message):
        glm(**options)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("rows", {}),
        ("sandwich", {}),
        ("likelihood", {"terms": [0, 0, 3, 4]}),
        ("likelihood", {"terms": [0, 1, 3, 99]}),
        ("likelihood", {"terms": None}),
        ("likelihood", {"scales": [0, 1, 1, 1]}),
        ("likelihood", {"centres": [0, 1, 1, "1"]}),
        ("likelihood", {"coefficients": [0]}),
        ("likelihood", {"coefficients": [0, 0, 0, 0, 10**400]}),
        ("likelihood", {"unit": [0]}),
    ],
)
def test_a_site_refuses_an_invalid_step(name, change):
    task, rows = glm(robust=True), Rows(values=generate("binomial"))
    valid = {"terms": [0, 1, 3, 4], "centres": [0] * 4, "scales": [1] * 4, "coefficients": [0] * 5, "unit": [1]}
    assert task.answer(Step("likelihood", valid), rows)["loss"] == pytest.approx([240 * math.log(2)])
    with pytest.raises(TaskError) as caught:
        task.answer(Step(name, valid | change), rows)
    assert caught.value.public


def test_the_scope_counts_the_intercept_but_no_reference_level():
    assert glm(offset="shift").scope().terms == 5


def test_other_tensors_are_not_read_as_a_linear_model():
    with pytest.raises(TaskError, match="not those of a linear model"):
        LinearModel.from_arrays({"weight": np.zeros(3, np.float32)})


@pytest.mark.parametrize("family", ["binomial", "gaussian", "poisson"])
@pytest.mark.parametrize("rows", [200, 20_000])
def test_a_nearly_collinear_term_is_told_from_an_exact_combination(family, rows):
    rng = np.random.default_rng(0)
    year, age = rng.integers(2012, 2021, rows), rng.normal(60, 9, rows).round(1)
    columns = {"year": year, "year2": year**2, "year3": year**3, "age": age, "born": year - age}
    task = GLM(target="y", columns=tuple(columns), family=family)
    notes = " ".join(fit(task, divide(columns | {"y": rng.integers(0, 2, rows)}, [50, rows - 50]))[0].notes)
    assert "Dropped as aliased, collinear with earlier terms: born." in notes
    assert "nearly, but not exactly, collinear with earlier terms: year3. The full model may fit better. Centr" in notes
