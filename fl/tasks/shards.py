"""Helpers with which tasks select a site's partition of a shared dataset, and split off its evaluation set."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fl import seeding
from fl.arrays import I64
from fl.data import identities
from fl.data.groups import Groups
from fl.data.identities import Identities
from fl.errors import TaskError
from fl.tasks import fingerprints
from fl.tasks.base import Site

Part = Literal["training", "evaluation"]

EVALUATION_SHARE = 0.2
"""The fraction of a site's examples that is held out for evaluation."""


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
    keys: npt.NDArray[Any] | Sequence[Any] | Callable[[], Identities] | None = None,
) -> I64:
    """Select a site's training or evaluation examples. About a fifth is held out, the same in every round and run.

    With ``keys`` or ``groups``, a hash of each example's identifier decides its set, which never changes when
    other examples are added, deleted or reordered. A very small site may then have no evaluation examples. Without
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

    Returns:
        Indices, sorted.

    Raises:
        TaskError: Naming the site, if it has no examples, or none for training.
    """
    if num_examples == 0:
        place = f" in {where}" if where else ""
        raise TaskError(
            f"site {site.id} has no examples{place}",
            hint="check its data directory, or leave the site out",
            public=f"site {site.id} has no examples",
        )
    found = None if site.split == "position" else _identities(groups, keys)
    if found is None:
        return _by_position(num_examples, site, part, groups)
    if found.hashes_N.shape != (num_examples,):
        raise TaskError("divide needs one key or group for each example", public=True)
    fingerprints.note(found)
    hashes_N = identities.keyed(found.hashes_N, site.secret) if site.secret else found.hashes_N
    is_held_out = hashes_N < np.uint64(EVALUATION_SHARE * 2**64)
    if part == "training" and is_held_out.all():
        problem = f"site {site.id} has no examples for training: all of its examples are in the evaluation set"
        raise TaskError(problem, hint="add examples, or leave the site out", public=problem)
    return np.flatnonzero(is_held_out if part == "evaluation" else ~is_held_out).astype(np.int64)


def _identities(groups: npt.NDArray[Any] | None, keys: Any) -> Identities | None:
    if callable(keys):
        found: Identities = keys()
        return found
    identifiers = keys if groups is None else groups
    if identifiers is None:
        return None
    # Numbers from 0 without gaps are usually row numbers or codes in order of appearance, which change with the data.
    values = np.asarray(identifiers)
    is_numbering = values.dtype.kind in "iu" and values.min() == 0 and len(np.unique(values)) == values.max() + 1
    return dataclasses.replace(identities.of_keys(values), kind="position" if is_numbering else "stable")


def _by_position(num_examples: int, site: Site, part: Part, groups: npt.NDArray[Any] | None) -> I64:
    """The split of earlier releases: exactly a fifth is held out, and at least one of two or more examples."""
    if groups is not None:
        group_index = Groups(groups)
        return group_index.examples(_by_position(len(group_index), site, part, None))
    order = seeding.generator(site.secret, "evaluation", site.id).permutation(num_examples)
    kept = max(1, round(EVALUATION_SHARE * num_examples)) if num_examples > 1 else 0
    return np.sort(order[:kept] if part == "evaluation" else order[kept:])
