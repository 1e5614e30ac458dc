"""The layout of a masked round's metrics in the side vector; the centre and the sites both need it.

A site evaluates the model that it receives, and masks that evaluation together with its update. Each metric travels as
a numerator and a denominator, so an evaluation is weighted by its own examples, and values of any unit stay exact.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from fl.metrics import pooled
from fl.metrics.diagnostic import Tables
from fl.secagg.sidevector import COUNT, EVALUATION, RATIO, SUM, SideSum
from fl.secagg.sidevector import WITHHELD as WITHHELD

ROWS = COUNT + "evaluation rows"
FAILED = COUNT + "evaluation failed"
"""Counts the sites whose task failed in the evaluation. They still train, as they would without masks."""
IDLE = COUNT + "idle"
"""Counts the sites whose training has changed nothing; see ``TrainResult.is_idle``."""


def training_names(metrics: Sequence[str]) -> tuple[str, ...]:
    """Return the side vector's names for the training's metrics."""
    return tuple(RATIO + name for name in metrics)


def evaluation_names(metrics: Sequence[str], listed: Sequence[str], classes: int) -> tuple[str, ...]:
    """Return those for the evaluation: of the task's ``metrics``, and of the sums behind the ``listed`` ones."""
    ratios = (RATIO + EVALUATION + name for name in metrics if name not in listed)
    return ROWS, FAILED, *ratios, *_sum_names(listed, classes).values()


def of_evaluation(
    rows: int, metrics: Mapping[str, float], sums: pooled.Sums, listed: Sequence[str], classes: int
) -> dict[str, float]:
    """Return a site's values for ``evaluation_names``."""
    values: dict[str, float] = {ROWS: rows}
    for name, mean in metrics.items():
        if name not in listed:
            values[EVALUATION + name] = mean
            values[f"{SUM}{EVALUATION}{name}/above"] = float(mean) * rows
            values[f"{SUM}{EVALUATION}{name}/below"] = rows
    values |= {SUM + EVALUATION + name: value for name, value in sums.items() if name.endswith(("/above", "/below"))}
    return values | {side: sums[name] for name, side in _sum_names(listed, classes).items() if name in sums}


def read(side: SideSum, listed: Sequence[str], classes: int) -> tuple[dict[str, float], dict[str, str], Tables | None]:
    """Return the metrics of all sites, the causes of the undefined ones, and the tables.

    The names of the evaluation's metrics start with ``EVALUATION``.
    """
    metrics = dict(sorted(side.metrics.items()))
    if not (listed and side.totals.get(ROWS)):
        return metrics, {}, None
    sums = {name: side.totals[key] for name, key in _sum_names(listed, classes).items() if key in side.totals}
    metrics |= {EVALUATION + name: value for name, value in pooled.values(listed, sums).items()}
    undefined = pooled.undefined_causes(listed, sums) if all(map(math.isfinite, sums.values())) else {}
    return metrics, undefined, pooled.tables(listed, sums) or None


def _sum_names(listed: Sequence[str], classes: int) -> dict[str, str]:
    """Map the sums behind the listed metrics to their names in the side vector."""
    parts = (name.partition("~") for name in pooled.masked_names(listed, classes))
    return {name: SUM + EVALUATION + name if has_digits else COUNT + name for name, has_digits, _ in parts}
