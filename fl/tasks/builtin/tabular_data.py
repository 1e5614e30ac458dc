"""The options of the task ``tabular``, and how it reads a table; ``tabular`` adds the model."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import math
import types
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.config import check_range, to_dict, unknown
from fl.config.bounds import Finite, Positive, check_bounds
from fl.data import tables
from fl.data.expressions import Expression, condition
from fl.data.grammar import Node
from fl.data.holdout import holdout_of
from fl.data.tables import holdout_rows, patients, yes_no
from fl.data.tables.features import read_feature
from fl.errors import ConfigError, TaskError
from fl.predict.manifest import Input
from fl.tasks import shards
from fl.tasks.base import Site, Task
from fl.tasks.builtin import row_filter
from fl.tasks.data import repeated_reads

MAX_SCALED_TARGET = 20
"""Targets larger than this, in units of ``target_std``, make a network diverge at usual learning rates."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class TableOptions(Task):
    """The options that say which columns of a table to read, and how."""

    columns: tuple[str, ...]
    """The feature columns. They are numeric unless ``categories``, ``dates`` or ``yes_no`` lists them."""

    categories: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """The values of each categorical column, such as ``{ ward = ["surgery", "medicine"] }``.

    They are one-hot encoded, with one more input for all other values.
    """

    dates: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """Day 0 of each date column, such as ``{ admitted = "2020-01-01" }``. Dates become days since then.

    A time of day counts as a fraction of a day.
    """

    yes_no: tuple[str, ...] = ()
    """Boolean columns, in any common spelling of yes and no."""

    group: str | None = None
    """A column that identifies related rows, such as ``patient_id``.

    Training and evaluation never share a group, and a row stays in its set when its values are corrected. A column with
    a unique identifier for each row works too. The column is not an input of the model. If it is unset, a table
    is refused if an unused column such as ``patient_id`` shows a patient in both sets; ``""`` accepts that.
    """

    path: Path | None = None
    """A table that is partitioned among the sites that have no data directory."""

    separator: str = ","
    """The CSV separator to try first; each site's actual separator is detected."""

    decimal: Literal[".", ","] | None = None
    """The decimal separator for tables whose numbers are ambiguous, such as 11.250. Unset: they are rejected."""

    # These keys default to None, so that they do not change the stored digests of private runs that lack them.
    header: tuple[str, ...] | None = None
    """The names of all columns, in order, for tables without a header row."""

    missing_values: tuple[Any, ...] | Mapping[str, Any] | None = None
    """Codes for a missing value: ``[-999]`` for all columns, or ``{ chol = [0], left = ["9999-12-31"] }`` by column."""

    value_map: Mapping[str, Any] | None = None
    """For a column: the values in the file that count as a class or category, such as ``{ ill = { 1 = [2, 3] } }``."""

    censored: Literal["refuse", "limit", "half", "missing"] | None = None
    """How to read ``<0.5`` and ``>300``: refuse the table (the default), take the limit, or count them as missing.

    ``half`` takes half of a lower limit (0.25), and an upper limit as it is (300).
    """

    totals_row: Literal["skip", "keep"] | None = None
    """What to do with a row that holds the sums of the other rows; unset: refuse the table."""

    year_cutoff: int | None = None
    """The earliest year that a two-digit year, as in ``04-MAR-24``, can mean.

    Unset: 1950, and a date that is then more than a year ahead is refused.
    """

    filter: str | tuple[str, ...] | None = None
    """For analyses and ``fl data describe``: the criteria that a row must meet, such as ``["age >= 18", "!smoker"]``.

    They may name columns outside ``columns``. The result counts the rows that each criterion excluded.
    """

    encoding: str | None = None
    """The encoding of text tables, such as ``cp1250``; unset: UTF-8. A byte order mark takes precedence, and
    then a site's own setting."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        row_filter.refuse_redefined_options(cls)

    def _criteria(self) -> list[Node]:
        return row_filter.criteria(self.filter)

    def _filter_columns(self) -> list[str]:
        return list(dict.fromkeys(name for criterion in self._criteria() for name in criterion.columns))


@dataclasses.dataclass(frozen=True, kw_only=True)
class TabularData(TableOptions):
    """Reads the columns that the run file names from a site's table."""

    target: str
    """The column to predict."""

    classes: tuple[str | int | float | bool, ...] = ()
    """The target's values, in the order of the model's outputs. Without them, the task is a regression."""

    scale: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """The global mean and standard deviation of each numeric or date column, such as ``{ age = [54.2, 19.2] }``.

    By default the run computes them. With ``data.scale = "site"``, each site uses those of its own training rows.
    """

    shares: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False)
    """Global frequencies that ``missing = "mean"`` imputes: of yes, or of each category value and of "other".

    For example, ``{ fever = [0.2], ward = [0.5, 0.4, 0.1] }``. ``data.scale = "all"`` computes them too.
    """

    hidden: tuple[int, ...] = (64, 32)
    """Widths of the hidden layers; an empty list gives a linear model."""

    missing: Literal["refuse", "mean"] = "refuse"
    """How to handle a missing feature value: ``refuse`` the table, or impute the column's ``mean``."""

    target_mean: Finite = 0.0
    """For regression: the value subtracted from the target before training, in its unit; the same at all sites."""

    target_std: Positive = 1.0
    """For regression: the value by which the target is divided, in its unit; the same at all sites."""

    centre: Path | None = None
    """A table for centralised evaluation. Columns without a ``scale`` are standardised with its own statistics."""

    missing_target: Literal["refuse", "skip"] | None = None
    """What to do with a row without a target: refuse the table (the default), or skip and count the row."""

    scales_target: ClassVar[bool] = True
    """Whether ``target_mean`` and ``target_std`` apply."""

    _needs_columns: ClassVar[bool] = True

    _has_target: ClassVar[bool] = True
    """If not, ``target`` is one of ``columns``, and only serves to partition a table."""

    def __post_init__(self) -> None:
        _check_options(self)
        for width in self.hidden:
            check_range("task.hidden", width, at_least=1)
        check_bounds(self, "task.")
        self._reader()
        self._conditions()

    def used_columns(self) -> tuple[str, ...]:
        """Return the features, the target, the columns of ``task.filter``, and ``task.group``."""
        return tuple(self._named())

    def check_access(self, site: Site) -> None:
        """Also refuse ``task.path`` at a confined site."""
        site.check_source()
        super().check_access(site)

    def read_table(self, site: Site) -> tuple[tables.Table, I64]:
        """Return the site's table, and the indices of the rows that belong to the site."""
        return repeated_reads.read_once("table", self, site, lambda: self._open_table(site))

    def _open_table(self, site: Site) -> tuple[tables.Table, I64]:
        site.check_source()
        holdout = holdout_of(site.split)
        if site.data_dir is not None:
            self._check_own_map(site)
            table = holdout_rows.open_site(self._reader(site), holdout, site.data_dir, site.id, site.task)
            return table, np.arange(table.num_rows)
        if self.path is None:
            raise TaskError(
                f"site {site.id} has no data directory, and task.path is not set",
                hint="give the directory that holds its table",
                public=True,
            )
        table = holdout_rows.open_shared(self._reader(site), holdout, self.path)
        groups = None if not self.group or site.examples is not None else table.keys(self.group)
        table.site_rows = rows = shards.partition(table.num_rows, site, groups=groups)
        return table, rows

    def _unnamed_patients(self, table: tables.Table, site: Site) -> patients.Patients | None:
        """Return the patients of a table if nobody has said which rows belong together."""
        if self.group is not None or site.secret:
            return None
        reader = holdout_rows.with_column(self._reader(site), holdout_of(site.split))
        return patients.find(reader, table, site.task)

    def _check_own_map(self, site: Site) -> None:
        """Refuse a site's ambiguous yes/no map under differential privacy, where its warnings stay at the site."""
        for column in site.task.value_map or () if site.secret or site.access.is_lenient else ():
            if column in self.yes_no and (asked := yes_no.question(column, self._reader().rules(column, site.task))):
                raise TaskError(f"the site's own {asked}", public=True)

    def _read(self, path: Path) -> tables.Table:
        return self._reader().open(path)

    def _reader(self, site: Site | None = None) -> tables.Reader:
        site = site or Site("centre")
        site.access.check_group(self.group, site.task)
        site.access.check_columns([*self.columns, self.target, *self._only_filtered()], (), site.task)
        keys = [name] if (name := site.id_column(self.group)) else []
        return tables.Reader(
            columns=[*self.columns, self.target, *self._only_filtered(), *keys],
            target=self.target,
            verbatim=keys,
            keys=keys,
            access=site.access,
            numbers=self._numbers(),
            yes_no=self.yes_no,
            listed={self.target: self.classes, **self.categories},
            encoding=row_filter.built_in_option(self, "encoding"),
            separator=self.separator,
            decimal=self.decimal,
            header=self.header,
            missing_values=self.missing_values,
            value_map=self.value_map,
            missing_target=self.missing_target,
            censored=self.censored,
            totals_row=self.totals_row,
            year_cutoff=self.year_cutoff,
        )

    def _named(self) -> list[str]:
        return [*self.columns, self.target, *self._only_filtered(), *([self.group] if self.group else [])]

    def _only_filtered(self) -> list[str]:
        return [name for name in self._filter_columns() if name not in (*self.columns, self.target)]

    def _types(self) -> types.SimpleNamespace:
        """Return the types of the columns in an expression, with that of the target."""
        is_binary = self.classes == (0, 1)
        classes = {self.target: self.classes} if self.classes and not is_binary else {}
        yes_no = (*self.yes_no, *[self.target] * is_binary)
        return types.SimpleNamespace(categories={**self.categories, **classes}, dates=self.dates, yes_no=yes_no)

    def _conditions(self) -> list[Expression]:
        return [condition(criterion, self._types(), row_filter.KEY) for criterion in self._criteria()]

    def _read_operand(self, table: tables.Table, column: str) -> F64:
        if column == self.target and self.classes:
            return table.choices(column, (False, True) if self.classes == (0, 1) else self.classes, warns=False)
        return self.read_column(table, column)

    def _listed(self, column: str) -> tuple[Any, ...]:
        """Return the classes or categories whose indices ``_read_operand`` gives; none for any other column."""
        return self.classes if column == self.target and self.classes else tuple(self.categories.get(column, ()))

    def _evaluate_criteria(self, table: tables.Table) -> list[F64]:
        """Return each criterion's value in each row: 1, 0, or NaN if a missing value leaves it undecided."""
        values = {name: self._read_operand(table, name) for name in self._filter_columns()}
        return [test.evaluate(values) for test in self._conditions()]

    def _meets(self, table: tables.Table) -> list[row_filter.Mask]:
        """Return the rows that meet each criterion. As in R, an undecided row does not."""
        return [truths == 1 for truths in self._evaluate_criteria(table)]

    def _numbers(self) -> list[str]:
        others = {*self.categories, *self.dates, *self.yes_no}
        names = (*self.columns, *self._only_filtered())
        return [*(name for name in names if name not in others), *([] if self.classes else [self.target])]

    def check_missing(self, table: tables.Table, column: str, values: F64) -> None:
        """Reject missing values, unless ``task.missing`` imputes them."""
        if self.missing == "refuse" and np.isnan(values).any():
            row = int(np.argmax(np.isnan(values)))
            table.reject(table.empty(column, row, hint='fill it, or set task.missing = "mean"'))

    def read_column(self, table: tables.Table, column: str) -> F64:
        """Return a feature column as numbers, with NaN for missing values and categories as indices."""
        return read_feature(table, column, *self.feature(column))

    def feature(self, column: str) -> tuple[Literal["number", "category", "yes_no", "date"], tuple[Any, ...], str]:
        """Return a feature column's kind, the values of a category, and day 0 of a date in ISO format."""
        if column in self.categories:
            return "category", tuple(self.categories[column]), ""
        if column in self.dates:
            return "date", (), datetime.date.fromisoformat(str(self.dates[column])).isoformat()
        return "yes_no" if column in self.yes_no else "number", (), ""

    def _manifest_inputs(self) -> tuple[Input, ...]:
        """Return the inputs of an exported model."""
        features = ((column, *self.feature(column)) for column in self.columns)
        return tuple(
            Input(name=column, kind=kind, values=values, origin=origin, is_optional=self.missing == "mean")
            for column, kind, values, origin in features
        )

    def parser_options(self) -> dict[str, Any]:
        """Return the options with which an exported model reads tables."""
        options = to_dict(self)
        keys = ("separator", "decimal", "header", "missing_values", "value_map", "censored", "year_cutoff")
        return {key: options[key] for key in keys if options.get(key) is not None}

    def indicators(self, column: str) -> range:
        """Return the values of ``read_column`` that each get a 0/1 input; none for a column that is standardised."""
        if column in self.categories:
            return range(len(self.categories[column]) + 1)
        return range(1, 2) if column in self.yes_no else range(0)

    def find_blank_rows(self, table: tables.Table, site: Site) -> npt.NDArray[np.bool_]:
        """Return a mask of the rows for which a table that is not lenient would have been refused."""
        targets = self.read_targets(table)
        is_blank: npt.NDArray[np.bool_] = targets == tables.BLANK if self.classes else np.isnan(targets)
        for column in self.columns if self.missing == "refuse" else ():
            is_blank |= np.isnan(self.read_column(table, column))
        if key := site.id_column(self.group):
            is_blank |= table.keys(key) == tables.BLANK
        return is_blank

    def read_targets(self, table: tables.Table) -> npt.NDArray[Any]:
        """Return indices into ``task.classes`` (int64), or standardised regression targets (float32)."""
        if self.classes:
            return table.codes(self.target, self.classes)
        numbers = table.numbers(self.target)
        if np.isnan(numbers).any():
            table.reject(table.no_target(self.target, int(np.argmax(np.isnan(numbers)))))
        return ((numbers - self.target_mean) / self.target_std).astype(np.float32)


def _check_options(task: TabularData) -> None:
    """Refuse keys that are out of range or contradict each other.

    Raises:
        ConfigError: Naming the key.
    """
    names = [tables.as_text(value) for value in task.classes]
    if task._needs_columns and not task.columns:
        raise ConfigError("task.columns is empty", hint='name at least one: columns = ["age", "weight"]')
    for key, values in (("columns", list(task.columns)), ("classes", [str(name) for name in names])):
        if twice := next((value for value, count in collections.Counter(values).items() if count > 1), None):
            raise ConfigError(f"task.{key} names {twice} twice")
    if task._has_target and task.target in task.columns:
        raise ConfigError(f"task.columns names {task.target}, which is the target")
    if len(names) == 1:
        raise ConfigError(f"task.classes names only {names[0]}", hint="name two, or none to predict a number")
    if task.group and task.group in (*task.columns, task.target):
        raise ConfigError(
            f"task.group is {task.group}, which is also a feature or the target", hint="leave it out of task.columns"
        )
    if task.group in task._filter_columns():
        raise ConfigError(f"task.filter names {task.group}, which is task.group", hint="filter by another column")
    _check_kinds(task)
    if len(task.separator) != 1:
        raise ConfigError(f"task.separator is {task.separator!r}, must be one character")


def _check_kinds(task: TabularData) -> None:
    named = [*task.categories, *task.dates, *task.yes_no]
    for column in named:
        if column not in task.columns and column not in task._only_filtered():
            key = next(k for k in ("categories", "dates", "yes_no") if column in getattr(task, k))
            raise ConfigError(
                f"task.{key} names {column}, which is not in task.columns",
                hint=unknown("column", column, task.columns).hint,
            )
        if named.count(column) > 1:
            raise ConfigError(f"column {column} has two types", hint="list it in only one of categories, dates, yes_no")
    for column, values in task.categories.items():
        texts = [tables.as_text(value) for value in values] if isinstance(values, (list, tuple)) else []
        if not texts or len(set(texts)) < len(texts):
            raise ConfigError(f"task.categories.{column} is {values!r}, must be a list of different values")
    for column, both in task.scale.items():
        if column not in task.columns or column in task.categories or column in task.yes_no:
            raise ConfigError(f"task.scale names {column}, which is not a numeric or date column in task.columns")
        numbers = both if isinstance(both, (list, tuple)) and len(both) == 2 else [None]
        if not all(isinstance(number, (int, float)) and math.isfinite(number) for number in numbers) or both[1] <= 0:
            raise ConfigError(
                f"task.scale.{column} is {both!r}, must be a mean and a standard deviation above 0",
                hint=f"{column} = [54.2, 19.2]",
            )
    for column, shares in task.shares.items():
        if column not in (*task.categories, *task.yes_no):
            raise ConfigError(f"task.shares names {column}, which is not in task.categories or task.yes_no")
        wanted = len(task.categories.get(column, ())) + 1
        found = shares if isinstance(shares, (list, tuple)) and len(shares) == wanted else [None]
        if not all(isinstance(share, (int, float)) and 0 <= share <= 1 for share in found):
            raise ConfigError(f"task.shares.{column} is {shares!r}, must be a list of {wanted} numbers from 0 to 1")
    for column, day in task.dates.items():
        try:
            datetime.date.fromisoformat(str(day))
        except ValueError as err:
            raise ConfigError(
                f"task.dates.{column} is {day!r}, must be a date", hint=f'{column} = "2020-01-01"'
            ) from err
