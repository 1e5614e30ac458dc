"""Format numbers, metrics and lists for display, with units. Used by reports, the dashboard and commands."""

from __future__ import annotations

import datetime
import math
from collections.abc import Mapping, Sequence
from typing import Literal

from fl.console import human_bytes, human_seconds
from fl.system.text import counted

Place = Literal["training", "sites", "centre"]
"""The source of metrics: training at the sites, evaluation at the sites, or evaluation at the centre."""

NOTHING = "–"
"""Placeholder for a missing value."""

NOT_FINITE = "not finite"
"""The value of a metric when the model's outputs are NaN or infinite."""

UNDEFINED = "undefined"
"""The value of a metric that the evaluation set does not allow for any model, such as AUROC without a positive case."""

PLACES: dict[Place, str] = {
    "training": "training at the sites",
    "sites": "evaluation at the sites",
    "centre": "evaluation at the centre",
}
"""The label of each metric source, in display order."""


def seconds(value: float | None) -> str:
    """Format a duration.

    Example:
        >>> seconds(0.0123), seconds(2.34), seconds(3700)
        ('12 ms', '2.3 s', '1 h 01 min')
    """
    if value is None:
        return NOTHING
    return f"{1000 * value:.0f} ms" if value < 0.1 else human_seconds(value)


def size(value: float | None) -> str:
    """Format a number of bytes."""
    return NOTHING if value is None else human_bytes(value)


def count(value: float | None) -> str:
    """Format a count, with a comma as the thousands separator."""
    return NOTHING if value is None else f"{value:,.0f}"


def energy(value: float | None) -> str:
    """Format energy in joules, or in watt-hours from 1 Wh.

    Example:
        >>> energy(12.3), energy(7200)
        ('12 J', '2.0 Wh')
    """
    if value is None:
        return NOTHING
    return f"{value:.0f} J" if value < 3600 else f"{value / 3600:.1f} Wh"


def is_share(name: str) -> bool:
    """Return whether a metric is a fraction of the examples and is therefore shown as a percentage."""
    return name.endswith("accuracy")


def labelled(name: str, *, is_training: bool) -> str:
    """Return a metric's label for use without its source, marking values that were computed on training data.

    Example:
        >>> labelled("accuracy", is_training=True), labelled("accuracy", is_training=False)
        ('training accuracy', 'accuracy')
    """
    return f"training {name}" if is_training and name != "epsilon" else name


def metric(name: str, value: float | None) -> str:
    """Format a metric: fractions as percentages, other values with four significant digits.

    Example:
        >>> metric("accuracy", 0.9641), metric("loss", 0.123456), metric("loss", float("nan"))
        ('96.4 %', '0.1235', 'not finite')
    """
    if value is None:
        return NOTHING
    if not math.isfinite(value):
        return NOT_FINITE
    is_fraction = is_share(name) and abs(value) < 1.001  # a Flower app may report a percentage
    return f"{100 * value:.1f} %" if is_fraction else f"{value:.4g}"


def decimals(value: float | None) -> str:
    """Format a metric with four decimal places, for per-round progress output.

    Example:
        >>> decimals(0.96413), decimals(None)
        ('0.9641', 'not finite')
    """
    return NOT_FINITE if value is None or not math.isfinite(value) else f"{value:.4f}"


def reported(name: str, values: Mapping[str, float | None]) -> str:
    """Format a metric from a JSON mapping, in which ``null`` means not finite.

    Example:
        >>> reported("loss", {"loss": None}), reported("loss", {})
        ('not finite', '–')
    """
    if name not in values:
        return NOTHING
    value = values[name]
    return metric(name, math.nan if value is None else value)


def undefined_phrases(causes: Mapping[str, str]) -> list[str]:
    """Return one phrase for each cause of undefined metrics.

    Example:
        >>> undefined_phrases({"auroc": "the evaluation set is empty", "f1": "the evaluation set is empty"})
        ['auroc, f1 are undefined: the evaluation set is empty']
    """
    by_cause: dict[str, list[str]] = {}
    for name, cause in sorted(causes.items()):
        by_cause.setdefault(cause, []).append(name)
    return [
        f"{names(metrics)} {'is' if len(metrics) == 1 else 'are'} undefined: {cause}"
        for cause, metrics in by_cause.items()
    ]


def plural(number: float, one: str, many: str | None = None) -> str:
    """Call ``counted`` with the number formatted as in a report's tables.

    Example:
        >>> plural(1, "site"), plural(2, "reply", "replies")
        ('1 site', '2 replies')
    """
    return counted(number, one, many, formatted=count(number))


def progress(done: int, planned: int) -> str:
    """Format the completed rounds. A Flower app with its own loop plans none.

    Example:
        >>> progress(3, 5), progress(3, 0)
        ('3 of 5 rounds', '3 rounds')
    """
    return f"{count(done)} of {plural(planned, 'round')}" if planned else plural(done, "round")


def names(values: Sequence[str], at_most: int = 6) -> str:
    """List up to ``at_most`` names, followed by the number of remaining ones."""
    shown = ", ".join(values[:at_most])
    return f"{shown} and {count(len(values) - at_most)} more" if len(values) > at_most else shown


def moment(time: datetime.datetime) -> str:
    """Format a timestamp in UTC."""
    return f"{time.astimezone(datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"


def p_value(value: float | None) -> str:
    """Format a p-value as journals print it. A value below 0.05 is never rounded up to 0.050.

    Example:
        >>> p_value(0.0123), p_value(3e-9), p_value(0.04996), p_value(0.9999)
        ('0.012', '<0.001', '<0.050', '>0.999')
    """
    if value is None:
        return NOTHING
    if value < 0.001 or 0.0495 <= value < 0.05:
        return "<0.001" if value < 0.001 else "<0.050"
    return ">0.999" if 0.999 < value < 1 else f"{value:.3f}"
