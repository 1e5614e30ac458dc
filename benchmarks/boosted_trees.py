"""Accuracy and cost of the task ``gbdt`` with its defaults, against scikit-learn's HistGradientBoosting on pooled rows.

python -m benchmarks.boosted_trees [--quick] [--json] [--data DIR] [NAME …]

The measurement ``tables`` needs ``DIR/tables`` with ``adult-train.csv``, ``adult-test.csv``, ``mammography.csv`` and
``phoneme.csv`` from github.com/jbrownlee/Datasets. The others use scikit-learn's bundled and generated data.

Both sides get the same random 80/20 splits and categorical columns, and use their defaults on one thread. The training
rows are divided among four sites in this process, with the real encoding of the sums but without files, masks or a
network. Scores are means over the splits; ± is the standard error of the mean difference between the two sides.
"""

from __future__ import annotations

import argparse
import dataclasses
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn import datasets
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.metrics import r2_score, roc_auc_score
from sklearn.model_selection import train_test_split
from threadpoolctl import threadpool_limits

from benchmarks.support.report import Row, main
from fl.analyses.gbdt.task import BoostedTrees
from fl.analyses.query import AnalysisQuery
from fl.arrays import F64
from tests.support.analyses import divide, fit

SITES, MAX_SUMS = 4, 107
MAX_GAP_TABLES, MAX_GAP_OTHER = 0.005, 0.015


@dataclasses.dataclass(frozen=True)
class Table:
    """A data set. A categorical column holds indices, and ``levels`` has its number of values by position."""

    name: str
    inputs: F64
    target: F64
    is_binary: bool = True
    levels: dict[int, int] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True)
class SplitOutcome:
    """Both sides' test scores and CPU times on one split, and the size of each sum and of each request's tensors."""

    score: float
    pooled_score: float
    cpu_s: float
    pooled_cpu_s: float
    sum_bytes: list[int]
    request_bytes: list[int]


def run_split(table: Table, seed: int) -> SplitOutcome:
    """Fit and score both sides on one split."""
    stratify = table.target if table.is_binary else None
    inputs, test_inputs, target, test_target = train_test_split(
        table.inputs, table.target, test_size=0.2, stratify=stratify, random_state=seed
    )
    names = tuple(f"x{index}" for index in range(inputs.shape[1]))
    task = BoostedTrees(
        columns=names,
        target="y",
        classes=(0, 1) if table.is_binary else (),
        categories={names[index]: list(range(count)) for index, count in table.levels.items()},
    )
    sizes = [len(part) for part in np.array_split(target, SITES)]
    sites = divide(dict(zip(names, inputs.T, strict=True)) | {"y": target}, sizes)
    (test,) = divide(dict(zip(names, test_inputs.T, strict=True)), [len(test_target)])
    estimator = HistGradientBoostingClassifier if table.is_binary else HistGradientBoostingRegressor
    pooled = estimator(categorical_features=list(table.levels) or None, random_state=seed)
    with threadpool_limits(1):
        started_s = time.process_time()
        estimates, steps = fit(task, sites)
        fitted_s = time.process_time()
        pooled.fit(inputs, target)
        ended_s = time.process_time()
        pooled_predictions = pooled.decision_function(test_inputs) if table.is_binary else pooled.predict(test_inputs)
    score = roc_auc_score if table.is_binary else r2_score
    return SplitOutcome(
        score=float(score(test_target, task.predict(estimates.model, test))),
        pooled_score=float(score(test_target, pooled_predictions)),
        cpu_s=fitted_s - started_s,
        pooled_cpu_s=ended_s - fitted_s,
        sum_bytes=[4 * AnalysisQuery.of(task, step, fit="", number=1).size for step in steps],
        request_bytes=[sum(tensor.nbytes for tensor in (step.arrays or {}).values()) for step in steps],
    )


def compare(table: Table, splits: int, max_gap: float, *, with_cost: bool = False) -> Iterator[Row]:
    """Yield the mean test score, and optionally the cost of a fit."""
    print(f"{table.name} ...", file=sys.stderr, flush=True)
    outcomes = [run_split(table, seed) for seed in range(splits)]
    gaps = [outcome.score - outcome.pooled_score for outcome in outcomes]
    score, gap = statistics.fmean(outcome.score for outcome in outcomes), statistics.fmean(gaps)
    yield Row(
        f"{'AUROC' if table.is_binary else 'R²'}, {table.name} ({len(table.target):,} rows)",
        score,
        "",
        f"scikit-learn {score - gap:.4f}",
        f"{gap:+.4f} ± {statistics.stdev(gaps) / splits**0.5:.4f} over {splits} splits",
        f"≥ scikit-learn − {max_gap}",
        gap >= -max_gap,
    )
    if not with_cost:
        return
    sizes, requests = outcomes[0].sum_bytes, outcomes[0].request_bytes
    yield Row(f"sums, {table.name}", len(sizes), "", "", "", f"≤ {MAX_SUMS}", len(sizes) <= MAX_SUMS)
    limit = f"largest {max(sizes) / 1e3:.0f} kB; mean request {statistics.fmean(requests) / 1e3:.0f} kB"
    yield Row(f"mean size of a site's sum, {table.name}", statistics.fmean(sizes) / 1e3, "kB", "", limit, "", True)
    cpu_s = statistics.median(outcome.cpu_s for outcome in outcomes)
    pooled_s = statistics.median(outcome.pooled_cpu_s for outcome in outcomes)
    baseline, limit = f"scikit-learn {pooled_s:.2f} s", f"{cpu_s:.1f} s for the centre and {SITES} sites"
    yield Row(f"CPU time, {table.name}", cpu_s / pooled_s, "× scikit-learn", baseline, limit, "", True)


def read_table(name: str, *files: Path) -> Table:
    """Read tables without a header whose last column is the target."""
    frame: Any = pd.concat(pd.read_csv(file, header=None, skipinitialspace=True, na_values="?") for file in files)
    target = frame.pop(frame.columns[-1]).astype(str).str.strip("'.").isin([">50K", "1"])
    levels = {}
    for column in frame.select_dtypes(exclude="number"):
        codes, values = pd.factorize(frame[column], sort=True)
        frame[column], levels[column] = np.where(codes < 0, np.nan, codes), len(values)
    return Table(name, frame.to_numpy(np.float64), target.to_numpy(np.float64), levels=levels)


def compare_tables(directory: Path, quick: bool) -> Iterator[Row]:
    """Measure the three public tables."""
    files = {"adult": ["adult-train", "adult-test"], "mammography": ["mammography"], "phoneme": ["phoneme"]}
    for name in ["phoneme"] if quick else files:
        table = read_table(name, *(directory / f"{file}.csv" for file in files[name]))
        yield from compare(table, 2 if quick else 5 if name == "adult" else 10, MAX_GAP_TABLES, with_cost=True)


def classification(quick: bool) -> Iterator[Row]:
    """Measure small, noisy, imbalanced and categorical data, none of which was used to choose the defaults."""
    digits, wine = datasets.load_digits(), datasets.load_wine()
    diabetes_inputs, progression = datasets.load_diabetes(return_X_y=True)
    hastie_inputs, signs = datasets.make_hastie_10_2(4000, random_state=0)
    tables = [
        Table("breast cancer", *datasets.load_breast_cancer(return_X_y=True)),
        Table("wine, second cultivar", wine.data, wine.target == 1),
        Table("diabetes, above the median", diabetes_inputs, progression > np.median(progression)),
        Table("digits, odd", digits.data, digits.target % 2),
        Table("Hastie 10.2", hastie_inputs, signs > 0),
        Table("noisy moons", *datasets.make_moons(1000, noise=0.4, random_state=0)),
        Table("30 % random labels", *datasets.make_classification(2000, n_informative=6, flip_y=0.3, random_state=0)),
        Table("3 % events", *datasets.make_classification(8000, 12, n_informative=6, weights=[0.97], random_state=0)),
        _categories_and_gaps(),
        _code_as_number(),
    ]
    for table in tables[:2] if quick else tables:
        yield from compare(table, 2 if quick else 10 if len(table.target) < 1500 else 5, MAX_GAP_OTHER)


def _code_as_number() -> Table:
    """A hard case: 200 codes with unrelated effects, which both sides read as numbers."""
    generator = np.random.default_rng(0)
    codes, numbers = generator.integers(0, 200, 10_000), generator.normal(size=(10_000, 5))
    log_odds = generator.normal(0, 1.5, 200)[codes] + numbers[:, 0]
    return Table("200 codes read as numbers", np.c_[codes, numbers], generator.logistic(size=10_000) < log_odds)


def regression(quick: bool) -> Iterator[Row]:
    """Measure R² on data that was not used to choose the defaults."""
    data = {
        "diabetes": datasets.load_diabetes(return_X_y=True),
        "Friedman 1": datasets.make_friedman1(4000, noise=1, random_state=0),
        "Friedman 2": datasets.make_friedman2(4000, noise=100, random_state=0),
        "Friedman 3": datasets.make_friedman3(4000, noise=0.1, random_state=0),
        "linear": datasets.make_regression(2000, 15, noise=30, random_state=0),
    }
    for name, (inputs, target) in list(data.items())[: 1 if quick else None]:
        splits = 2 if quick else 10 if len(target) < 1500 else 5
        yield from compare(Table(name, inputs, target, is_binary=False), splits, MAX_GAP_OTHER)


def scaling(quick: bool) -> Iterator[Row]:
    """Measure how the CPU time grows with ten times the rows."""
    rows = 1000 if quick else 10_000
    small, large = (
        run_split(Table("", *datasets.make_classification(count, 10, n_informative=6, random_state=0)), 0).cpu_s
        for count in (rows, 10 * rows)
    )
    name, limit = f"CPU time, {10 * rows:,} against {rows:,} rows", f"{large:.1f} s against {small:.1f} s"
    yield Row(name, large / small, "×", "", limit, "≤ 10", large <= 10 * small)


def _categories_and_gaps(rows: int = 5000, levels: int = 40) -> Table:
    random = np.random.default_rng(0)
    numbers, codes = random.normal(size=(rows, 3)), random.integers(levels, size=(rows, 3))
    effects = random.normal(size=(3, levels))[np.arange(3), codes]
    target = numbers[:, 0] * numbers[:, 1] + numbers[:, 2] + effects.sum(axis=1) + random.logistic(size=rows) > 0
    inputs = np.where(random.random((rows, 6)) < 0.15, np.nan, np.hstack([codes, numbers]))
    return Table(f"{levels} categories, 15 % missing", inputs, target, levels=dict.fromkeys(range(3), levels))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--data", type=Path)
    known, sys.argv[1:] = parser.parse_known_args()

    def tables(quick: bool) -> Iterator[Row]:
        """Measure the public tables in the directory ``--data``."""
        return compare_tables(known.data / "tables", quick)

    main(__doc__, [*([tables] if known.data else []), classification, regression, scaling])
