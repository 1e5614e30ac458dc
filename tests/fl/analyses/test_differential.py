"""Generated formulas, filters and missing values give R's rows, estimates and predictions, or a justified refusal.

``FEDFLEET_R_SEEDS=1000:2000`` draws other cases.
"""

import collections
import os
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from edge.approvals import _rows
from fl import predict
from fl.analyses.export import export_analysis
from fl.data import _logarithms, _row_rule, data_warnings
from fl.data._grammar import parse
from fl.data.holdout import Holdout
from fl.errors import RunError, TaskError
from fl.runfile import options
from fl.tasks import registry
from fl.tasks.site import Site
from tests.support.analyses import fit
from tests.support.random_studies import SITES, draw_table, draw_task

pytestmark = [pytest.mark.extended, pytest.mark.skipif(not shutil.which("Rscript"), reason="needs R with survival")]

SEEDS = range(*map(int, os.environ.get("FEDFLEET_R_SEEDS", "0:300").split(":")))


def for_r(text):
    """Where a site warns that a logarithm is not exact, let R compute the same quotient."""
    if any(_logarithms.warnings([parse(text, "")])):
        return re.sub(r"log10\(dose\)|log\(dose, 10\)", "(log(dose)/log(10))", text)
    return text


def run_r(folder):
    lines = ["seed\tfamily\tformula\tfilter"]
    for seed in SEEDS:
        task = draw_task(seed)
        draw_table(seed).to_csv(folder / f"{seed}.csv", index=False)
        formula = for_r(task["formula"]) + (" + strata(site)" if task["name"] == "cox" else "")
        criteria = " & ".join(f"({for_r(text)})" for text in ["site >= 0", *task["filter"]])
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
        review = _rows.read(settings, site)
        assert len(rows[number]) == len(own)
        assert (review.rows_N[review.sets[_rows.USED]] // 2 - 1).tolist() == (own.index // SITES).tolist()
    if len(used) < 20 or "fitted" not in expected:  # R also refuses a factor with one level
        return "same rows"
    try:
        result = fit(task, rows, min_cell=1)[0]
    except RunError:
        if np.isnan(expected["coefficients"]).all() or np.nanmax(expected["errors"]) > 1000:
            return "no finite estimates"
        raise

    is_estimated = ~np.isnan(expected["coefficients"])
    estimates = [row for row in result.tables["coefficients"] if not row["note"]]
    assert len(estimates) == is_estimated.sum()
    pairs = zip(expected["coefficients"][is_estimated], expected["errors"][is_estimated], strict=True)
    for row, (coefficient, error) in zip(estimates, pairs, strict=True):
        assert (row["coefficient"], row["std_error"]) == pytest.approx((coefficient, error), abs=1e-4 * error)
    if for_r(settings["formula"]) != settings["formula"]:  # an export may round differently, as the warning says
        return "equal with a warning"
    if seed % 3 == 0:
        compare_export(task, result.model, used, expected["fitted"], folder / f"{seed}.onnx")
    return "equal"


def compare_export(task, model, used, fitted, path):
    export_analysis(task, {**model, _row_rule.TENSOR: np.ones(1, np.float32)}, path, name=task.kind, lineage={})
    exported = predict.load(path)
    *_, outputs = exported.predict({it.name: used[it.name].tolist() for it in exported.manifest.inputs}).values()
    if task.kind == "cox":  # R does not centre indicators
        outputs = outputs + np.mean(fitted - outputs)
    assert outputs == pytest.approx(fitted, rel=1e-5, abs=1e-5)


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
    assert outcomes["equal"] + outcomes["equal with a warning"] > 0.7 * len(SEEDS)
