"""Formulas give R's estimates from the sites' files, and exported models give R's predictions."""

import csv
import dataclasses
import re

import numpy as np
import pytest

from fl import predict
from fl.analyses.export import export_analysis
from fl.data.grammar import parse
from fl.data.holdout import Holdout
from fl.errors import ConfigError, FLError, RunError, TaskError
from fl.tasks import registry
from fl.tasks.base import Site
from fl.workflows import export
from tests.support import r_references
from tests.support.analyses import fit
from tests.support.rounds import cohort, hospitals


def create(formula, family="gaussian", **options):
    kinds = {"categories": r_references.CATEGORIES, "dates": {"start": "2015-01-01", "end": "2020-06-01"}}
    for key, known in kinds.items():
        options.setdefault(key, {name: value for name, value in known.items() if name in formula})
    if family == "cox":
        return registry.create("cox", {"formula": formula, **options})
    return registry.create("glm", {"formula": formula, "family": family, **options})


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    folders = [tmp_path_factory.mktemp("site") for _ in r_references.SIZES]
    for index, folder in enumerate(folders):
        r_references.write_csv(folder / "rows.csv", index)
    return [Site(folder.name, folder, split=Holdout(fraction=0).as_split()) for folder in folders]


def estimate(task, sites):
    return fit(task, [task.read(site) for site in sites], min_cell=5)[0]


def exported(task, sites, folder):
    export_analysis(task, estimate(task, sites).model, folder / "model.onnx", name=task.kind, lineage={})
    return predict.load(folder / "model.onnx")


@pytest.mark.parametrize("wanted", r_references.reference("formulas"), ids=lambda it: it["formula"][:40])
def test_estimates_and_exported_predictions_agree_with_r(wanted, sites, tmp_path):
    task = create(wanted["formula"], wanted["family"])
    assert dataclasses.replace(task) == task
    assert str(parse(task.formula, "")) == task.formula
    found = estimate(dataclasses.replace(task, robust=False), sites)
    rows = [row for row in found.tables["coefficients"] if row["note"] != "reference"]
    assert [re.sub(r"[][]", "", row["term"]) for row in rows] == [re.sub(r"[][]", "", it) for it in wanted["names"]]
    for row, coefficient, error in zip(rows, wanted["coefficients"], wanted["errors"], strict=True):
        if coefficient is None:
            assert row["note"] == "aliased"
        else:
            assert (row["coefficient"], row["std_error"]) == pytest.approx((coefficient, error), abs=1e-6 * error)
    if "cbind" in task.formula:
        return
    records = csv.DictReader((sites[0].data_dir / "rows.csv").read_text().splitlines())
    complete = [it for it in records if all(it[name] for name in task.columns)][:4]
    outputs = exported(task, sites, tmp_path).predict({name: [it[name] for it in complete] for name in complete[0]})
    assert list(outputs.values())[-1] == pytest.approx(wanted["predictions"], rel=1e-6)


def test_a_derived_outcome_is_described_and_evaluated(sites):
    task, site = create("pressure > 135 ~ scale(age)", "binomial"), Site("a", sites[0].data_dir)
    assert [column.name for column in task.survey(site).columns] == ["age", "pressure"]
    assert not task.data_summary(site).refused
    model, rows = estimate(task, sites).model, task.read(site, "evaluation")
    accuracy = np.mean((task.predict(model, rows) > 0) == (rows["pressure"] > 135))
    assert task.evaluate_at_site(model, site, ["auroc"]).metrics["accuracy"] == accuracy


def test_an_interaction_follows_a_replaced_reference_level(sites):
    def coefficients(*levels):
        task = create("pressure ~ stage * age", categories={"stage": levels})
        return {it["term"]: it["coefficient"] for it in estimate(task, sites).tables["coefficients"] if not it["note"]}

    assert coefficients("0", "I", "II", "III") == pytest.approx(coefficients("I", "II", "III"))


@pytest.mark.parametrize("term", ["log(entry)", "cut(entry, c(0, 5, 100))", "I(sqrt(entry - 1) > 2)"])
def test_an_undefined_term_is_refused_in_a_fit_and_in_a_prediction(term, sites, tmp_path):
    with pytest.raises(TaskError, match="infinite or undefined"):
        create(f"pressure ~ {term}").read(sites[0])
    model = exported(create(f"pressure ~ {term}", filter="entry > 0 & age > 18"), sites, tmp_path)
    with pytest.raises(FLError, match="not finite"):
        model.predict({"entry": [0]})


@pytest.mark.parametrize(
    "terms",
    [
        "I(age > {high})",
        "I(marker * (age > {high}))",
        "pmax(age, {high})",
        "ns(age, knots = {high}, Boundary.knots = c(0, 200))",
        "I(marker > {middle}) + I(marker >= {middle})",
        "treated * ill * I(age > {old})",
    ],
)
def test_a_term_cannot_describe_a_few_rows(terms, sites):
    ages, markers = (np.sort(r_references.cohort()[name]) for name in ("age", "marker"))
    task = create("pressure ~ " + terms.format(high=ages[-3], old=ages[-12], middle=markers[300]))
    with pytest.raises(RunError, match=r"a group of .* fewer than 5 rows"):
        estimate(task, sites)
    rows = [task.read(site) for site in sites]
    assert any(0 < sum(map(cell.people, rows)) < 5 for cell in task._cells())


@pytest.mark.parametrize(
    ("formula", "message"),
    [
        ("y + x", "has no ~"),
        ("y ~ .", "unexpected '.' at character 5"),
        ("y ~ log(x", "ends too early"),
        ("y ~ x - 1", "where a term is needed"),
        ("y ~ x + (1 | site)", "where a term is needed"),
        ("y ~ x^2", "crosses terms"),
        ("y ~ 0", "where a term is needed"),
        ("y ~ x + 1:2", "where a term is needed"),
        ("y ~ I(x == 1:2)", "cannot have : here"),
        ("y ~ I(x %in% 1:z)", "not a range between two plain numbers"),
        ("y ~ I(x %in% Inf:Inf)", "not a range between two plain numbers"),
        ("y ~ I(x %in% 1:Inf)", "more than 1,000 values"),
        ("y ~ I(x %in% 1:500 | z %in% 500:0)", "more than 1,000 values"),
        ("y ~ factor(x, 1:3, c('a', 'b'))", "a label for each"),
        ("y ~ factor(x, c(1, 1), c('a', 'b'))", "needs different levels"),
        ("y ~ eval(x)", "eval is not available"),
        ("y ~ ns(x, 3)", "unsupported argument"),
        ("y ~ cut(x, 3)", "needs its cut points"),
        ("y ~ log(sex)", "sex is a category"),
        ("y ~ I(sex == 'w')", "unknown level"),
        ("y ~ I(1 < x < 2)", "unexpected '<'"),
        ("Surv(t, e) ~ x", "which glm does not have"),
        ("y ~ " + "(" * 900 + "x", "nested more than"),
        ("y ~ x" + "+x" * 1900, "chains 100"),
        ("y ~ " + "x" * 4000, "the limit is 4,000"),
        ("y ~ " + "*".join("abcdefghijklmnopqrstuvw"), "more than 500 terms"),
    ],
    ids=lambda text: text[:24],
)
def test_a_formula_outside_the_grammar_is_refused(formula, message):
    with pytest.raises(ConfigError, match=f"task.formula.*{re.escape(message)}"):
        create(formula)


def test_a_key_cannot_contradict_the_formula():
    with pytest.raises(ConfigError, match=r"task\.columns differs"):
        create("y ~ a", columns=["b"])


def test_a_masked_run_stores_the_pooled_constants_with_its_model(tmp_path):
    study, task = cohort.Cohort(tmp_path), {"name": "glm", "family": "gaussian", "formula": "log(cost) ~ poly(age, 2)"}
    journal = study.fit(task, secagg={}, **cohort.MARKED)
    fitted, tested = (rows for _, rows in study.table.dropna().groupby("part"))
    wanted = np.polyval(np.polyfit(fitted.age, np.log(fitted.cost), 2), tested.age)
    error = hospitals.answer(journal)["evaluation"]["metrics"]["mae"]
    assert error == pytest.approx(np.abs(wanted - np.log(tested.cost)).mean(), rel=1e-4)
    export.export(export.from_journal(journal), tmp_path / "model.onnx", export.ExportOptions())
    [predictions] = predict.load(tmp_path / "model.onnx").predict({"age": tested.age.tolist()}).values()
    assert predictions == pytest.approx(wanted, rel=1e-9)
