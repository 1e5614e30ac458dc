"""Finds a site's own spelling of a category, which a filter would otherwise take for a reason to exclude rows.

Shape letters: N rows, L listed levels and then all other values.
"""

from __future__ import annotations

import numpy as np

from fl.arrays import I64
from fl.data import people_counts, tables
from fl.data.data_warnings import DataWarning
from fl.tasks.base import Site
from fl.tasks.builtin.tabular_data import TabularData

_EFFECT = "so a filter or subgroup may select the wrong rows; map the values with task.value_map, or list all levels"


def describe(column: str, where: str = "") -> str:
    return f"column {column} has unlisted values and few or no rows of a listed level{where}, {_EFFECT}"


def find_miscoded(task: TabularData, table: tables.Table, rows: I64, site: Site) -> dict[str, DataWarning]:
    """Return a warning for each column of the filter that has unlisted values and lacks a listed level.

    Fewer people than the owner's ``min_cell`` count as none, so that a warning cannot confirm one person's value.
    """
    person = site.people_column(task.group)
    warnings = {}
    for column in task._filter_columns():
        levels = task._listed(column)
        if not (levels and task._reader().rules(column, site.task).warns):
            continue
        people_N = table.keys(person)[rows] if person else rows
        indices_N = task._read_operand(table, column)[rows]
        people_L = [people_counts.distinct(people_N[indices_N == index]) for index in range(len(levels) + 1)]
        lacking = [level for level, people in zip(levels, people_L, strict=False) if people < site.access.min_cell]
        if lacking and people_L[-1] >= site.access.min_cell:
            row = table.row(int(rows[np.argmax(indices_N == len(levels))]))
            warnings[column] = DataWarning(
                f"{table.path}: column {column} has unlisted values, as in row {row}, and few or no rows with "
                f"{lacking[0]!r}, {_EFFECT}",
                public=describe(column),
            )
    return warnings
