"""Reads a site's table into a ``Survey`` for federated statistics, with the errors that a run would raise."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from fl.arrays import F64
from fl.data import people_counts, tables
from fl.data.holdout import holdout_of
from fl.errors import TaskError
from fl.tasks.base import Site
from fl.tasks.builtin import row_filter
from fl.tasks.builtin.filter_coding import find_miscoded
from fl.tasks.builtin.tabular_data import TabularData
from fl.tasks.builtin.tabular_split import split_rows
from fl.tasks.data import survey_scope
from fl.tasks.data.survey import Column, Problems, Survey

T = TypeVar("T")
NO_YES = ("no", "yes")


def columns_of(task: TabularData) -> tuple[Column, ...]:
    """Return the columns that a task names, the target last."""
    return (*(_column(task, name) for name in task.columns), *[_target(task)] * task._has_target)


def survey(task: TabularData, site: Site) -> Survey:
    """Read the table as a run would, but continue after each error, so that all errors are reported."""
    problems = Problems()

    def attempt(read: Callable[[], T]) -> T | None:
        try:
            return read()
        except TaskError as err:
            problems.add(err)
            return None

    columns = columns_of(task)
    found = attempt(lambda: task.read_table(site))
    if found is None:
        return Survey(columns=columns, unreadable=problems.texts, refused=problems.texts, _faults=problems.faults)
    table, site_rows = found
    readable: dict[str, F64] = {}
    for column in columns:
        values = attempt(partial(_read, task, table, column))
        if values is not None:
            readable[column.name] = values
    key = site.id_column(task.group)
    keys_N = attempt(lambda: table.keys(key)) if key else None
    meets = attempt(lambda: task._meets(table))
    miscoded = attempt(partial(find_miscoded, task, table, site_rows, site)) or {}
    unreadable = problems.texts
    for name in task.columns:
        if name in readable:
            attempt(partial(task.check_missing, table, name, readable[name]))
    attempt(lambda: task.read_targets(table))
    parts = attempt(lambda: split_rows(task, table, site_rows, site))
    # Statistics choose the preprocessing, which must not see the test set. Noised statistics never do.
    omits_test_set = survey_scope.is_training_only.get() or not holdout_of(site.split).is_default
    if omits_test_set and not site.secret:
        if parts is None:
            return Survey(columns=columns, unreadable=problems.texts, refused=problems.texts, _faults=problems.faults)
        site_rows = parts["training" if len(parts["training"]) else "evaluation"]
    site_rows, excluded = row_filter.narrow(site_rows, meets or (), keys_N)
    groups = None if keys_N is None else keys_N[site_rows]
    return Survey(
        rows=len(site_rows),
        groups=groups,
        people=None if groups is None or not site.people_column(task.group) else people_counts.distinct(groups),
        columns=columns,
        values={name: values[site_rows] for name, values in readable.items()},
        unreadable=unreadable,
        refused=problems.texts,
        _faults=problems.faults,
        _excluded=excluded,
        _miscoded=tuple(miscoded.values()),
    )


def _column(task: TabularData, name: str) -> Column:
    if name in task.categories:
        return Column(name=name, kind="category", values=_texts(task.categories[name]))
    if name in task.dates:
        return Column(name=name, kind="date", since=str(task.dates[name]))
    return Column(name=name, kind="yes_no", values=NO_YES) if name in task.yes_no else Column(name=name, kind="number")


def _target(task: TabularData) -> Column:
    if task.classes:
        return Column(name=task.target, kind="category", values=_texts(task.classes))
    return Column(name=task.target, kind="number")


def _read(task: TabularData, table: tables.Table, column: Column) -> F64:
    """Read a column in its own unit. Unlike a run, accept missing targets and unknown classes."""
    if column.name != task.target or not task._has_target:
        return task.read_column(table, column.name)
    return table.choices(task.target, task.classes, warns=False) if task.classes else table.numbers(task.target)


def _texts(values: object) -> tuple[str, ...]:
    assert isinstance(values, (list, tuple))
    return tuple(str(tables.as_text(value)) for value in values)
