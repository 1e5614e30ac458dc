"""Output control for the rows that a formula uses although they lack a column.

Several terms of one column can single out those rows together, as one ``%in%`` for each level does. Such rows are
hidden only among their look-alikes: the rows whose terms would stay the same without the column. Sites count both in
the first sum, so a few incomplete rows are accepted if they have enough look-alikes.

Shape letters: N rows, G groups.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from fl.analyses.rows import Rows
from fl.arrays import I64
from fl.data.expressions import Expression
from fl.errors import RunError
from fl.system.text import counted
from fl.tasks.builtin.row_filter import Mask

FIELD = "people like incomplete rows"


@dataclasses.dataclass(frozen=True, slots=True)
class Gap:
    """A column that may be missing, its terms, and the groups of rows within which those terms act."""

    column: str
    terms: Sequence[Expression]
    groups: Sequence[Callable[[Rows], Mask]]


def field_size(gaps: Sequence[Gap]) -> int:
    return 2 * sum(len(gap.groups) for gap in gaps)


def answer(gaps: Sequence[Gap], rows: Rows) -> I64:
    """At a site: return for each group whether it has an incomplete row, and its number of look-alike people."""
    counts = []
    for gap in gaps:
        is_missing_N = np.isnan(rows[gap.column])
        blanked = {**rows.values, gap.column: np.full(len(rows), np.nan)}
        is_alike_N = np.all([term.evaluate(blanked) == term.evaluate(rows.values) for term in gap.terms], axis=0)
        for select in gap.groups:
            is_member_N = select(rows) & is_alike_N
            counts += [int(is_missing_N[is_member_N].any()), rows._count_people(is_member_N)]
    return np.array(counts, np.int64)


def exposed_columns(gaps: Sequence[Gap], counts: I64, min_cell: int) -> Iterator[str]:
    columns_G = [gap.column for gap in gaps for _ in gap.groups]
    for column, (sites, people) in zip(columns_G, counts.reshape(-1, 2), strict=True):
        if sites and people < min_cell:
            yield column


def check(gaps: Sequence[Gap], counts: I64, min_cell: int) -> None:
    """At the centre: refuse incomplete rows with too few look-alikes. The error does not give the count."""
    if column := next(exposed_columns(gaps, counts, min_cell), None):
        raise RunError(
            f"the terms of {column} set apart fewer than {counted(min_cell, 'person', 'people')} without a value, and "
            "estimates could disclose them",
            hint=f"leave one of these terms out of task.formula, or add !is.na({column}) to task.filter",
        )
