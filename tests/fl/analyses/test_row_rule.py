"""A formula drops the rows that R drops, and a model that was fitted by columns keeps that rule."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

from fl import predict
from fl.analyses import Estimates, Reals, Step
from fl.analyses.query import AnalysisQuery
from fl.analyses.regression.glm_options import GLMOptions
from fl.data import row_rule
from fl.data.access import DataAccess
from fl.errors import FLError, RunError
from fl.workflows import export
from fl.workflows.analysis import FitAnalysis
from tests.support import analyses
from tests.support.rounds.fits import Study, number_of

TASK = {
    "name": "glm",
    "formula": 'I(died == 1 & cause == "heart") ~ drug',
    "categories": {"cause": ["heart", "other"]},
}
KINDS = [(drug, died, cause) for drug in (0, 1) for died, cause in [(1, "heart"), (1, "other"), (0, None)]]
TABLE = pd.DataFrame(KINDS, columns=["drug", "died", "cause"]).loc[np.repeat(range(6), [10, 10, 20, 6, 3, 31])]
AS_IN_R = (240, pytest.approx((6 / 34) / (10 / 30)))
COVARIATE = TASK | {"family": "gaussian", "formula": 'drug ~ I(died == 1 & cause == "heart")'}
MARKED = {"column": "part", "values": ["test"]}


def prepare(folder, task=TASK, table=TABLE, **options):
    folder.mkdir(exist_ok=True)
    study = Study(folder, task=task, **options)
    for site in study.data:
        study.write(site, table)
    return study


def set_access(study, **access):
    worker = study.sites.workers["site-2"]
    site = dataclasses.replace(worker.site, access=DataAccess(**access))
    study.sites.workers["site-2"] = dataclasses.replace(worker, site=site)


def fit_by_column(patch):
    """Ask and answer as 0.3.0 did: without ``by_term``, and dropping every row that lacks a column."""
    answer = AnalysisQuery.answer

    def by_column(query, task, site, *given):
        access = dataclasses.replace(site.access, row_rule=row_rule.BY_COLUMN)
        return answer(query, task, dataclasses.replace(site, access=access), *given)

    patch.setattr(FitAnalysis, "__post_init__", lambda fit: None)
    patch.setattr(AnalysisQuery, "answer", by_column)


def odds_ratio(result):
    return result["rows"], result["tables"]["coefficients"][1]["ratio"]


@pytest.mark.parametrize(
    ("formula", "columns"),
    [
        ("y ~ a * log(b) + I(c^2) + I(2^d) + I(e^-1) + pmin(f, g) + cut(h, c(0, 1))", ""),
        ("y ~ I(a > 1 & a < 5) + ifelse(b > 0, b, 0) + ifelse(b > 0, c, -c)", ""),
        ("y ~ I(a | b) + a", "b"),
        ("Surv(ifelse(no = c, test = a, yes = b), d %in% c(1, 2)) ~ x + strata(is.na(e))", "c b d e"),
        ("y ~ I(a^b) + I(c^0) + I(1^d)", "a b c d"),
    ],
)
def test_the_text_says_where_the_rules_can_differ(formula, columns):
    assert list(row_rule.nullable_columns(formula)) == columns.split()


def test_a_masked_study_keeps_the_rule_after_its_formula_has_finished(tmp_path):
    parts = [COVARIATE | {"id": "short"}, {"id": "long", "name": "glm", "formula": "died ~ drug"}]
    study = prepare(tmp_path, {"name": "study", "analyses": parts}, secure=True)
    set_access(study, approved_analysis="study")
    state = study.serve()
    short, long = study.result()["parts"]
    assert short["sums"] < long["sums"]
    assert (short["rows"], long["rows"]) == (240, 240)
    assert not state.warnings
    assert not any(state.data_warnings.values())


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("began_by_column", [False, True])
def test_a_resumed_fit_replays_only_sums_of_the_same_rule(tmp_path, monkeypatch, began_by_column, secure):
    def crash(site, request):
        if number_of(request) == 3:
            raise SystemExit

    study = prepare(tmp_path, secure=secure)
    study.sites.failure = crash
    with monkeypatch.context() as patch:
        if began_by_column:
            fit_by_column(patch)
        with pytest.raises(SystemExit):
            study.serve()
    study.sites.failure = lambda site, request: None
    study.serve()
    assert odds_ratio(study.result()) == AS_IN_R
    assert study.sites.asked().count(1) == (2 if began_by_column else 1)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_model_keeps_its_rule_in_evaluations_and_exports(tmp_path, monkeypatch, is_old):
    table = pd.concat([TABLE.assign(part="fit"), TABLE.assign(part="test")])
    study = prepare(tmp_path, COVARIATE, table, holdout=MARKED, secure=True)
    if is_old:
        fit_by_column(monkeypatch)
    state = study.serve()
    assert study.result()["evaluation"]["rows"] == (87 if is_old else 240)
    assert ("rows without died or cause" in str(state.data_warnings)) == is_old
    export.export(export.from_journal(study.directory), tmp_path / "model.onnx", export.ExportOptions())
    model = predict.load(tmp_path / "model.onnx")
    assert model.predict({"died": [1], "cause": ["heart"]})["value"] == pytest.approx([6 / 16])
    if not is_old:
        assert model.predict({"died": [0], "cause": [None]})["value"] == pytest.approx([34 / 64])
    with pytest.raises(FLError, match="cause" if is_old else "not finite"):
        model.predict({"died": [0 if is_old else 1], "cause": [None]})


@pytest.mark.parametrize("term", ["is.na(x)", "ifelse(z > 90, 7, x > 40)", "ifelse(z > 90, 7, x)"])
def test_output_control_covers_the_incomplete_rows_that_a_term_keeps(tmp_path, term):
    table = pd.DataFrame({"y": np.arange(92) % 7, "z": range(92), "x": [*range(91), None]})
    with pytest.raises(RunError, match="fewer than 5"):
        prepare(tmp_path, {"name": "glm", "family": "gaussian", "formula": f"y ~ {term}"}, table).serve()


P, Q, R = (f'g %in% c("{level}")' for level in "pqr")


def with_gaps(folder, terms, missing, **options):
    """Only one site has rows without ``g``. The odd rows have ``w`` = 1."""
    table = pd.DataFrame({"y": np.arange(90) % 7, "g": list("pqr") * 30, "w": [0, 1] * 45})
    task = {"name": "glm", "family": "gaussian", "formula": f"y ~ {terms}", "categories": {"g": list("pqr")}}
    study = prepare(folder, task, table, **options)
    study.write("site-2", table.assign(g=table.g.mask(table.index.isin(missing))))
    return study


@pytest.mark.parametrize(
    ("terms", "missing"),
    [
        (f"I({P}) + I({Q}) + I({R})", [5]),
        (f"ifelse({P}, 2, 0) + ifelse({Q}, 2, 0) + as.numeric({R})", range(4)),
        (f"(I({P}) + I({Q}) + I({R})) * w", [5, *range(0, 20, 2)]),
        (f"I({P} & w == 1) + I({Q} & w == 1) + I({R} & w == 1) + w", [5]),
    ],
)
def test_several_terms_must_not_set_apart_a_few_incomplete_rows(tmp_path, terms, missing):
    with pytest.raises(RunError, match="the terms of g set apart fewer than 5 people"):
        with_gaps(tmp_path, terms, missing, secure=True).serve()


@pytest.mark.parametrize(
    ("terms", "missing"),
    [(f"I({P})", [5]), (f"I({P}) * w + I({Q})", [5, 6]), (f"I({P}) + I({Q}) + I({R})", range(5))],
)
def test_incomplete_rows_with_enough_look_alikes_are_used(tmp_path, terms, missing):
    study = with_gaps(tmp_path, terms, missing)
    study.serve()
    assert study.result()["rows"] == 270


def test_fits_and_exports_put_a_power_of_ten_on_the_side_that_r_does(tmp_path):
    table = pd.DataFrame({"x": [10, 1000, 2000, 3000] * 10, "y": [1, 3, 6, 8] * 10})
    study = prepare(tmp_path, {"name": "glm", "family": "gaussian", "formula": "y ~ I(log10(x) >= 3)"}, table)
    study.serve()
    export.export(export.from_journal(study.directory), tmp_path / "model.onnx", export.ExportOptions())
    predicted = predict.load(tmp_path / "model.onnx").predict({"x": [999.999, 1000, 1001]})["value"]
    assert predicted == pytest.approx([1, 17 / 3, 17 / 3])


def test_a_subclass_of_the_options_needs_only_fields_answer_and_workflow():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Mean(GLMOptions):
        def fields(self, step):
            return {"sum": Reals(1)}

        def answer(self, step, rows):
            return {"sum": [rows[self.target].sum()]}

        def workflow(self, options):
            total = yield Step("sum")
            return Estimates(title="Mean", tables={}, summary={"mean": total["sum"][0] / total.rows})

    sites = analyses.divide({"y": [0, 1, 1, 1], "x": range(4)}, [2, 2])
    assert analyses.fit(Mean(target="y", columns=("x",)), sites)[0].summary == {"mean": 0.75}
