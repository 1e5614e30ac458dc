"""Lay out the table ``characteristics`` as the Table 1 of a paper, with a column for each group."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence

from fl import console
from fl.report.analysis._labels import Row
from fl.report.formatting import NOTHING

INDENT = "  "


def table_one(found: Row, rows: Sequence[Row]) -> console.Table:
    """Return the table. A withheld or undefined value is a dash."""
    sizes = {row["group"]: _format("{rows:,}", row) for row in found["tables"]["group_sizes"]}
    headings = [f"{'All' if group == '(all)' else group} (n = {size})" for group, size in sizes.items()]
    cells = []
    for column, grouped in itertools.groupby(rows, key=lambda row: row["column"]):
        own = list(grouped)
        heading = str(column) + ", n (%)" * (own[0]["level"] is not None)
        cells.append([heading, *[""] * len(sizes), _format("{smd:.3f}", own[0])])
        for name, level, pattern in _lines(own):
            texts = {row["group"]: _format(pattern, row) for row in own if row["level"] == level}
            cells.append([INDENT + name, *(texts.get(group, NOTHING) for group in sizes), ""])
    table = console.Table(
        ["Characteristic", *headings, "SMD"], cells, name="characteristics", text_columns=frozenset({0})
    )
    return table if len(sizes) > 1 else table.select([0, 1])


def _lines(rows: Sequence[Row]) -> Iterator[tuple[str, str | None, str]]:
    """Yield the heading, level and format of each line of a column. Numbers show two digits of the deviation."""
    levels = list(dict.fromkeys(row["level"] for row in rows))
    if levels == [None]:
        spread = max(row["sd"] or 0 for row in rows) or 1
        digits = f":.{max(int(spread < 100), 1 - math.floor(math.log10(spread)))}f}}"
        yield "Mean (SD)", None, "{mean} ({sd})".replace("}", digits)
        yield "Median (Q1 to Q3)", None, "{median} ({q1} to {q3})".replace("}", digits)
    else:
        yield from ((str(level), level, "{count:,} ({percent:.1f})") for level in levels)
    if any(row["missing"] != 0 for row in rows):
        yield "Missing, n", levels[0], "{missing:,}"


def _format(pattern: str, row: Row) -> str:
    try:
        return pattern.format_map({key: value for key, value in row.items() if value is not None})
    except KeyError:
        first, has_more, _ = pattern.partition(" ")
        return _format(first, row) if has_more else NOTHING
