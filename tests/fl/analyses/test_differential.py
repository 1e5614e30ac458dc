"""Generated formulas, filters and missing values give R's rows, estimates and predictions, or a justified refusal.

``FEDFLEET_R_SEEDS=1000:2000`` draws other cases.
"""

import collections
import dataclasses
import os
import shutil
import subprocess
import types
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from edge.owner.approvals import selected_rows
from fl import predict
from fl.analyses.export import export_analysis
from fl.data import data_warnings, row_rule
from fl.data.expressions import Compiler
from fl.data.grammar import parse
from fl.data.holdout import Holdout
from fl.errors import RunError, TaskError
from fl.runfile import options
from fl.tasks import registry
from fl.tasks.interface.site import Site
from tests.support.analyses import fit
from tests.support.random_studies import SITES, draw_table, draw_task

pytestmark = [pytest.mark.extended, pytest.mark.skipif(not shutil.which("Rscript"), reason="needs R with survival")]

SEEDS = range(*map(int, os.environ.get("FEDFLEET_R_SEEDS", "0:300").split(":")))


def run_r(folder):
    lines = ["seed\tfamily\tformula\tfilter"]
    for seed in SEEDS:
        task = draw_task(seed)
        draw_table(seed).to_csv(folder / f"{seed}.csv", index=False)
        formula = task["formula"] + (" + strata(site)" if task["name"] == "cox" else "")
        criteria = " & ".join(f"({text})" for text in ["site >= 0", *task["filter"]])
        lines.append(f"{seed}\t{task.get('family', 'cox')}\t{formula}\t{criteria}")
    (folder / "cases.tsv").write_text("\n".join(lines) + "\n")
    subprocess.run(["Rscript", "--vanilla", Path(__file__).with_name("differential.R")], cwd=folder, check=True)


def compare(folder, seed):
    """Return how far a case could be compared."""
    lines = map(str.split, (folder / f"{seed}.out").read_text().replace("NA", "nan").splitlines())
    expected = {key: np.array(numbers, float) for key, *numbers in lines}
    settings = draw_task(seed)
    table = draw_table(seed)
    task = registry.create(settings["name"], options(settings))
    sites = []
    for number, own in table.groupby("site"):
        directory = folder / f"{seed}-{number}"
        directory.mkdir()
        own.to_csv(directory / "rows.csv", index=False)
        sites.append(Site(str(number), directory, split=Holdout(fraction=0).as_split()))
    try:
        rows = [task.read(site) for site in sites]
    except TaskError as err:
        if "infinite or undefined" in err.message and ("log(" in err.message or "/k" in err.message):
            return "undefined term"
        raise

    used = table.iloc[expected["rows"].astype(int)]
    for number, site in enumerate(sites):
        own = used[used.site == number]
        review = selected_rows.read(settings, site)
        assert len(rows[number]) == len(own)
        assert (review.rows_N[review.sets[selected_rows.USED]] // 2 - 1).tolist() == (own.index // SITES).tolist()
    if len(used) < 20 or "fitted" not in expected:  # R also refuses a factor with one level
        return "same rows"
    try:
        result = fit(dataclasses.replace(task, robust=False), rows, min_cell=1)[0]
    except RunError:
        if np.isnan(expected["coefficients"]).all() or np.nanmax(expected["errors"]) > 1000:
            return "no finite estimates"
        raise

    is_estimated = ~np.isnan(expected["coefficients"])
    estimates = [row for row in result.tables["coefficients"] if not row["note"]]
    assert len(estimates) == is_estimated.sum()
    if "w + w:factor(k, levels = 0:2" in settings["formula"] and not (used.k == 0).any():  # a documented difference
        compare_export(task, result.model, used, expected["fitted"], folder / f"{seed}.onnx")
        return "equal with another reference"
    pairs = zip(expected["coefficients"][is_estimated], expected["errors"][is_estimated], strict=True)
    for row, (coefficient, error) in zip(estimates, pairs, strict=True):
        assert (row["coefficient"], row["std_error"]) == pytest.approx((coefficient, error), abs=1e-4 * error)
    if seed % 3 == 0:
        compare_export(task, result.model, used, expected["fitted"], folder / f"{seed}.onnx")
    return "equal"


def compare_export(task, model, used, fitted, path):
    export_analysis(task, {**model, row_rule.TENSOR: np.ones(1, np.float32)}, path, name=task.kind, lineage={})
    exported = predict.load(path)
    *_, outputs = exported.predict({it.name: used[it.name].tolist() for it in exported.manifest.inputs}).values()
    if task.kind == "cox":  # R does not centre indicators
        outputs = outputs + np.mean(fitted - outputs)
    assert outputs == pytest.approx(fitted, rel=1e-5, abs=1e-5)


def ask_r(folder, expressions):
    """Return the words that R prints for each expression, in which ``d`` is the folder's table."""
    lines = ["library(survival)", "options(digits = 15)", "d <- read.csv('rows.csv', na.strings = '')"]
    lines += [f"cat(with(d, {{{text}}}), '\\n')" for text in expressions]
    printed = subprocess.check_output(
        ["Rscript", "--vanilla", "-"], input="\n".join(lines) + "\n", cwd=folder, text=True
    )
    return [line.split() for line in printed.splitlines()]


def complete_sites(folder):
    table = pd.concat(draw_table(seed) for seed in range(8)).dropna()
    table.to_csv(folder / "rows.csv", index=False)
    for number, own in table.groupby("site"):
        (folder / str(number)).mkdir()
        own.to_csv(folder / str(number) / "rows.csv", index=False)
    return [Site(str(it), folder / str(it), split=Holdout(fraction=0).as_split()) for it in range(SITES)]


def test_ranges_and_labels_give_the_levels_of_r(tmp_path):
    ranges = ["-1:2", "2:-1", "-2:-3", "-0:1", "3:3", "0.5:3", "2.5:0", "1:2.99999999", "(1L:(+2))", "c(3, c(-1:1))"]
    texts = [f"factor(x, {it})" for it in ranges]
    texts += ["factor(x, 0:3, c('b', 'a', 'b', 'c'))", "factor(x, labels = 'n', 2:0)", "factor(x > 0, labels = 2:1)"]
    texts += ["cut(x, 2:-1)", "cut(x, 0:3, c('b', 'a', 'b'))", "relevel(factor(x, 1:3, c('a', 'b', 'b')), 'b')"]
    values = np.arange(-3, 4, 0.5)
    pd.DataFrame({"x": values}).to_csv(tmp_path / "rows.csv", index=False)
    compiler = Compiler(types.SimpleNamespace(categories={}, dates={}, yes_no=()))
    for text, expected in zip(texts, ask_r(tmp_path, [f"f <- {it}; c(levels(f), f)" for it in texts]), strict=True):
        factor = compiler.compile(parse(text, ""))
        codes = [f"{index + 1:g}".replace("nan", "NA") for index in factor.evaluate({"x": values})]
        assert [*factor.levels, *codes] == expected, text


def test_models_without_covariates_agree_with_r(tmp_path):
    sites = complete_sites(tmp_path)
    outcomes = [
        ("gaussian", "y"),
        ("poisson", "t"),
        ("quasipoisson", "t"),
        ("binomial", "e"),
        ("binomial", "cbind(k, t)"),
    ]
    cases = [(family, f"{outcome} ~ {rest}") for family, outcome in outcomes for rest in ("1", "offset(w/4)")]
    summary = "w <- m$weights; c(coef(m), sqrt(vcov(m)), sqrt(sum((w * m$residuals)^2)) / sum(w), m$deviance)"
    programs = [f"m <- glm({text}, {family}, d, epsilon = 1e-14); {summary}" for family, text in cases]
    for (family, text), words in zip(cases, ask_r(tmp_path, programs), strict=True):
        coefficient, error, robust_error, deviance = map(float, words)
        for robust, expected_error in ((False, error), (True, robust_error)):
            task = registry.create("glm", {"formula": text, "family": family, "robust": robust})
            result = fit(task, [task.read(site) for site in sites], min_cell=1)[0]
            [row] = result.tables["coefficients"]
            figures = (row["coefficient"], row["std_error"], result.summary["deviance"])
            assert figures == pytest.approx((coefficient, expected_error, deviance)), (family, text)


def test_curves_from_formulas_agree_with_r(tmp_path):
    sites = complete_sites(tmp_path)
    texts = [
        "Surv(t, 1 - e) ~ 1",
        "Surv(t + k, k %in% 1:2) ~ I(x > 0)",
        "Surv(k, t + 2L, e) ~ factor(k, 2:0, c(1, 2, 1))",
    ]
    programs = [f"summary(survfit({text}, d), times = c(4, 9))$surv" for text in texts]
    for text, words in zip(texts, ask_r(tmp_path, programs), strict=True):
        task = registry.create("kaplan_meier", {"formula": text, "step": 1, "until": 20, "times": [4, 9]})
        result = fit(task, [task.read(site) for site in sites], min_cell=1)[0]
        assert [row["survival"] for row in result.tables["survival_at"]] == pytest.approx([*map(float, words)]), text


def test_generated_studies_agree_with_r(tmp_path):
    run_r(tmp_path)
    outcomes = collections.Counter()
    failures = []
    for seed in SEEDS:
        try:
            with data_warnings.collect():
                outcomes[compare(tmp_path, seed)] += 1
        except Exception as err:
            task = draw_task(seed)
            failures.append(f"seed {seed}: {task['formula']} if {task['filter']}: {err!r:.200}")
    print(outcomes, *failures, sep="\n")
    assert not failures
    assert outcomes["equal"] > 0.7 * len(SEEDS)
