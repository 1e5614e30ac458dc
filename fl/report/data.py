"""Format the federated statistics of ``fl data describe``, as text for the terminal and as an HTML page."""

from __future__ import annotations

import datetime
import math
import sys
from collections.abc import Mapping
from functools import partial
from importlib import resources
from typing import Any

MAX_VALUES = 12
"""Maximum number of values of a categorical column that are listed individually."""

FEW_DAYS = 10
"""Below this standard deviation, dates are shown with the time of day."""

ABSENT = "-"
"""Placeholder for a statistic that a result omits."""

SUPPRESSED = "suppressed"
"""Placeholder for a count that every site has suppressed or reported as 0."""

STYLE = (resources.files("fl.report") / "data.css").read_text(encoding="utf-8")
"""The styles of the columns, which the dashboard also uses."""


def render(found: Mapping[str, Any], title: str) -> str:
    """Render the result of a ``statistics`` query as a self-contained HTML page."""
    from fl.report.render import templates  # imports Jinja, which terminal output does not need

    environment = templates.environment()
    environment.globals["data_format"] = sys.modules[__name__]  # for the macros of result.html
    shared = templates.page_variables(STYLE, has_script=False)
    return environment.get_template("data.html").render(shared, found=found, title=title)


def excluded_by_reason(found: Mapping[str, Any]) -> dict[str, list[str]]:
    """Group the sites that a result does not include by their reason."""
    groups: dict[str, list[str]] = {}
    for site, reason in found["without"].items():
        groups.setdefault(reason, []).append(site)
    return groups


def describe_aggregation(found: Mapping[str, Any]) -> str:
    """Describe how the sites' results were aggregated."""
    return "with secure aggregation: no individual site's values were seen" if found["secure"] else "each unmasked"


def counts(column: Mapping[str, Any]) -> list[tuple[str, int | None]]:
    """Return row counts by label: a histogram's bins, or a column's most frequent values; ``None`` if suppressed."""
    if "values" in column:
        values = sorted(column["values"].items(), key=lambda item: -(item[1] or 0))
        others = (column.get("other") or 0) + sum(count or 0 for _, count in values[MAX_VALUES:])
        return [*values[:MAX_VALUES], *([("any other", others)] if others else [])]
    bins = column.get("histogram", [])
    if len(bins) < 2:
        return [(f"about {number(low, column.get('deviation'))}", count) for low, _, count in bins]
    (start, first, below), *inner, (last, _, above) = bins
    edge = partial(number, spread=None if isinstance(start, str) else 10 * (first - start))
    between = [(f"{edge(low)} to {edge(high)}", count) for low, high, count in inner]
    return [(f"up to {edge(first)}", below), *between, (f"from {edge(last)}", above)]


def count_text(count: int | None) -> str:
    """Format a count that may be suppressed."""
    return SUPPRESSED if count is None else f"{count:,}"


def value_count_text(column: Mapping[str, Any], label: str, count: int | None) -> str:
    """Format one of a column's ``counts``, marked if sites may have added the rows of small categories to it."""
    bound = column.get("merged", {}).get(label)
    return f"{bound} {count_text(count)}" if bound and count else count_text(count)


def exclusions(found: Mapping[str, Any]) -> list[str]:
    """Describe what each criterion of ``task.filter`` excluded. Sites that suppress leave out their small counts."""
    bound = "at least " * ("suppressed" in found)
    return [
        f"rows excluded by the criterion {it['criterion']}: {bound * bool(it['excluded'])}{count_text(it['excluded'])}"
        for it in found.get("exclusions", ())
    ]


def suppression(found: Mapping[str, Any]) -> str:
    """Explain the suppressed counts of a result; empty if no site suppresses."""
    if not (suppressed := found.get("suppressed")):
        return ""
    sites, min_cell = len(suppressed["sites"]), suppressed["min_cell"]
    return (
        f"{sites} of {len(found['sites'])} sites suppress counts below {min_cell}: a suppressed count may be 0 or a "
        "few rows at each, which are added to a larger count, and the other statistics are approximate"
    )


def figures(column: Mapping[str, Any]) -> dict[str, str]:
    """Format the ``mean``, ``deviation`` and quantiles of a numeric column; omitted statistics have no key."""
    spread = column.get("deviation")
    if "omitted" in column and "quantiles" in column and column["kind"] != "date":
        spread = column["quantiles"]["0.75"] - column["quantiles"]["0.25"]
    values = {"mean": column.get("mean"), **column.get("quantiles", {})}
    found = {name: number(value, spread) for name, value in values.items() if value is not None}
    if "days" in column and 0 < column.get("deviation", 0) < FEW_DAYS:
        days = {"mean": column["days"]["mean"], **column["days"].get("quantiles", {})}
        found = {name: _with_time(values[name], days[name], column["deviation"]) for name in found}
    if "deviation" in column:
        found["deviation"] = number(column["deviation"]) + (" days" if column["kind"] == "date" else "")
    return found


def omission(column: Mapping[str, Any]) -> str:
    """Explain why statistics of a column are omitted, and how to get them; empty if none are."""
    cause = column.get("omitted") or column.get("absent")
    if cause == "noise":
        return "too few counts exceed the noise; raise privacy.query_epsilon"
    if cause in ("clipped", "coarse"):
        low, high = column["range"]
        spread = None if isinstance(low, str) else high - low
        between = f"{number(low, spread)} to {number(high, spread)}"
        unit = ", in days" if column["kind"] == "date" else ""
        hint = f"set task.scale.{column['name']} to a rough mean and standard deviation{unit}"
        if cause == "clipped":
            return f"values lie outside the histogram's range, {between}; {hint}"
        return f"most values lie within {between}, where the histogram is too coarse for their spread; {hint}"
    return str(cause or "")


def number(value: float | str, spread: float | None = None) -> str:
    """Format a number with three significant digits, or with more to show a hundredth of ``spread``.

    A spread of 0 shows the value in full. A date is returned unchanged.

    Example:
        >>> number(2019.4837, 2.87), number(7.0123e9, 1e9), number(1.5e-11), number(1700000000.25, 30)
        ('2019.48', '7.01e+09', '1.5e-11', '1,700,000,000.2')
    """
    if isinstance(value, str):
        return value
    if not value or not math.isfinite(value):
        return f"{value + 0.0:g}"
    exponent, digits = decimal_exponent(value), 3
    if spread is not None:
        digits = max(3, exponent - decimal_exponent(spread) + 3) if 0 < spread < math.inf else 17
    shortest = len(repr(abs(float(value))).partition("e")[0].replace(".", "").strip("0"))
    is_scientific = exponent < -4 or exponent >= min(15, max(7, digits + 3))
    digits = min(digits, shortest)
    if is_scientific:
        mantissa, _, power = f"{value:.{digits - 1}e}".partition("e")
        return f"{_trimmed(mantissa)}e{power}"
    separator = "," if abs(value) >= 10_000 else ""  # none in years
    return _trimmed(f"{value:{separator}.{max(0, digits - 1 - exponent)}f}")


def _with_time(date: str, days: float, deviation: float) -> str:
    """Add the time of day, taken from the fractional number of days, to a rounded date."""
    moment = datetime.datetime.fromisoformat(date) + datetime.timedelta(days=days - round(days))
    return moment.isoformat(" ", "minutes" if deviation > 0.1 else "seconds" if deviation > 0.001 else "microseconds")


def decimal_exponent(value: float) -> int:
    return math.floor(math.log10(abs(value)))


def _trimmed(digits: str) -> str:
    return digits.rstrip("0").removesuffix(".") if "." in digits else digits


def share(count: int | None, rows: int) -> str:
    """Format ``count / rows`` as a whole percentage."""
    if count is None:
        return SUPPRESSED
    part = count / rows if rows else 0.0
    return "0 %" if not count else "below 1 %" if part < 0.01 else f"{100 * part:.0f} %"
