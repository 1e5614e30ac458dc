"""Summarises how the task ``tabular`` reads a site's table, for ``fl data inspect``."""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable
from typing import TypeVar

import numpy as np

from fl.arrays import F64, I64
from fl.data import people_counts, tables
from fl.data.holdout import holdout_of
from fl.data.tables import days
from fl.errors import TaskError
from fl.tasks.base import Site
from fl.tasks.builtin.tabular_data import MAX_SCALED_TARGET, TabularData
from fl.tasks.builtin.tabular_split import split_rows
from fl.tasks.data.summary import ColumnSummary, DataSummary, format_error

T = TypeVar("T")
Attempt = Callable[[Callable[[], F64 | None]], F64 | None]
"""Calls a function, and records an error instead of raising it."""


def summarise(task: TabularData, site: Site) -> DataSummary:
    """Read the table as a run would, but continue after each error, so that all errors are reported."""
    refused: list[str] = []

    def attempt(read: Callable[[], T]) -> T | None:
        try:
            return read()
        except TaskError as err:
            refused.append(format_error(err))
            return None

    found = attempt(lambda: task.read_table(site))
    if found is None:
        return DataSummary(refused=tuple(refused))
    table, site_rows = found
    key = site.id_column(task.group)
    groups = attempt(lambda: table.keys(key)[site_rows]) if key else None
    parts = attempt(lambda: split_rows(task, table, site_rows, site))
    columns = [_column(task, table, column, site_rows, attempt) for column in task.columns]
    notes = [f"{table.path.name} read as: {attempt(lambda: table.format_description)}"]
    if parts and (unused := len(site_rows) - sum(map(len, parts.values()))):
        notes.append(f"{unused:,} of {len(site_rows):,} rows are in neither set, because of [holdout]")
    if site.data_dir and not holdout_of(site.split).entry and (others := tables.ignored_tables(site.data_dir)):
        notes.append(f"ignored tables: {', '.join(others)}")
    targets = attempt(lambda: task.read_targets(table)[site_rows])
    classes: dict[str, int] = {}
    if targets is not None and task.classes:
        counts = np.bincount(targets[targets >= 0], minlength=len(task.classes)).tolist()
        classes = {str(tables.as_text(name)): count for name, count in zip(task.classes, counts, strict=True)}
    elif targets is not None and task._has_target:
        numbers = table.numbers(task.target)[site_rows]
        columns.append(_number(task.target, numbers))
        notes += _target_scale_notes(task, numbers)
    return DataSummary(
        training=0 if parts is None else len(parts["training"]),
        evaluation=0 if parts is None else len(parts["evaluation"]),
        groups=None if groups is None else people_counts.distinct(groups),
        classes=classes,
        columns=tuple(columns),
        notes=tuple(notes),
        refused=tuple(dict.fromkeys(refused)),
    )


def _column(task: TabularData, table: tables.Table, column: str, rows: I64, attempt: Attempt) -> ColumnSummary:
    values = attempt(lambda: task.read_column(table, column))
    kinds = (("category", task.categories), ("date", task.dates), ("yes or no", task.yes_no))
    what = next((kind for kind, names in kinds if column in names), "number")
    if values is None:
        return ColumnSummary(name=column, what=what)
    attempt(lambda: task.check_missing(table, column, values))
    summary = _number(column, values[rows], what)
    if what == "number" or summary.lowest is None:
        return summary
    if what == "date":
        start = (datetime.date.fromisoformat(str(task.dates[column])) - days.EPOCH).days
        first, last = (days.as_text(start + day) for day in (summary.lowest, summary.highest))
        return ColumnSummary(name=column, what=what, missing=summary.missing, lowest=first, highest=last)
    names = [*map(str, task.categories[column]), "other"] if what == "category" else ["no", "yes"]
    known = values[rows][~np.isnan(values[rows])].astype(np.int64)
    counts = dict(zip(names, np.bincount(known, minlength=len(names)).tolist(), strict=True))
    return ColumnSummary(name=column, what=what, missing=summary.missing, values=counts)


def _number(name: str, values: F64, what: str = "number") -> ColumnSummary:
    known = values[~np.isnan(values)]
    ends = (known.min().item(), known.max().item()) if len(known) else (None, None)
    return ColumnSummary(name=name, what=what, missing=len(values) - len(known), lowest=ends[0], highest=ends[1])


def _target_scale_notes(task: TabularData, numbers: F64) -> list[str]:
    """Suggest ``target_mean`` and ``target_std`` for a target whose scale would make training diverge."""
    if not (task.scales_target and len(numbers)):
        return []
    if np.abs(numbers - task.target_mean).max() <= MAX_SCALED_TARGET * task.target_std:
        return []
    deviation = float(f"{numbers.std() or 1.0:.2g}")
    mean = round(float(numbers.mean()), 1 - math.floor(math.log10(deviation)))
    wanted = f"task.target_mean = {mean} and task.target_std = {deviation}"
    return [f"{task.target} is far from 0: set {wanted}, or similar values, the same for all sites"]
