"""The layout of a masked round's metrics in the side vector; the centre and the sites both need it.

A site evaluates the model that it receives, and masks that evaluation together with its update. Each metric is sent as
a numerator and a denominator, so an evaluation is weighted by its own examples, and values of any unit stay exact.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from fl.metrics import combining, pooled
from fl.metrics.diagnostic import CURVE, MATRIX, Tables
from fl.protocol import metric_parts
from fl.secagg.sidevector import COUNT, EVALUATION, RATIO, SUM, SideSum
from fl.secagg.sidevector import WITHHELD as WITHHELD

ROWS = COUNT + metric_parts.ROWS
FAILED = COUNT + metric_parts.FAILED
"""Counts the sites whose task failed in the evaluation. They still train, as they would without masks."""
IDLE = COUNT + metric_parts.IDLE
"""Counts the sites whose training has changed nothing; see ``TrainResult.is_idle``."""


_MARKERS = ("site_mean", "of_batches", "sites")
"""The counts of sites that ``fl.metrics.combining`` needs for each metric, besides its ratio."""


def training_names(metrics: Sequence[str]) -> tuple[str, ...]:
    """Return the side vector's names for the training's metrics."""
    return *(RATIO + name for name in metrics), *(f"{COUNT}{name}/site_mean" for name in metrics)


def of_training(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return a site's values for ``training_names``."""
    values = {}
    for name, value in combining.named(metrics).items():
        own_name = name.removesuffix(combining.SITE_MEAN)
        values[own_name] = value
        values[f"{COUNT}{own_name}/site_mean"] = float(own_name != name)
    return values


def evaluation_names(metrics: Sequence[str], listed: Sequence[str], classes: int) -> tuple[str, ...]:
    """Return those for the evaluation: of the task's ``metrics``, and of the sums behind the ``listed`` ones."""
    own = [EVALUATION + name for name in metrics if name not in listed]
    markers = (f"{COUNT}{name}/{marker}" for name in own for marker in _MARKERS)
    return ROWS, FAILED, *(RATIO + name for name in own), *markers, *_sum_names(listed, classes).values()


def of_evaluation(
    rows: int, metrics: Mapping[str, float], sums: pooled.Sums, listed: Sequence[str], classes: int
) -> dict[str, float]:
    """Return a site's values for ``evaluation_names``."""
    values: dict[str, float] = {ROWS: rows}
    own = [name for name in combining.reported_by(metrics, sums) if name not in listed]
    parts = combining.to_sums(own, rows, metrics, sums)
    for name in own:
        values[EVALUATION + name] = metrics.get(name, math.nan)
        values[f"{SUM}{EVALUATION}{name}/above"] = math.nan if parts[f"{name}/not_finite"] else parts[f"{name}/above"]
        values[f"{SUM}{EVALUATION}{name}/below"] = parts[f"{name}/below"]
        values |= {f"{COUNT}{EVALUATION}{name}/{marker}": parts[f"{name}/{marker}"] for marker in _MARKERS}
    return values | {side: sums[name] for name, side in _sum_names(listed, classes).items() if name in sums}


def read(side: SideSum, listed: Sequence[str], classes: int) -> tuple[dict[str, float], dict[str, str], Tables | None]:
    """Return the metrics of all sites, the causes of the undefined ones, and the tables.

    The names of the evaluation's metrics start with ``EVALUATION``.
    """
    counts = {name.removeprefix(COUNT): count for name, count in side.totals.items() if name.startswith(COUNT)}
    reported = {name.removesuffix("/sites") for name in counts if name.endswith("/sites")}
    metrics = {}
    undefined = {}
    for name in sorted(reported.union(side.metrics)):
        if f"{name}/of_batches" in counts:
            continue
        full_name = name + combining.SITE_MEAN if f"{name}/site_mean" in counts else name
        metrics[full_name] = side.metrics.get(name, math.nan)
        if name not in side.metrics:
            undefined[full_name.removeprefix(EVALUATION)] = pooled.NO_DENOMINATOR
    if not (listed and side.totals.get(ROWS)):
        return metrics, undefined, None
    sums = {name: side.totals[key] for name, key in _sum_names(listed, classes).items() if key in side.totals}
    metrics |= {EVALUATION + name: value for name, value in pooled.values(listed, sums).items()}
    undefined |= pooled.undefined_causes(listed, sums) if all(map(math.isfinite, sums.values())) else {}
    return metrics, undefined, pooled.tables(listed, sums) or None


def read_without(
    side: SideSum, listed: Sequence[str], classes: int, absent: Mapping[str, str]
) -> tuple[dict[str, float], dict[str, str], Tables | None]:
    """As ``read``, given the causes of the parts that the sum lacks. A training metric among them is left out."""
    metrics, undefined, tables = read(side, listed, classes)
    evaluated = {name.removeprefix(EVALUATION): metrics[name] for name in metrics if name.startswith(EVALUATION)}
    causes = metric_parts.causes(evaluated, undefined, listed, absent)
    metrics |= {EVALUATION + name: math.nan for name in causes if name not in (MATRIX, CURVE)}
    return metrics, undefined | causes, tables


def _sum_names(listed: Sequence[str], classes: int) -> dict[str, str]:
    """Map the sums behind the listed metrics to their names in the side vector."""
    layout = pooled.layout(listed, classes)
    return {name: COUNT + name if is_count else SUM + EVALUATION + name for name, is_count in layout.items()}
