"""Reads which rows a built-in task would use, with the task's own reader, and compares two such readings.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from edge.owner.approvals import term_rows
from fl.analyses import Analysis
from fl.analyses.cox import Cox
from fl.analyses.kaplan_meier import KaplanMeier
from fl.analyses.table_one import TableOne
from fl.arrays import F64, I64
from fl.data import identities, people_counts, tables
from fl.data.expressions import Compiler
from fl.data.grammar import parse
from fl.data.holdout import holdout_of
from fl.data.tables import words
from fl.data.tables.concatenated import ConcatenatedTable
from fl.errors import TaskError
from fl.policy.row_selections import expressions
from fl.tasks import registry
from fl.tasks.builtin.images import Images
from fl.tasks.builtin.tabular_data import TabularData
from fl.tasks.builtin.tabular_split import of_group, split_rows
from fl.tasks.builtin.text import Text
from fl.tasks.interface.site import Site

Mask = npt.NDArray[np.bool_]
USED = "rows used"
_TRAINING = "training set"


@dataclasses.dataclass
class Reading:
    """A task's view of a dataset. ``rows_N`` identifies rows within ``source``, and ``people_N`` across sources."""

    source: object
    rows_N: npt.NDArray[Any]
    people_N: npt.NDArray[Any] | None
    sets: dict[str, Mask] = dataclasses.field(default_factory=dict)
    values: dict[str, F64] = dataclasses.field(default_factory=dict)
    levels: dict[str, dict[str, Mask]] = dataclasses.field(default_factory=dict)
    gaps: dict[str, Mask] = dataclasses.field(default_factory=dict)
    """By column, the rows that are dropped for lack of a value."""
    apart: dict[str, dict[str, Mask]] = dataclasses.field(default_factory=dict)
    """The groups that each criterion and derived term forms, by its text."""
    intervals: tuple[str, ...] = ()
    """The keys of ``levels`` that only divide a curve's time axis."""
    columns: Sequence[str] = ()
    """The columns whose values enter the result, unlike those that only a filter reads."""
    categorical: Collection[str] = ()
    """The columns whose levels the task lists, so that a selection counts them."""
    table_one: TableOne | None = None

    def num_training_rows(self) -> int:
        """Return the size of the smallest training set of any fold."""
        return min(int(rows_N.sum()) for name, rows_N in self.sets.items() if name.startswith(_TRAINING))

    def who(self, chosen: Mask | I64) -> npt.NDArray[Any]:
        return np.unique((self.rows_N if self.people_N is None else self.people_N)[chosen])

    def add_levels(self, column: str, names: Sequence[object], index_N: npt.NDArray[Any]) -> None:
        self.levels[column] = {f"level {name}": index_N == i for i, name in enumerate(names)}
        self.levels[column]["unlisted"] = index_N == len(names)


def read(settings: Mapping[str, Any], site: Site, *, may_skip: Collection[str] | None = None) -> Reading:
    """Read a dataset as a ``[task]`` table would. With ``may_skip``, only gaps in those columns drop rows.

    Raises:
        FLError: If the task is custom or invalid, or the data is unreadable.
    """
    options = dict(settings)
    if (name := options.pop("name", "")) not in registry.BUILT_IN:
        raise TaskError("custom code chooses its own rows")
    task = registry.create(name, options)
    source = task.source() if isinstance(task, Analysis) else task
    if site.data_dir is None or not isinstance(source, TabularData | Images | Text):
        raise TaskError("the task reads no table or images of this site")
    if isinstance(source, Images):
        listing = source._listing(site.data_dir, site)
        names = source._patients(listing, site)
        people_N = None if names is None else identities.of_keys([words.normalise(it) for it in names]).hashes_N
        found = Reading(site.data_dir, np.array([str(it) for it in listing.files]), people_N)
        found.add_levels("", source.classes, np.asarray(listing.labels))
    elif isinstance(source, Text):
        table = source._rows(site, "training")[0]
        found = _of_table(table, site)
        if source.classes and source.target:
            found.add_levels(source.target, source.classes, table.choices(source.target, source.classes))
    else:
        table = dataclasses.replace(source, missing_target=None).read_table(site)[0]
        vars(table)["reject"] = lambda _error: None  # the rows that would fail the request are counted as missing
        found = _of_table(table, site)
        _read_columns(found, source, table)
        if isinstance(task, Analysis):
            screening = task.source().screen(table, task.optional_columns(), task._nullable_at(site))
            found.gaps = screening.gaps
            criteria = screening.criteria
        else:
            found.gaps = {source.target: np.isnan(source._read_operand(table, source.target))}
            criteria = source._evaluate_criteria(table)
    used_N = found.sets[USED] = np.ones(len(found.rows_N), np.bool_)
    for column in found.gaps.keys() & set(found.gaps if may_skip is None else may_skip):
        used_N &= ~found.gaps[column]
    if isinstance(source, TabularData):
        _read_expressions(found, source, table, criteria, expressions("task.formula", options.get("formula") or ()))
    if isinstance(task, TableOne):
        found.table_one = task
    if isinstance(task, KaplanMeier):
        _read_curve(found, task, screening.values)
    if isinstance(task, Cox) and task.strata and used_N.any():
        parts_N = [found.values[name] for name in task.strata if name in found.values]
        parts_N += [it.astype(np.float64) for name in task.strata for it in found.levels.get(name, {}).values()]
        if parts_N:  # the strata that a formula derives are reviewed with the formula
            strata_N = np.unique(identities.hash_columns(parts_N, len(used_N)), return_inverse=True)[1]
            people_N = found.rows_N if found.people_N is None else found.people_N
            sizes = people_counts.count(strata_N[used_N], np.unique(people_N[used_N], return_inverse=True)[1])
            smallest = np.where(sizes > 0, sizes, np.inf).argmin()
            found.levels["task.strata"] = {"smallest stratum": strata_N == smallest}
    holdout = holdout_of(site.split)
    splits = {"test set": holdout}
    if holdout.folds:
        splits = {f"test set {fold}": dataclasses.replace(holdout, fold=fold) for fold in range(holdout.folds)}
    elif holdout.validation:
        splits = {"test set": holdout.final_test(), "validation set": holdout}
    for name, split in splits.items():
        at = dataclasses.replace(site, split=split.as_split())
        if isinstance(source, TabularData):
            parts = split_rows(source, table, np.arange(table.num_rows), at)
        else:
            choose = source._chosen if isinstance(source, Images) else source._rows
            parts = {"training": choose(at, "training")[1], "evaluation": choose(at, "evaluation")[1]}
        for part, rows in parts.items():
            label = name if part == "evaluation" else f"{_TRAINING} {split.fold}" if split.folds else _TRAINING
            found.sets[label] = used_N & np.isin(np.arange(len(used_N)), rows)
    return found


def _read_curve(found: Reading, task: KaplanMeier, columns: Mapping[str, F64]) -> None:
    for name, expression in task.expansion.roles.items():
        values_N = np.full(len(found.rows_N), expression.evaluate(columns))
        if name in (task.by, task.event):
            found.add_levels(name, expression.levels or ("no", "yes"), values_N)
            found.columns = (*found.columns, name)
        else:
            found.values[name] = values_N
    grid = task.grid()
    used_N = found.sets[USED]
    time_N = found.values[task.time]
    index_N = np.minimum(grid.indices(np.nan_to_num(time_N)), grid.shape[2])
    is_on_grid_N = index_N < grid.shape[2]
    found.values[f"{task.time} on the grid"] = index_N.astype(np.float64)
    found.levels["task.until"] = {"followed longer": ~is_on_grid_N, "others": is_on_grid_N}
    found.levels["task.step"] = {f"interval {i}": index_N == i for i in np.unique(index_N)}
    if task.times:
        period_N = np.searchsorted(task.named(), index_N)
        found.levels["task.times"] = {f"period {i}": period_N == i for i in np.unique(period_N)}
    # The intervals of a binary column are its two groups, and a time such as 100 * age + stage is a cross table.
    is_binary = len(np.unique(time_N[used_N])) <= 2
    is_combined = task.time in task.expansion.roles and len(parse(task.time, "task.formula").columns) > 1
    if not (is_binary or is_combined):
        found.intervals = ("task.step", "task.times")


def _of_table(table: tables.Table, site: Site) -> Reading:
    parts = [table.first, table.second] if isinstance(table, ConcatenatedTable) else [table]
    rows_N = np.array([part.row(i) * 2 + k for k, part in enumerate(parts) for i in range(part.num_rows)], np.int64)
    person = next((name for name in parts[0].columns if site.access.is_id(name, site.task)), None)
    return Reading(parts[0].path, rows_N, of_group(table, person, np.arange(len(rows_N))).hashes_N if person else None)


def _read_columns(found: Reading, task: TabularData, table: tables.Table) -> None:
    found.columns = tuple(dict.fromkeys((*task.columns, task.target)))
    found.categorical = task.categories.keys()
    for column in (*task.columns, task.target, *task._only_filtered()):
        listed = task._listed(column)
        values_N = task._read_operand(table, column)
        is_missing_N = np.isnan(values_N)
        if listed or column in task.yes_no:
            found.add_levels(column, listed or ("no", "yes"), values_N)
        else:
            found.values[column] = values_N
            recoded = {f"value {it}": values_N == words.number(it) for it in (task.value_map or {}).get(column, ())}
            found.levels[column] = recoded | {"other values": ~np.any([is_missing_N, *recoded.values()], axis=0)}


def _read_expressions(
    found: Reading, task: TabularData, table: tables.Table, criteria: Sequence[F64], terms: Sequence[str]
) -> None:
    """Apply the filter to the rows used, and find the groups that its criteria and the derived terms form."""
    meets = [truths_N == 1 for truths_N in criteria]
    used_N = found.sets[USED]
    complete_N, failures_N = used_N.copy(), np.sum(np.logical_not(meets), axis=0)
    for index, (criterion, meets_N) in enumerate(zip(task._criteria(), meets, strict=True)):
        used_N &= meets_N
        groups = {"excluded": ~meets_N & np.all(meets[:index], axis=0), "remaining": used_N.copy()}
        groups["excluded only for this"] = ~meets_N & complete_N & (failures_N == 1)
        # The rows that meet neither a criterion nor its negation are the difference between a fit and its subgroups.
        is_undecided_N = np.isnan(criteria[index])
        groups["excluded for a missing value"] = groups["excluded only for this"] & is_undecided_N
        found.apart.setdefault(str(criterion), groups)
    found.gaps = {column: gaps_N & (failures_N == 0) for column, gaps_N in found.gaps.items()}
    columns = {name: task._read_operand(table, name) for name in (*task.columns, task.target) if terms}
    for term in terms:
        kinds = term_rows.groups(parse(term, "task.formula"), Compiler(task._types()), columns, used_N)
        found.apart[term] = found.apart.get(term, {}) | kinds["levels"] | kinds["extremes"]
        if levels := {f"{term} {name}": rows_N for name, rows_N in kinds["levels"].items()}:
            found.levels.setdefault("task.formula", {}).update(levels)


def cells(reading: Reading) -> Iterator[tuple[str, int]]:
    """Yield the sizes of the groups that columns form without a selection: binary values, and Table 1's cells."""
    used_N = reading.sets[USED]
    by = reading.table_one.by if reading.table_one else None
    groups = _levels(reading, by) if by else {}
    for column in reading.columns:
        levels = _levels(reading, column)
        overall = {}
        if column not in reading.categorical:
            overall = {f"column {name}": rows_N for name, rows_N in levels.items()}
        if reading.table_one and column != by:
            is_known_N = np.any([*reading.levels[column].values()], axis=0)
            known = {} if levels else {f"known {column}": is_known_N}
            overall |= known | {f"missing {column}": ~is_known_N}
            for (group, group_N), (name, rows_N) in itertools.product(groups.items(), (levels | known).items()):
                yield f"in group {group}, {name}", len(reading.who(used_N & group_N & rows_N))
        yield from ((name, len(reading.who(used_N & rows_N))) for name, rows_N in overall.items())


def _levels(reading: Reading, column: str) -> dict[str, Mask]:
    """Return the rows at each level of a column; none for a number with more than two values."""
    if column not in reading.values:
        levels = reading.levels[column]
        return {f"{column} = {name.removeprefix('level ')}": rows_N for name, rows_N in levels.items()}
    values_N = reading.values[column]
    values = np.unique(values_N[reading.sets[USED] & ~np.isnan(values_N)])
    if len(values) != 2:
        return {}
    return {f"{column} = {term_rows.name_of(value, values)}": values_N == value for value in values}


def differences(one: Reading, other: Reading, *, with_split: bool) -> Iterator[tuple[str, int]]:
    """Yield the number of people by which each set, column and level differs from each of its counterparts."""
    has_ids = one.people_N is not None and other.people_N is not None
    if one.source == other.source:
        keys_N, other_keys_N = one.rows_N, other.rows_N
    elif has_ids:
        keys_N, other_keys_N = _visits(one), _visits(other)
    else:
        yield "number of rows (no common id_column)", abs(int(one.sets[USED].sum()) - int(other.sets[USED].sum()))
        return
    for name in one.sets if with_split else [USED]:
        for theirs_N in other.sets.values() if with_split else [other.sets[USED]]:
            added = one.who(one.sets[name] & ~np.isin(keys_N, other_keys_N[theirs_N]))
            removed = other.who(theirs_N & ~np.isin(other_keys_N, keys_N[one.sets[name]]))
            yield name, len({*added.tolist(), *removed.tolist()})
    _, own, theirs = np.intersect1d(keys_N, other_keys_N, return_indices=True)
    is_used = one.sets[USED][own] & other.sets[USED][theirs]
    own, theirs = own[is_used], theirs[is_used]
    for column in sorted(one.values.keys() & other.values.keys()):
        is_same = np.isclose(one.values[column][own], other.values[column][theirs], 0, 0, equal_nan=True)
        yield f"values of {column}", len(one.who(own[~is_same]))
    for column in sorted(one.levels.keys() & other.levels.keys() - {"task.step"}):
        # If only one reading has the column as numbers, the other's levels are compared with those numbers.
        sides = sorted([(one, own), (other, theirs)], key=lambda side: column in side[0].values)
        (first, first_rows), (second, second_rows) = sides
        for level_N in first.levels[column].values():
            is_member = level_N[first_rows]
            if not is_member.any():
                continue
            counterparts = [other_N[second_rows] for other_N in second.levels[column].values()]
            if column in second.values and column not in first.values:
                numbers = second.values[column][second_rows]
                distinct, counts = np.unique(numbers[is_member], return_counts=True)
                counterparts.append(numbers == distinct[counts.argmax()])
            yield f"values of {column or 'the class'}", min(len(one.who(own[is_member != it])) for it in counterparts)


def _visits(reading: Reading) -> npt.NDArray[Any]:
    """Identify each row by its person and its position among that person's rows."""
    assert reading.people_N is not None
    order_N = np.argsort(reading.people_N, kind="stable")
    position_N = np.argsort(order_N) - np.searchsorted(reading.people_N[order_N], reading.people_N)
    return np.asarray(reading.people_N + position_N.astype(np.uint64))
