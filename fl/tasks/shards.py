"""Helpers with which tasks select a site's partition of a shared dataset, and split off its evaluation set."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fl import seeding
from fl.arrays import I64
from fl.data import identities
from fl.data.groups import Groups
from fl.data.holdout import DEFAULT_FRACTION, holdout_of
from fl.data.identities import U64, Identities
from fl.errors import TaskError
from fl.tasks.data import fingerprints, holdout_marks
from fl.tasks.interface.site import Site

Part = Literal["training", "evaluation"]
Keys = npt.NDArray[Any] | Sequence[Any] | Callable[[], Identities] | None
Mask = npt.NDArray[np.bool_]

EVALUATION_SHARE = DEFAULT_FRACTION
"""The fraction of a site's examples that is held out for evaluation, unless the run file has ``[holdout]``."""


def partition(num_examples: int, site: Site, *, groups: npt.NDArray[Any] | None = None) -> I64:
    """Return a site's partition of a shared dataset: ``site.examples`` if set, otherwise an equal random share.

    Args:
        num_examples: The size of the dataset.
        site: The site.
        groups: The group key of each example, shape ``(num_examples,)``. Equal shares never split a group.

    Returns:
        Sorted indices. The equal shares of all sites are disjoint and cover the dataset.

    Raises:
        TaskError: If the partition id or one of ``site.examples`` is out of range.

    Guarantees:
        With ``site.examples``, the site gets the same examples, in the same order, as ``Task.write_shard`` would write.
    """
    if site.examples is not None:
        return _given(site.examples, num_examples, site.id)
    if not 0 <= site.partition_id < site.num_partitions:
        raise TaskError(
            f"site {site.id} asks for part {site.partition_id} of {site.num_partitions}",
            hint=f"parts are counted from 0 to {site.num_partitions - 1}",
            public=True,
        )
    if groups is not None:
        group_index = Groups(groups)
        return group_index.examples(partition(len(group_index), site))
    order = seeding.generator(0, "partition").permutation(num_examples)
    return np.sort(np.array_split(order, site.num_partitions)[site.partition_id])


def _given(examples: I64, num_examples: int, name: str) -> I64:
    """Validate ``site.examples``. They must be sorted, because a task that lists files reads them in sorted order."""
    if len(examples) and not 0 <= examples[0] <= examples[-1] < num_examples:
        raise TaskError(
            f"site {name} is given the examples {examples[0]} to {examples[-1]}, but there are only {num_examples}",
            public=True,
        )
    if (np.diff(examples) < 0).any():
        raise ValueError(f"the examples of site {name} are not ascending")
    return examples


def divide(
    num_examples: int,
    site: Site,
    part: Part,
    *,
    where: object = None,
    groups: npt.NDArray[Any] | None = None,
    keys: Keys = None,
    columns: Mapping[str, Any] | None = None,
    paths: Sequence[Path | str] | None = None,
) -> I64:
    """Select a site's training or evaluation examples as ``[holdout]`` asks; by default about a fifth is held out.

    With ``keys`` or ``groups``, a hash of each example's identifier decides its set and its fold, which never change
    when other examples are added, deleted or reordered. A very small site may then have no evaluation examples. Without
    either, and for models with the split method ``position``, a fixed permutation of the positions decides, which is
    stable only while the data stays the same.

    Args:
        num_examples: The number of examples at the site.
        site: The site.
        part: Which of the two sets to return.
        where: Where the examples are stored, for the error when there are none.
        groups: An identifier that the examples of one group share, such as a patient number, shape ``(num_examples,)``.
            A group is never divided.
        keys: A permanent identifier of each example, such as a sample number, shape ``(num_examples,)``; ``groups``
            takes precedence. The built-in tasks pass a function that computes the identities, which is used as it is.
        columns: The columns that ``holdout.column`` may name, each with one value per example. A pandas DataFrame
            works too.
        paths: The file of each example, below ``site.data_dir``, for ``holdout.file`` and ``holdout.folder``.

    Returns:
        Indices, sorted. Some examples may be in neither set, such as the test set during cross-validation.

    Raises:
        TaskError: Naming the site, if it has no examples, or none for training; or if the holdout needs ``columns`` or
            ``paths``, or puts a group in both sets.
    """
    files = None if paths is None else list(map(Path, paths))
    is_test = holdout_marks.of_custom_task(site, columns, files) if num_examples else None
    return select(num_examples, site, part, where=where, groups=groups, keys=keys, is_test=is_test)[part]


def select(
    num_examples: int,
    site: Site,
    needed: Part,
    *,
    where: object = None,
    groups: npt.NDArray[Any] | None = None,
    keys: Keys = None,
    is_test: Mask | None = None,
) -> dict[Part, I64]:
    """As ``divide``, but return both sets. ``is_test`` marks the examples that a column, file or folder holds out."""
    if num_examples == 0:
        place = f" in {where}" if where else ""
        raise TaskError(
            f"site {site.id} has no examples{place}",
            hint="check its data directory, or leave the site out",
            public=f"site {site.id} has no examples",
        )
    holdout = holdout_of(site.split)
    holdout_marks.note_applied()
    if site.secret or site.access.is_lenient:
        holdout.check_private()
    found = None if site.split == "position" else _identities(groups, keys, is_private=bool(site.secret))
    if found is not None and found.hashes_N.shape != (num_examples,):
        raise TaskError("divide needs one key or group for each example", public=True)
    fraction, is_unused = holdout.hashed_fraction, np.zeros(num_examples, np.bool_)
    if found is None:
        is_held_out, fold_N = _by_position(num_examples, site, fraction or 0.0, groups)
    else:
        hashes_N = identities.keyed(found.hashes_N, site.secret) if site.secret else found.hashes_N
        is_held_out = hashes_N < np.uint64((fraction or 0) * 2**64) if fraction != 1 else ~is_unused
        # The fold is independent of the test set, so that an example keeps its fold whatever the test set is.
        fold_N = (
            identities.combine(hashes_N, np.ones(1, np.uint64)) if holdout.folds or holdout.validation else hashes_N
        )
    if fraction is None:
        if is_test is None or is_test.shape != (num_examples,):
            raise TaskError("[holdout] needs one column value or path for each example", public=True)
        groups_N = found.hashes_N if found is not None and found.kind != "content" else groups
        is_held_out, is_unused = holdout_marks.keep_groups_whole(is_test, groups_N, holdout, site)
        fingerprints.note_marked(found, is_held_out)
    elif found is not None:
        fingerprints.note(found, is_sampled=not (site.secret or site.access.is_lenient or holdout.is_empty))
    if holdout.folds:
        is_unused |= is_held_out
        is_held_out = (fold_N % np.uint64(holdout.folds) == holdout.fold) & ~is_unused
    elif holdout.validation:
        is_unused |= is_held_out
        is_held_out = _validation_rows(fold_N, is_unused, holdout.validation, are_ranks=found is None)
    training = np.flatnonzero(~(is_held_out | is_unused)).astype(np.int64)
    if needed == "training" and not len(training):
        problem = f"site {site.id} has no examples for training: all of its examples are in the evaluation set"
        raise TaskError(problem, hint="add examples, or leave the site out", public=problem)
    return {"training": training, "evaluation": np.flatnonzero(is_held_out).astype(np.int64)}


def _validation_rows(fold_N: U64, is_unused: Mask, fraction: float, *, are_ranks: bool) -> Mask:
    """Choose a fraction of the examples that are in use, by their hashes or by their ranks in a permutation."""
    if not are_ranks:
        return (fold_N < np.uint64(fraction * 2**64)) & ~is_unused
    ranks = np.unique(fold_N[~is_unused])
    return np.isin(fold_N, ranks[: min(max(1, round(fraction * len(ranks))), len(ranks) - 1)]) & ~is_unused


def _identities(groups: npt.NDArray[Any] | None, keys: Any, *, is_private: bool) -> Identities | None:
    if callable(keys):
        found: Identities = keys()
        return found
    identifiers = keys if groups is None else groups
    if identifiers is None:
        return None
    # Numbers without gaps are usually row numbers or codes in order of appearance, which change with the data, and
    # which a sample of identifiers cannot tell apart. A private run takes no sample.
    values = np.asarray(identifiers)
    starts = (0,) if is_private else (0, 1)
    is_numbering = values.dtype.kind in "iu" and values.min() in starts and len(np.unique(values)) - 1 == np.ptp(values)
    return dataclasses.replace(identities.of_keys(values), kind="position" if is_numbering else "stable")


def _by_position(num_examples: int, site: Site, fraction: float, groups: npt.NDArray[Any] | None) -> tuple[Mask, U64]:
    """Split by position: the exact fraction is held out, and each set gets one of two or more examples.

    Returns:
        Whether each example is held out, and its rank in the permutation.
    """
    if groups is not None:
        group_index = Groups(groups)
        is_held_out, ranks = _by_position(len(group_index), site, fraction, None)
        return is_held_out[group_index.of_example], ranks[group_index.of_example]
    ranks = np.empty(num_examples, np.uint64)
    ranks[seeding.generator(site.secret, "evaluation", site.id).permutation(num_examples)] = np.arange(num_examples)
    count = round(fraction * num_examples)
    return ranks < (min(max(1, count), num_examples - 1) if 0 < fraction < 1 else count), ranks
