"""Lay out the table ``characteristics`` as the Table 1 of a paper, with a column for each group."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence

from fl import console
from fl.report.analysis.labels import Row
from fl.report.formatting import NOTHING

INDENT = "  "
QUARTILES = ("q1", "median", "q3")


def table_one(found: Row, rows: Sequence[Row]) -> console.Table:
    """Return the table. A withheld or undefined value is a dash."""
    sizes = {row["group"]: _format("{rows:,}", row) for row in found["tables"]["group_sizes"]}
    headings = [f"{'All' if group == '(all)' else group} (n = {size})" for group, size in sizes.items()]
    cells = []
    for column, grouped in itertools.groupby(rows, key=lambda row: row["column"]):
        own = [_at_resolution(row) for row in grouped]
        heading = str(column) + ", n (%)" * (own[0]["level"] is not None)
        smd = "Inf" if own[0].get("smd_is_infinite") else _format("{smd:.3f}", own[0])
        cells.append([heading, *[""] * len(sizes), smd])
        for name, level, pattern in _lines(own):
            texts = {row["group"]: _format(pattern, row) for row in own if row["level"] == level}
            cells.append([INDENT + name, *(texts.get(group, NOTHING) for group in sizes), ""])
    table = console.Table(
        ["Characteristic", *headings, "SMD"], cells, name="characteristics", text_columns=frozenset({0})
    )
    return table if len(sizes) > 1 else table.select([0, 1])


def _lines(rows: Sequence[Row]) -> Iterator[tuple[str, str | None, str]]:
    """Yield the heading, level and format of each line of a column. A mean shows two digits of the deviation."""
    levels = list(dict.fromkeys(row["level"] for row in rows))
    if levels == [None]:
        spread = max(row["sd"] or 0 for row in rows) or 1
        decimals = max(int(spread < 100), 1 - math.floor(math.log10(spread)))
        yield "Mean (SD)", None, "{mean} ({sd})".replace("}", f":.{decimals}f}}")
        decimals = _quartile_decimals(rows, decimals)
        yield "Median (Q1 to Q3)", None, "{median} ({q1} to {q3})".replace("}", f":z.{decimals}f}}")
    else:
        yield from ((str(level), level, "{count:,} ({percent:.1f})") for level in levels)
    if any(row["missing"] != 0 for row in rows):
        yield "Missing, n", levels[0], "{missing:,}"


def _computed_decimals(row: Row) -> int:
    return -round(math.log10(row["resolution"]))


def _at_resolution(row: Row) -> Row:
    """Round the quartiles, whose further digits come from interpolating between rounded values."""
    if not row.get("resolution"):
        return row
    return {**row, **{key: round(row[key], _computed_decimals(row)) for key in QUARTILES}}


def _quartile_decimals(rows: Sequence[Row], of_mean: int) -> int:
    """Return the mean's decimals, or enough for two digits of each quartile and range; at most those computed."""
    known = [row for row in rows if row.get("resolution")]
    decimals = max(map(_computed_decimals, known), default=of_mean)
    sizes = [abs(row[key]) for row in known for key in QUARTILES]
    sizes += [row["q3"] - row["q1"] for row in known]
    needed = [1 - math.floor(math.log10(size)) for size in sizes if size > 0]
    decimals = min(decimals, max([of_mean, *needed]))
    while decimals > of_mean and all(round(row[key], decimals - 1) == row[key] for row in known for key in QUARTILES):
        decimals -= 1
    return max(decimals, 0)


def _format(pattern: str, row: Row) -> str:
    try:
        return pattern.format_map({key: value for key, value in row.items() if value is not None})
    except KeyError:
        first, has_more, _ = pattern.partition(" ")
        return _format(first, row) if has_more else NOTHING
