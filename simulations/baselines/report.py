"""Render a comparison with baselines as tables for the terminal, as CSV and JSON, and as an HTML page."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fl.console import Table
from fl.report import diagnostics, formatting
from fl.report.analysis.analysis_charts import MARGIN, PlotRow, RowPlot, linear_ticks
from fl.report.csv_format import table_csv
from fl.report.render import page
from fl.report.render.charts import Axis, Chart
from fl.report.render.view import Tile
from fl.system.files import write_atomic
from simulations.baselines.intervals import Estimate
from simulations.baselines.results import SITE_MEAN, SUMMARY_ARMS, Baselines, Estimates
from simulations.report.page import PACKAGE
from simulations.report.tables import without_empty
from simulations.scenario import Scenario

PAGE, CSV, JSON = "baselines.html", "baselines.csv", "baselines.json"

MAX_PAGE_SITES = 30
"""With more sites, the page has no row for each local model; the CSV and JSON files have all."""


def write(result: Baselines, scenario: Scenario, metric: str | None) -> None:
    """Write the three reports into the comparison's directory.

    Raises:
        StorageError: If a file cannot be written.
    """
    write_atomic(result.directory / JSON, json.dumps(result.as_dict(), ensure_ascii=False, allow_nan=False) + "\n")
    write_atomic(result.directory / CSV, as_csv(result))
    write_atomic(result.directory / PAGE, _render(result, scenario, metric))


def as_csv(result: Baselines) -> str:
    """Return one row per arm or difference, test set and metric, with the value of each seed."""

    def rows(arm: str, other: str | None, estimates: Estimates) -> Iterator[list[Any]]:
        for test_set, values in estimates.items():
            for name, estimate in values.items():
                numbers = estimate.mean, *(estimate.interval or (None, None)), *estimate.values
                yield [arm, other, test_set, result.test_examples.get(test_set), name, *numbers]

    header = ["arm", "minus", "test_set", "examples", "metric", "mean", "low", "high"]
    table = [row for arm, estimates in result.arms.items() for row in rows(arm, None, estimates)]
    table += [row for (arm, other), estimates in result.differences.items() for row in rows(arm, other, estimates)]
    return table_csv([*header, *(f"seed_{seed}" for seed in result.seeds)], table)


def cell(metric: str, estimate: Estimate | None, *, is_difference: bool = False) -> str:
    """Format a mean and half its confidence interval; a difference of percentages is in points.

    Example:
        >>> cell("accuracy", Estimate.of([0.78, 0.80, 0.82])), cell("loss", Estimate.of([-0.25]), is_difference=True)
        ('80.0 ± 5.0 %', '-0.250')
    """
    if estimate is None:
        return formatting.NOTHING
    if not math.isfinite(estimate.mean):
        return formatting.NOT_FINITE
    is_share = formatting.is_share(metric)
    factor, size = 100 if is_share else 1, max(map(abs, estimate.values))
    is_small = 0 < size < 0.01 and not is_difference
    digits = 1 if is_share or size >= 100 else min(12, 2 - math.floor(math.log10(size))) if is_small else 3
    text = f"{factor * estimate.mean:{'+' * is_difference}z.{digits}f}"
    text += "" if estimate.margin is None else f" ± {factor * estimate.margin:.{digits}f}"
    return f"{text} %" if is_share and not is_difference else text


def metric_table(result: Baselines, metric: str, *, max_sites: int) -> Table:
    """Return one metric of each arm on each test set; beyond ``max_sites``, without the individual sites."""
    test_sets = _test_sets(result, len(result.sites) <= max_sites)
    sizes = tuple(formatting.count(result.test_examples.get(name)) for name in test_sets)
    rows = [
        (arm, *(cell(metric, estimates.get(name, {}).get(metric)) for name in test_sets))
        for arm, estimates in result.arms.items()
        if arm in SUMMARY_ARMS or len(result.sites) <= max_sites
    ]
    return Table((metric, *test_sets), (("test examples", *sizes), *rows))


def difference_table(result: Baselines, metric: str, *, max_sites: int, with_local_arms: bool = False) -> Table:
    """Return the paired differences in one metric on each test set."""
    has_sites = len(result.sites) <= max_sites
    test_sets = _test_sets(result, has_sites)
    rows = tuple(
        (f"{arm} - {other}", *(cell(metric, sets.get(name, {}).get(metric), is_difference=True) for name in test_sets))
        for (arm, other), sets in result.differences.items()
        if other in SUMMARY_ARMS or (with_local_arms and has_sites)
    )
    return Table(("difference, points" if formatting.is_share(metric) else "difference", *test_sets), rows)


def overview_table(result: Baselines) -> Table:
    """Return every metric of the main arms on the main test set, and the confusion matrix of two classes."""
    arms, test_set = [arm for arm in result.arms if arm in SUMMARY_ARMS], result.main_test_set
    rows = [
        (name, *(cell(name, result.arms[arm].get(test_set, {}).get(name)) for arm in arms)) for name in result.metrics
    ]
    matrices = {arm: tables.confusion_matrix for arm, tables in result.tables.items()}
    if any(len(matrix) == 2 for matrix in matrices.values()):
        places = {
            "true positives": (1, 1),
            "false negatives": (1, 0),
            "false positives": (0, 1),
            "true negatives": (0, 0),
        }
        rows += [
            (name, *(_per_seed(result, matrices[arm][row][column] if matrices.get(arm) else None) for arm in arms))
            for name, (row, column) in places.items()
        ]
    return without_empty(Table((test_set, *arms), tuple(rows)))


def _per_seed(result: Baselines, count: int | None) -> str:
    return formatting.NOTHING if count is None else f"{count / len(result.seeds):.1f}"


def _test_sets(result: Baselines, with_sites: bool) -> list[str]:
    names = [name for name in result.test_examples if with_sites or name not in result.sites]
    has_mean = any(SITE_MEAN in estimates for estimates in result.arms.values())
    return [*names[:1], *[SITE_MEAN] * has_mean, *names[1:]]


def first_metric(result: Baselines, scenario: Scenario, metric: str | None) -> str:
    """Return the metric to lead with: the caller's, the first that the run file asks for, or the result's first."""
    evaluation = scenario.config.evaluation
    wanted = (metric, evaluation.best_by, *(evaluation.metrics or ()), *result.metrics)
    return next((name for name in wanted if name in result.metrics), "")


def _dot_plot(result: Baselines, metric: str) -> RowPlot | None:
    """Lay out one metric of the main arms, with its interval, under a heading for each test set."""
    found = [
        (test_set, arm, estimate)
        for test_set in _test_sets(result, len(result.sites) <= MAX_PAGE_SITES)
        for arm, sets in result.arms.items()
        if arm in SUMMARY_ARMS and (estimate := sets.get(test_set, {}).get(metric)) and math.isfinite(estimate.mean)
    ]
    if not found:
        return None
    factor = 100 if formatting.is_share(metric) else 1
    ends = [factor * end for *_, estimate in found for end in estimate.interval or (estimate.mean,)]
    padding = (max(ends) - min(ends)) / 20 or abs(ends[0]) / 20 or 1.0
    x = Axis(min(ends) - padding, max(ends) + padding, MARGIN, 100 - MARGIN)
    rows: list[PlotRow] = []
    for test_set, entries in itertools.groupby(found, key=lambda entry: entry[0]):
        rows.append(PlotRow(test_set, "", is_heading=True))
        for _, arm, estimate in entries:
            low, high = estimate.interval or (estimate.mean, estimate.mean)
            span = x(factor * low), x(factor * high)
            rows.append(PlotRow(f"  {arm}", cell(metric, estimate), x(factor * estimate.mean), span))
    summary = f"Dot plot of {metric} by test set and arm. The tables have the values."
    return RowPlot(metric, summary, tuple(rows), linear_ticks(x))


def _render(result: Baselines, scenario: Scenario, metric: str | None) -> str:
    first = first_metric(result, scenario, metric)
    metrics = sorted(result.metrics, key=lambda name: name != first)
    config = scenario.config.to_dict()
    return page.render_template(
        "baselines.html",
        PACKAGE,
        title=scenario.config.run.name,
        result=result,
        task=config["task"]["name"],
        strategy=config["strategy"]["name"],
        tiles=_tiles(result, metrics),
        plot=_dot_plot(result, first) if result.arms else None,
        overview=overview_table(result),
        by_metric=[
            (
                name,
                metric_table(result, name, max_sites=MAX_PAGE_SITES),
                difference_table(result, name, max_sites=MAX_PAGE_SITES, with_local_arms=True),
            )
            for name in metrics
        ],
        has_all_sites=len(result.sites) <= MAX_PAGE_SITES,
        diagnostics=list(_diagnostics(result, config)),
    )


def _tiles(result: Baselines, metrics: Sequence[str]) -> list[Tile]:
    return [
        Tile(arm, cell(name, sets[result.main_test_set].get(name)), f"{name}, {result.main_test_set}")
        for name in metrics[:1]
        for arm, sets in result.arms.items()
        if arm in SUMMARY_ARMS and result.main_test_set in sets
    ]


def _diagnostics(result: Baselines, config: Mapping[str, Any]) -> Iterator[tuple[str, Table, Chart | None]]:
    """Yield each main arm's confusion matrix, as a mean over the seeds, and its calibration chart."""
    for arm, tables in result.tables.items():
        if arm in SUMMARY_ARMS:
            [panel] = diagnostics.panels({"sites": tables}, config)
            rows = tuple(
                (f"actual {name}", *(_per_seed(result, count) for count in row))
                for name, row in zip(panel.classes, panel.matrix, strict=True)
            )
            chart = panel.curve and dataclasses.replace(panel.curve, title=f"Calibration: {arm}")
            yield arm, Table(("predicted", *panel.classes), rows), chart
