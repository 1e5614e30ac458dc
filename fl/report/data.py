"""The data of all sites together, as ``fl data describe`` shows it: figures in words, and a page with pictures."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from markupsafe import Markup

from fl import __version__

MOST_VALUES = 12
"""Values of a category that are shown one by one."""

STYLE = """
.columns { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(340px, 100%), 1fr)); gap: 0 20px; }
.columns h2, .counts span { overflow-wrap: anywhere; }
.counts { display: grid; grid-template-columns: fit-content(55%) 1fr max-content; gap: 3px 10px; align-items: center;
  font-size: 13px; }
.counts svg { width: 100%; height: 14px; }
.counts b { font-weight: 400; text-align: right; }
"""


def render(found: Mapping[str, Any], title: str) -> str:
    """One HTML page that needs nothing else, of the answer to the question ``statistics``."""
    from fl.report import page  # Jinja, which tables in a terminal do without

    style = page.asset("page.css") + STYLE
    return (
        page.environment()
        .get_template("data.html")
        .render(
            found=found,
            title=title,
            style=Markup(style),  # noqa: S704  # our own, not what a run says
            policy=page.policy("", style),
            version=__version__,
            how=how(found),
            counts=counts,
            number=number,
            share=share,
        )
    )


def how(found: Mapping[str, Any]) -> str:
    """In which way sites answered."""
    return "as one sum: no site's own numbers were seen" if found["secure"] else "each in clear"


def counts(column: Mapping[str, Any]) -> list[tuple[str, int]]:
    """How many rows have what: the bins of a histogram, or the most frequent values of a category."""
    if "values" in column:
        values = sorted(column["values"].items(), key=lambda item: -item[1])
        others = column.get("other", 0) + sum(count for _, count in values[MOST_VALUES:])
        return [*values[:MOST_VALUES], *([("any other", others)] if others else [])]
    bins = column.get("histogram", [])
    if len(bins) < 2:
        return [(f"about {number(low)}", count) for low, _, count in bins]
    (_, first, below), *inner, (last, _, above) = bins
    between = [(f"{number(low)} to {number(high)}", count) for low, high, count in inner]
    return [(f"up to {number(first)}", below), *between, (f"from {number(last)}", above)]


def number(value: float | str) -> str:
    """Three digits, which is what quantiles have; a day as it is."""
    if isinstance(value, str):
        return value
    return f"{value:,.0f}" if abs(value) >= 999.5 else f"{value:.3g}"


def share(count: int, rows: int) -> str:
    """In whole per cent."""
    part = count / rows if rows else 0.0
    return "0 %" if not count else "below 1 %" if part < 0.01 else f"{100 * part:.0f} %"
