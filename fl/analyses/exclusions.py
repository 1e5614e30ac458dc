"""The table of the rows that each criterion and each column's missing values excluded from a fit.

Only a run file with ``task.filter`` or ``task.formula`` has it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fl.analyses.base import Analysis
from fl.analyses.steps import Total
from fl.tasks.builtin.row_filter import built_in_option

FIELD = "excluded rows and people"
BY_CAUSE = "false and undecided rows and people"
"""Divides each criterion's count."""


def reasons(analysis: Analysis) -> list[str]:
    """Name the entries of ``Rows._excluded``, if the analysis counts them."""
    is_asked = built_in_option(analysis, "filter") is not None or built_in_option(analysis, "formula")
    if not is_asked or "" not in analysis._parts():
        return []
    source = analysis.source()
    missing = [f"missing {name}" for name in source._required(analysis.optional_columns())]
    return [*(f"not met or undecided: {criterion}" for criterion in source._criteria()), *missing]


def table(analysis: Analysis, total: Total, min_cell: int) -> list[dict[str, Any]]:
    """Return the table from the first sum, with ``None`` for a suppressed count and for any that would imply it."""
    counts, criteria = total[FIELD].reshape(-1, 2).tolist(), len(analysis._criteria())
    excluded = [*_suppress(counts[:criteria], min_cell), *_suppress(counts[criteria:], min_cell)]
    lines = []
    for index, (reason, count) in enumerate(zip(["all rows", *reasons(analysis)], [0, *excluded], strict=True)):
        remaining = total.rows + sum(rows for rows, _ in counts[index:])
        # The rows that meet all criteria are known anyway, as the sum of those used and those dropped.
        is_hidden = None in excluded[index : criteria if index <= criteria else None]
        line = {"reason": reason, "excluded": count, "remaining": None if is_hidden else remaining}
        if 0 < index <= criteria and count is not None:
            causes = total[BY_CAUSE].reshape(-1, 2, 2)[index - 1].tolist()
            lines += _by_cause(line, str(analysis._criteria()[index - 1]), causes, min_cell)
        elif index <= criteria or count != 0:  # a column that drops no row needs no line
            lines.append(line)
    return lines


def _by_cause(
    line: dict[str, Any], criterion: str, causes: Sequence[Sequence[int]], min_cell: int
) -> list[dict[str, Any]]:
    """Give the rows that a missing value left undecided a line of their own, unless that would show a small count."""
    if any(0 < people < min_cell for _, people in causes):
        return [line]
    (unmet, _), (undecided, _) = causes
    remaining = None if line["remaining"] is None else line["remaining"] + undecided
    lines = [{"reason": f"not met: {criterion}", "excluded": unmet, "remaining": remaining}]
    if undecided:
        lines.append(line | {"reason": f"undecided for a missing value: {criterion}", "excluded": undecided})
    return lines


def _suppress(counts: Sequence[Sequence[int]], min_cell: int) -> list[int | None]:
    """Hide small counts. Their total may be known, so the zeros and the next larger count are hidden with them."""
    if not any(0 < people < min_cell for _, people in counts):
        return [rows for rows, _ in counts]
    limit = min((people for _, people in counts if people >= min_cell), default=min_cell)
    return [rows if people > limit else None for rows, people in counts]
