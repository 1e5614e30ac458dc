"""Times analyses with secure aggregation on CSV files, against a script that pools the same files."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv
import tomli_w

from benchmarks.files.timing import SITES, cpu_s, ratio_row, simulation_s
from benchmarks.support.report import Row
from tests.support import peers

READ_POOLED = """
import glob
import pandas as pd
table = pd.concat(map(pd.read_csv, sorted(glob.glob("sites/*/table.csv"))), ignore_index=True)
"""
XGBOOST_TREES = """
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import train_test_split
from xgboost import XGBClassifier
target = table.pop("y")
inputs, test_inputs, target, test_target = train_test_split(table, target, test_size=0.2, random_state=0)
model = XGBClassifier(n_estimators=100, learning_rate=0.15, max_depth=6, n_jobs=1).fit(inputs, target)
print(roc_auc_score(test_target, model.predict_proba(test_inputs)[:, 1]))
"""
PANDAS_TABLE_ONE = """
print(table.describe(), table.groupby("y").describe(), table.isna().groupby(table["y"]).sum())
"""
STATSMODELS_GLM = """
import statsmodels.api as sm
target = table.pop("y")
print(sm.GLM(target, sm.add_constant(table), sm.families.Binomial()).fit().summary())
"""
ROW_LIMIT = """
from fl.analyses import row_cache
row_cache.MIN_BOUND_BYTES = 0
row_cache.bound_bytes = lambda: {limit_bytes}
"""


def gbdt(quick: bool) -> Iterator[Row]:
    """Time 100 trees on a small and a large table, and on the large one with room for one site in the row cache."""
    task = {"name": "gbdt", "target": "y", "classes": [0, 1]}
    python = peers.python("xgboost")
    shapes = [(2000, 5)] if quick else [(10_000, 20), (150_000, 20)]
    for rows, columns in shapes:
        with _project(task, rows, columns) as project:
            baseline_s = cpu_s(project, "-c", READ_POOLED + XGBOOST_TREES, python=python)
            yield ratio_row(f"gbdt, {rows:,} × {columns}", simulation_s(project), "xgboost", baseline_s, 4)
            if (rows, columns) == shapes[-1]:
                own_s = simulation_s(project, ROW_LIMIT.format(limit_bytes=rows * (10 * columns + 64) * 2 // 5))
                yield ratio_row("gbdt_beyond_limit", own_s, "xgboost", baseline_s, 4)


def table_one(quick: bool) -> Iterator[Row]:
    """Time a table of a million rows by a yes/no column."""
    rows = 10_000 if quick else 1_000_000
    with _project({"name": "table_one", "by": "y", "yes_no": ["y"]}, rows, 20) as project:
        baseline_s = cpu_s(project, "-c", READ_POOLED + PANDAS_TABLE_ONE)
        yield ratio_row(f"table_one, {rows:,} × 20", simulation_s(project), "pandas", baseline_s, 3)


def glm(quick: bool) -> Iterator[Row]:
    """Time a logistic regression of a long table and of a wide one."""
    for rows, columns in [(10_000, 20)] if quick else [(1_000_000, 20), (10_000, 480)]:
        with _project({"name": "glm", "target": "y"}, rows, columns) as project:
            baseline_s = cpu_s(project, "-c", READ_POOLED + STATSMODELS_GLM)
            yield ratio_row(f"glm, {rows:,} × {columns}", simulation_s(project), "statsmodels", baseline_s, None)


@contextlib.contextmanager
def _project(task: Mapping[str, Any], rows: int, columns: int) -> Iterator[Path]:
    """Yield a directory with the run file, and with tables of numeric columns and the binary column ``y``."""
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        names = _write_sites(Path(name, "sites"), rows, columns)
        Path(name, "run.toml").write_text(tomli_w.dumps({"task": {**task, "columns": names}, "secagg": {}}))
        yield Path(name)


def _write_sites(folder: Path, rows: int, columns: int) -> list[str]:
    """Write each site's table, and return the names of the numeric columns, of which there must be at least three."""
    random = np.random.default_rng(0)
    names = [f"x{index}" for index in range(columns)]
    for site in range(SITES):
        inputs = random.normal(size=(columns, len(range(site, rows, SITES)))).round(3)
        log_odds = inputs[0] * inputs[1] + inputs[2:].sum(axis=0) / (columns - 2) ** 0.5
        target = (random.logistic(size=len(log_odds)) < log_odds).astype(np.int64)
        path = folder / f"site-{site}" / "table.csv"
        path.parent.mkdir(parents=True)
        pyarrow.csv.write_csv(pa.table([*inputs, target], names=[*names, "y"]), path)
    return names
