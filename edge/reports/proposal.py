"""Finds the codes and categories that an owner can allow on a dataset. The findings never leave the site.

A selection is proposed only if every group that it forms has at least ``data.min_cell`` people. One rare level
withholds its whole column, because a list of the other levels would set that level apart too.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import numpy as np

from edge.owner.datasets import Dataset
from edge.reports import dataset_check
from fl.arrays import I64
from fl.config import to_dict
from fl.data import data_warnings, tables
from fl.data.images import folders, label_table
from fl.data.tables import sentinels, words
from fl.errors import FLError, TaskError
from fl.policy.loader import Policy

MAX_LEVELS, MAX_NUMERIC_LEVELS = 100, 10
"""A column with more distinct values is free text or a measurement."""


@dataclasses.dataclass(kw_only=True)
class Proposal:
    """A dataset's ``allow`` table with the proposed additions, and what was withheld. The owner's entries stay."""

    allow: dict[str, Any]
    min_cell: int
    unit: str = "rows"
    proposed: list[str] = dataclasses.field(default_factory=list)
    withheld: list[str] = dataclasses.field(default_factory=list)

    def offer(self, key: str, column: str | None, counts: dict[Any, int], *, others: int = 0) -> bool:
        """Propose values unless one of them, or the rest, has too few people; return whether they passed."""
        label = f"{key}.{column}" if column else key
        rare = {value: n for value, n in (counts | {"other values": others}).items() if 0 < n < self.min_cell}
        listed = ", ".join(f"{value} ({count:,})" for value, count in list(rare.items())[:5] or counts.items())
        table = self.allow[key] if column else self.allow
        is_declared = column in table if column else bool(table[key])
        if rare:
            more = ", ..." * (len(rare) > 5) + "; your own entry still applies" * is_declared
            self.withheld.append(f"{label}: fewer than {self.min_cell} {self.unit} have {listed}{more}")
        elif counts and not is_declared:
            table[column or key] = list(counts)
            self.proposed.append(f"{label}: {listed}")
        return not rare


def propose(dataset: Dataset, policy: Policy) -> Proposal:
    """Read a dataset through its column mapping, and return the proposal. Unreadable data is reported as withheld."""
    assert dataset.path is not None
    proposal = Proposal(allow=to_dict(dataset.allow), min_cell=policy.data.min_cell)
    try:
        with data_warnings.collect():  # fl site dataset check shows them
            _read(proposal, dataset, dataset.path, policy)
    except FLError as err:
        proposal.withheld.append(f"everything: {err.message_with_hint}")
    proposal.allow = {key: value for key, value in proposal.allow.items() if value}
    return proposal


def _read(proposal: Proposal, dataset: Dataset, path: Path, policy: Policy) -> None:
    access = dataset.access(policy)
    person = access.id_column or policy.privacy.group
    proposal.unit = "people" if person else "rows"
    has_images = path.is_dir() and dataset_check.count_images(path) > 0
    if has_images and not label_table.candidates(path):
        _read_folders(proposal, path, person)
        return
    parts = dataset_check.training_and_test(path, policy) if path.is_dir() else []
    files = [tables.find(part, "the dataset") for part in parts or [path]]
    names = access.columns
    if names is None:
        renamed = {dataset.task.of(name)[0]: name for name in dataset.task.rename}
        header = dataset.task.header or dataset_check.header(files[0], dataset.task.encoding)
        names = tuple(renamed.get(it, it) for it in header if it)
    if not names or (access.columns is None and any(words.number(name) is not None for name in names)):
        raise TaskError(
            f"the columns of {files[0].name} are unknown",
            hint="list its columns, and task.header if it has no header row, in datasets.toml",
        )
    columns = [name for name in names if name != person and not access.is_id(name, dataset.task)]
    keys = [person] if person else []
    opened = [tables.Reader(columns=[*columns, *keys], verbatim=keys).open(file, dataset.task) for file in files]
    people_N = _levels(opened, person)[1] if person else np.arange(sum(table.num_rows for table in opened))
    patterns_N, skipped, rare = np.zeros(len(people_N), np.int64), [], []
    for column in sorted(columns, key=lambda name: name not in dataset.allow.skip_missing):
        gaps_N = _read_column(proposal, column, *_levels(opened, column), people_N)
        # Two sets of columns must not differ by a few complete cases, so every combination of gaps is a group.
        refined_N = np.unique(gaps_N * len(people_N) + patterns_N, return_inverse=True)[1]
        if column in dataset.allow.skip_missing:
            patterns_N = refined_N
        elif not gaps_N.any() or min(_count(refined_N, people_N)) >= proposal.min_cell:
            patterns_N = refined_N
            skipped.append(column)
        else:
            rare.append(column)
    if rare:
        why = f"set apart fewer than {proposal.min_cell} {proposal.unit}"
        proposal.withheld.append(f"skip_missing of {', '.join(rare)}: missing values, alone or combined, {why}")
    if skipped:
        proposal.allow["skip_missing"] += skipped
        proposal.proposed.append(f"skip_missing: {', '.join(skipped)}")
    if has_images and len(labels := label_table.usual_columns(columns, label_table.LABEL_COLUMNS)) == 1:
        levels, index_N = _levels(opened, labels[0])
        proposal.offer("classes", None, dict(zip(levels[1:], _count(index_N, people_N)[1:], strict=True)))


def _read_column(proposal: Proposal, column: str, levels: list[str], index_N: I64, people_N: I64) -> I64:
    """Propose a column's codes and categories; return 0 for each row with a value, or else its kind of gap."""
    numbers = [words.number(text) for text in levels]
    values = [text if x is None else int(x) if x % 1 == 0 else x for text, x in zip(levels, numbers, strict=True)]
    counts, is_numeric = _count(index_N, people_N), sum(x is not None for x in numbers) > MAX_NUMERIC_LEVELS
    codes = [numbers.index(code) for code in sentinels.find_codes(np.array(numbers, np.float64)[index_N], 1.0)]
    others = len(np.unique(people_N[~np.isin(index_N, [0, *codes])]))
    if codes and not proposal.offer("missing_values", column, {values[i]: counts[i] for i in codes}, others=others):
        codes = []
    if not is_numeric and len(levels) <= MAX_LEVELS + 1:
        kept = sorted(set(range(1, len(levels))) - set(codes), key=lambda i: (numbers[i] or 0, levels[i]))
        proposal.offer("categories", column, {values[i]: counts[i] for i in kept})
    elif not is_numeric:
        proposal.withheld.append(f"categories.{column}: it has more than {MAX_LEVELS} values")
    gaps = [i for i, text in enumerate(levels) if words.is_missing(text)]  # "none" is missing unless a run lists it
    return np.where(np.isin(index_N, [*gaps, *codes]), index_N + 1, 0)


def _read_folders(proposal: Proposal, path: Path, person: str | None) -> None:
    inside = folders.folders(path)
    while len(inside) == 1 and (deeper := folders.folders(inside[0])):
        path, inside = inside[0], deeper
    if train := next((it for it in inside if it.name.lower() in ("train", "training") and folders.folders(it)), None):
        path, inside = train, folders.folders(train)
    names = [folders.normal(folder.name) for folder in inside]
    listing = folders.find(path, names)
    people_N = np.unique(listing.groups(person), return_inverse=True)[1] if person else np.arange(len(listing.files))
    proposal.offer("classes", None, dict(zip(names, _count(listing.labels, people_N, len(names)), strict=True)))


def _levels(opened: list[tables.Table], column: str) -> tuple[list[str], I64]:
    """Return a column's distinct values, of which the first is the missing one, and each row's index into them."""
    found: dict[object, tuple[int, str]] = {None: (0, "")}

    def place(text: str | None) -> int:
        if text is None or (words.is_missing(text) and words.normalise(text) not in words.NONE):
            return 0
        number = words.number(words.normalise(text))
        return found.setdefault(
            words.normalise(text) if number is None else number, (len(found), words.unquoted(text))
        )[0]

    parts = [np.array([place(it) for it in texts])[index] for texts, index in (it.distinct(column) for it in opened)]
    return [text for _, text in found.values()], np.concatenate(parts)


def _count(groups_N: I64, people_N: I64, length: int = 0) -> list[int]:
    """Return the number of distinct people in each group."""
    size = len(people_N) + 1
    return [int(n) for n in np.bincount(np.unique(groups_N * size + people_N) // size, minlength=length)]
