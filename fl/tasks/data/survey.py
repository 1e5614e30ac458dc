"""A site's data, column by column, as the input of federated statistics.

A survey contains raw values, so it stays at the site. The queries in ``fl.queries`` derive what may leave from it:
counts, sums, and error messages that use only names from the run file.

Shape letters: N rows.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fl import disclosure
from fl.arrays import F64, I64
from fl.data.data_warnings import DataWarning
from fl.data.tables import BLANK
from fl.errors import FaultError, TaskError
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders

if TYPE_CHECKING:
    from fl.tasks.interface.site import DataSource, Site

CLASS = "class"
"""The name of the only column of a classification dataset that is not a table."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """A column as the run file defines it, the same at all sites."""

    name: str
    kind: Literal["number", "date", "yes_no", "category"]
    values: tuple[str, ...] = ()
    """For a categorical or yes/no column: the values that are counted, in order. The data may have others."""
    since: str = ""
    """For a date column: the reference date from which days are counted."""
    is_input: bool | None = None
    """Set if the column is not the target even as the last one."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """One site's data."""

    rows: int = 0
    """The number of examples, for training and evaluation together."""
    people: int | None = None
    """The number of groups, if the run file defines groups."""
    groups: I64 | None = None
    """The group of each row, shape ``(N,)``."""
    columns: tuple[Column, ...] = ()
    values: Mapping[str, F64] = dataclasses.field(default_factory=dict)
    """Each column, shape ``(N,)``, with NaN if missing. A category is an index into its values, or past their end."""
    unreadable: tuple[str, ...] = ()
    """Redacted errors of the columns that cannot be read; they may leave the site."""
    refused: tuple[str, ...] = ()
    """Redacted errors that would exclude the site from a run."""
    _faults: tuple[str, ...] = ()
    """Those of the redacted errors that come from a ``FaultError``, which ends a run."""
    _excluded: tuple[tuple[int, int], ...] = ()
    """The rows and people that each criterion of ``task.filter`` excluded."""
    _miscoded: tuple[DataWarning, ...] = ()
    """Warnings for statistics. A data check omits them, because it also precedes a masked fit, which names no site."""

    @classmethod
    def from_columns(cls, table: Any, *, people: Any = None) -> Survey:
        """Describe numeric inputs, so that ``data.scale = "all"`` sets the task's option ``scale``.

        Args:
            table: A data frame of pandas or Polars, or a mapping from names to arrays of shape ``(N,)``. NaN is a
                missing value. The names leave the site, and must be the same at all sites.
            people: The person of each row, shape ``(N,)``, for the owner's minimum counts.

        Raises:
            TaskError: If a column is not numeric, or the lengths differ.
        """
        values = {str(name): _numbers(table[name], name) for name in getattr(table, "columns", table)}
        lengths = {len(column_N) for column_N in values.values()}
        groups_N = None
        if people is not None:
            groups_N = np.unique(np.asarray(people), return_inverse=True)[1]
            lengths.add(len(groups_N))
        if not values or len(lengths) > 1:
            problem = "the survey has no columns, or columns of different lengths"
            raise TaskError(problem, hint="give each column, and people, one value for each row", public=True)
        return cls(
            rows=lengths.pop(),
            people=None if groups_N is None else len(np.unique(groups_N)),
            groups=groups_N,
            columns=tuple(Column(name=name, kind="number", is_input=True) for name in sorted(values)),
            values=values,
        )


@dataclasses.dataclass(slots=True)
class Problems:
    """Collects the redacted errors of a survey, each once."""

    texts: tuple[str, ...] = ()
    faults: tuple[str, ...] = ()
    """Those that come from a ``FaultError``."""

    def add(self, err: Exception) -> None:
        """Redact an error, and add it."""
        text = disclosure.redact_error(err)
        if text not in self.texts:
            self.texts += (text,)
        if isinstance(err, FaultError):
            self.faults += (text,)


def _numbers(column: Any, name: object) -> F64:
    with contextlib.suppress(TypeError, ValueError):  # their messages quote a value
        values_N = np.asarray(column, np.float64)
        if values_N.ndim == 1:
            return values_N
    problem = f"column {name} of the survey does not have one number for each row"
    raise TaskError(problem, hint="encode it as numbers, or leave it out", public=True)


def survey(task: DataSource, site: Site) -> Survey:
    """Survey a site's class labels, if each example has one; this works for any task."""
    from fl.tasks.data.class_counts import classes_and_people, count

    rows, counts = 0, np.zeros(0, np.int64)
    problems = Problems()
    for purpose in ("training", "evaluation"):
        try:
            dataset = loaders.read(task, site, purpose)
            rows += batches.count(dataset, f"site {site.id}", purpose, may_be_empty=purpose == "evaluation")
        except Exception as err:  # a researcher's task may raise anything
            problems.add(err)
            continue
        if not len(dataset):
            continue
        try:
            found = np.array(count(task, dataset, ignored=BLANK if site.access.is_lenient else None), np.int64)
        except TaskError:
            continue  # not a classification task: report only the number of rows
        counts = found + (counts if len(counts) == len(found) else 0)
    if problems.texts:
        return Survey(rows=rows, unreadable=problems.texts, refused=problems.texts, _faults=problems.faults)
    if not len(counts):
        return Survey(rows=rows)
    named = tuple(map(str, getattr(task, "classes", ())))
    names = named if len(named) == len(counts) else tuple(map(str, range(len(counts))))
    column = Column(name=CLASS, kind="category", values=names)
    classes_N = np.repeat(np.arange(len(counts)), counts).astype(float)
    if site.access.is_lenient:
        classes_N = np.append(classes_N, np.full(rows - len(classes_N), np.nan))
    elif identified := classes_and_people(task, site, "training", "evaluation"):
        groups_N = np.unique(identified[1], return_inverse=True)[1]
        return Survey(rows=rows, columns=(column,), values={CLASS: identified[0].astype(float)}, groups=groups_N)
    return Survey(rows=rows, columns=(column,), values={CLASS: classes_N})
