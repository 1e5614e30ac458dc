"""The ONNX files of analyses predict what statsmodels and ``Analysis.predict`` do, or refuse the row."""

import json
import subprocess
import sys

import numpy as np
import pytest

pytest.importorskip("onnx")

from fl import predict
from fl.analyses import Rows
from fl.analyses.export import export_analysis
from fl.analyses.gbdt.trees import NO_SPLIT, Forest
from fl.analyses.regression.linear import NUMERIC, LinearModel
from fl.errors import InputError, JournalError, TaskError
from fl.predict import compatibility
from fl.predict.manifest import Input, Manifest
from fl.runfile import options
from fl.serving import drift, protocol
from fl.tasks import registry
from fl.workflows import export
from tests.support.rounds.cohort import TASKS, Cohort
from tests.support.rounds.fits import Study

ROW = {"age": [61.5], "ward": ["icu"], "smoker": ["yes"], "admitted": ["2021-03-01"]}
FORMULA = "age + C(ward, levels=['surgery', 'medicine', 'icu']) + smoker + day"


def exported(folder, table, model):
    """Export a model that a test has written down, and load the file."""
    task = registry.create(table["name"], options(table))
    export_analysis(task, model.to_arrays(), folder / "model.onnx", name=table["name"], lineage={})
    return predict.load(folder / "model.onnx")


def linear(centre=60.0, slope=0.05):
    """Return a model of age and of the ward icu."""
    return LinearModel(
        columns_T=np.array([0, 1]),
        levels_T=np.array([NUMERIC, 2]),
        centres_T=np.array([centre, 0.25]),
        slopes_T=np.array([slope, 1.0]),
        intercept=-1.0,
    )


def from_journal(journal):
    export.export(export.from_journal(journal), journal / "model.onnx", export.ExportOptions())
    return predict.load(journal / "model.onnx")


@pytest.mark.parametrize("kind", ["binomial", "gaussian", "poisson", "cox"])
def test_the_file_of_a_regression_predicts_like_statsmodels(tmp_path, kind):
    import statsmodels.api as sm
    import statsmodels.formula.api as smf

    cohort = Cohort(tmp_path)
    predictor, rows = from_journal(cohort.fit(TASKS[kind])), cohort.table.dropna().copy()
    rows["day"] = (rows.admitted.to_numpy("datetime64[D]") - np.datetime64("2020-01-01")).astype(int)
    if kind == "cox":
        fitted = smf.phreg(f"days ~ {FORMULA}", rows, status=rows.died, strata=rows.site, ties="efron").fit()
        expected = (fitted.model.exog - fitted.model.exog.mean(axis=0)) @ fitted.params
    else:
        more = {"gaussian": {"offset": rows.years}, "poisson": {"exposure": rows.years}}.get(kind, {})
        family = getattr(sm.families, kind.title())()
        expected = smf.glm(f"{TASKS[kind]['target']} ~ {FORMULA}", rows, family=family, **more).fit().fittedvalues
    output = {"binomial": "probability_1", "cox": "log_hazard_ratio"}.get(kind, "value")
    np.testing.assert_allclose(predictor.predict(rows)[output], expected, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("kind", ["gbdt", "gbdt-regression"])
def test_the_file_of_fitted_trees_reproduces_the_training_loss(tmp_path, kind):
    cohort = Cohort(tmp_path)
    cohort.table.loc[::9, "ward"] = "maternity"
    cohort.write()
    journal = cohort.fit(TASKS[kind], holdout={"fraction": 0})
    summary = json.loads((journal / "measured.json").read_text())["summary"]
    found = from_journal(journal).predict(cohort.table)
    if kind == "gbdt":
        loss = -np.log(np.where(cohort.table.ill, found.probability_1, found.probability_0)).mean()
        assert loss == pytest.approx(summary["training_log_loss"], rel=1e-4)
    else:
        assert np.sqrt(((found.value - cohort.table.cost) ** 2).mean()) == pytest.approx(summary["training_rmse"], 1e-4)


@pytest.mark.parametrize(("depth", "unsplit"), [(1, 0.5), (5, 0.0), (5, 0.3), (3, 1.0)])
def test_trees_take_the_same_paths_at_thresholds_that_float32_cannot_distinguish(tmp_path, depth, unsplit):
    rng, numbers = np.random.default_rng(depth), 1e9 + np.spacing(1e9) * np.arange(8)
    forest = Forest.empty(np.array([False, True, False, False]), 20, depth, base=3.0, scale=0.5)
    shape = forest.column.shape
    forest.column[:] = np.where(rng.random(shape) < unsplit, NO_SPLIT, rng.integers(0, 3, shape))
    choices = [0.0, rng.choice([*numbers, np.finfo(np.float64).max], shape), rng.integers(0, 4, shape), 0.5]
    forest.threshold[:] = np.choose(forest.column + 1, choices)
    forest.missing_left[:], forest.leaf[:] = rng.random(shape) < 0.5, rng.integers(-9, 9, forest.leaf.shape)
    values_NC = np.stack([rng.choice(numbers, 500), *(rng.integers(0, top, 500) for top in (4, 2, 9))], axis=1)
    values_NC[rng.random(values_NC.shape) < 0.2] = np.nan
    predictor = exported(tmp_path, TASKS["gbdt-regression"], forest)
    found = predictor.run(dict(zip(ROW, values_NC.T.copy(), strict=True)))["value"]
    np.testing.assert_array_equal(found, forest.predict(values_NC))
    assert predictor.manifest.format == 1  # the model servers of earlier releases can load it


@pytest.mark.parametrize(("centre", "slope"), [(6e10, 5e-11), (1e9 + 60, 0.05), (6e-8, 5e7)])
def test_a_column_of_any_scale_keeps_its_accuracy(tmp_path, centre, slope):
    predictor = exported(tmp_path, TASKS["poisson"], linear(centre, slope))
    found = predictor.run(predictor.encode(ROW | {"age": [centre + 1 / slope], "years": [2]}))["value"]
    assert found == pytest.approx([2 * np.exp(-1 + 1 + 0.75)], rel=1e-12)


@pytest.mark.parametrize(
    ("column", "value", "message"),
    [
        ("ward", "secret", "not among the model's categories"),
        ("ward", None, "missing value|is empty"),
        ("age", None, "missing value|is empty"),
        ("years", 0, "not above 0"),
    ],
)
def test_a_regression_refuses_a_row_that_its_fit_could_not_use(tmp_path, column, value, message):
    predictor, valid = exported(tmp_path, TASKS["poisson"], linear()), ROW | {"years": [1]}
    rows = {name: [cells[0], value if name == column else cells[0]] for name, cells in valid.items()}
    for score in (predictor.encode, predictor.predict):
        with pytest.raises(InputError, match=message) as raised:
            score(rows)
        assert column in raised.value.message
        assert "row 2" in raised.value.message
        assert "secret" not in str(raised.value)


@pytest.mark.parametrize("change", [{"ward": 3.0}, {"ward": np.nan}, {"smoker": np.nan}, {"years": 0.0}])
def test_the_graph_itself_gives_nan_for_such_a_row(tmp_path, change):
    predictor = exported(tmp_path, TASKS["poisson"], linear())
    valid = predictor.encode(ROW | {"years": [1]})
    both = {name: np.array([value[0], change.get(name, value[0])]) for name, value in valid.items()}
    assert np.isnan(predictor.run(both)["value"]).tolist() == [False, True]


def test_the_output_of_a_cox_model_is_named_in_responses_and_monitored(tmp_path):
    predictor = exported(tmp_path, TASKS["cox"], linear())
    encoded = predictor.encode(ROW)
    outputs = predictor.run(encoded)
    assert outputs == {"log_hazard_ratio": pytest.approx([-1 + 0.075 + 0.75])}
    assert [output["name"] for output in protocol.Schema(predictor.manifest).metadata()["outputs"]] == list(outputs)
    collector = drift.Collector(predictor.manifest, 1, tmp_path)
    collector.observe(encoded, outputs)
    assert float(collector.snapshot()["features"][f"{drift.SCORE}@v1"]["values"]) == pytest.approx(-0.175, abs=1e-4)


def test_a_model_that_refuses_more_rows_or_has_another_output_is_not_compatible():
    def manifest(output="value", **keys):
        return Manifest(task="t", inputs=(Input(name="a", kind="category", values=("x",), **keys),), output=output)

    assert compatibility.difference(manifest(), manifest(is_strict=True)).endswith("accepts unlisted categories")
    assert compatibility.difference(manifest(), manifest("log_hazard_ratio")).endswith("a number to log_hazard_ratio")
    assert not compatibility.difference(manifest(is_strict=True), manifest())
    assert json.loads(manifest(is_strict=True).to_json())["format"] == 2
    assert not {"is_strict", "is_positive", "output"} & set(manifest().to_json().split('"'))


def test_a_graph_that_differs_from_the_analysis_is_not_written(tmp_path):
    task = registry.create("cox", options(TASKS["cox"]))

    class Shifted(type(task)):
        def predict(self, model, rows: Rows):
            return super().predict(model, rows) + 1e-3 * rows["smoker"]

    with pytest.raises(TaskError, match="export verification failed"):
        export_analysis(Shifted(**vars(task)), linear().to_arrays(), tmp_path / "m.onnx", name="cox", lineage={})
    assert not (tmp_path / "m.onnx").exists()


def test_an_analysis_without_a_model_and_a_custom_one_are_refused_with_the_reason(tmp_path):
    with pytest.raises(JournalError, match="has estimates, but no model that predicts"):
        export.from_journal(Cohort(tmp_path).fit(TASKS["binomial"] | {"site_effects": True}))
    study = Study(tmp_path / "custom")
    study.serve()
    with pytest.raises(TaskError, match=r"custom analysis .* predicts with Python code"):
        from_journal(study.directory)


@pytest.mark.extended
def test_evaluation_and_export_do_not_import_torch(tmp_path):
    script = """
import pathlib, sys
sys.modules["torch"] = None
from fl.workflows import export
from tests.support.rounds import cohort, hospitals
journal = cohort.Cohort(pathlib.Path(sys.argv[1])).fit(cohort.TASKS["gbdt"])
assert hospitals.answer(journal)["evaluation"]["metrics"]["auroc"] > 0.5
export.export(export.from_journal(journal), journal / "model.onnx", export.ExportOptions())
"""
    subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=True, timeout=300)
