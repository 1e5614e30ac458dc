"""The train/evaluation split of the tasks that read a table."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import I64
from fl.data import data_warnings, identities, tables
from fl.data.holdout import holdout_of
from fl.data.identities import COPIES, U64, Identities
from fl.data.tables import holdout_rows
from fl.data.tables.words import normalise
from fl.errors import ConfigError
from fl.tasks import shards
from fl.tasks.base import Site
from fl.tasks.builtin import row_filter
from fl.tasks.builtin.tabular_data import TabularData

_COPIES_HINT = "remove the copies (training.class_weights replaces oversampling), or set task.group"


def split_rows(task: TabularData, table: tables.Table, rows: I64, site: Site) -> dict[shards.Part, I64]:
    """Split a site's rows of a table into a training and an evaluation set.

    Raises:
        TaskError: If a column cannot be read, or there is no row to train on.
    """
    key = site.split_column(task.group)
    groups = table.keys(key)[rows] if key and site.split == "position" else None
    holdout = holdout_of(site.split)
    needed: shards.Part = "evaluation" if holdout.fraction == 1 else "training"
    is_test = holdout_rows.is_test(table, holdout, rows)

    def select(categories: Mapping[str, Any]) -> dict[shards.Part, I64]:
        def identify() -> Identities:
            found = of_group(table, key, rows) if key else _of_values(task, table, rows, site, categories)
            recognise = functools.partial(_contents, task, table, rows, site, None if key else categories)
            return dataclasses.replace(found, recognise=recognise)

        return shards.select(len(rows), site, needed, where=table.path, groups=groups, keys=identify, is_test=is_test)

    # A private run releases the size of each set, and that of an intersection would depend on the records.
    own, *others = (None if site.secret else getattr(task, "split_categories", None)) or [{}]
    held_out_by_others = [select(categories)["evaluation"] for categories in others]
    parts = select(own)  # last, because the last split determines the fingerprint
    for held_out in held_out_by_others:
        parts["evaluation"] = np.intersect1d(parts["evaluation"], held_out)
    parts = {part: rows[indices] for part, indices in parts.items()}
    if site.split != "position" and all(map(len, parts.values())) and (unnamed := task._unnamed_patients(table, site)):
        meets = task._meets(table)
        unnamed.check_disjoint(*(row_filter.narrow(parts[part], meets)[0] for part in ("training", "evaluation")))
    return parts


def check_split_categories(task: TabularData, entries: Sequence[Mapping[str, Any]]) -> None:
    """Allow at most two tables, because intersecting more would narrow the evaluation set down to single rows."""
    has_columns = all(entry.keys() == task.categories.keys() for entry in entries)
    has_lists = all(values and isinstance(values, list | tuple) for entry in entries for values in entry.values())
    if not (1 <= len(entries) <= 2 and has_columns and has_lists):
        raise ConfigError(
            "task.split_categories must have one or two tables that list values for each column of task.categories",
            hint='leave it out: data.categories = "found" sets it',
        )


def of_group(table: tables.Table, column: str, rows: I64) -> Identities:
    """Return the identities of rows by their value in a column of identifiers."""
    _, first, places = np.unique(table.keys(column)[rows], return_index=True, return_inverse=True)
    names = [normalise(str(tables.as_text(value))) for value in table.texts(column).take(rows[first]).to_pylist()]
    return Identities(identities.of_keys(names).hashes_N[places], "stable")


def _contents(
    task: TabularData, table: tables.Table, rows: I64, site: Site, categories: Mapping[str, Any] | None
) -> tuple[list[U64], str]:
    """See ``Identities.recognise``. ``categories`` are those of ``_of_values``, or ``None`` for a group."""
    names = sorted(task.columns)
    chosen = slice(None) if len(rows) == table.num_rows else rows

    def hashes(columns: Sequence[str]) -> U64:
        numbers = (task.read_column(table, name)[chosen] for name in columns if name not in task.categories)
        hashes_N = identities.hash_columns(numbers, len(rows))
        for name in filter(task.categories.__contains__, columns):  # by their texts, because an index may change
            texts, index_N = table.distinct(name)
            of_texts = identities.hash_texts(normalise(text or "") for text in texts)
            hashes_N = identities.combine(hashes_N, of_texts[index_N[chosen]])
        return hashes_N

    reading = f"{task._reader(site).settings(names)} {[task.feature(name) for name in sorted(task.dates)]}"
    if categories is None:
        return [hashes(names)], reading
    listed = [(name, list(values)) for name, values in sorted({**task.categories, **categories}.items())]
    return [hashes(names[0::2]), hashes(names[1::2])], f"{reading} {listed} {task._has_target}"


def _of_values(
    task: TabularData, table: tables.Table, rows: I64, site: Site, categories: Mapping[str, Any]
) -> Identities:
    """Identify rows by their features; a numeric target is included, because it distinguishes equal features."""
    is_whole = len(rows) == table.num_rows
    names = sorted(task.columns)
    read = (
        table.choices(name, categories[name], warns=False) if name in categories else task.read_column(table, name)
        for name in names
    )
    hashes_N = identities.hash_columns(
        (column_values if is_whole else column_values[rows] for column_values in read), len(rows)
    )
    if task.classes:
        labels_N = task.read_targets(table)[rows]
    elif not task._has_target:
        labels_N = np.zeros(len(rows), np.int64)
    else:
        task.read_targets(table)  # refuses an empty target
        hashes_N = identities.combine(hashes_N, identities.hash_columns([table.numbers(task.target)[rows]], len(rows)))
        labels_N = np.zeros(len(rows), np.int64)
    if task._has_target and holdout_of(site.split).splits_by_hash:
        _check_copies(task, table, rows, hashes_N, labels_N, is_hidden=bool(site.secret))
    return identities.of_content(hashes_N, labels_N, private=task if site.secret else None)


def _check_copies(
    task: TabularData, table: tables.Table, rows: I64, hashes_N: U64, labels_N: I64, *, is_hidden: bool
) -> None:
    """Refuse or report rows that repeat although the columns have too many different values for that to be chance."""
    if not identities.is_repeated(hashes_N, COPIES):
        return
    _, first, places_N, counts = np.unique(hashes_N, return_index=True, return_inverse=True, return_counts=True)
    repeated = rows[first[counts > COPIES]]
    if len(repeated) < 10:
        return
    num_values = [len(np.unique(task.read_column(table, name)[repeated])) for name in task.columns]
    if np.log(num_values).sum() <= np.log(1000 * len(rows)):
        return
    finding = f"many rows have more than {COPIES} identical copies, which are split between training and evaluation"
    # Coded columns that depend on each other repeat by chance, and replicates of an experiment differ in their labels.
    has_measurement = 2 * max(num_values) > len(repeated)
    has_same_labels = (labels_N == labels_N[first][places_N])[counts[places_N] > COPIES].all()
    if has_measurement and has_same_labels and not (is_hidden or table.is_lenient):
        data_warnings.refuse(f"{table.path}: {finding}", public=finding, hint=_COPIES_HINT, key="task.group")
    else:
        data_warnings.warn(f"{table.path}: {finding}; {_COPIES_HINT}", public=f"{finding}; {_COPIES_HINT}")
