"""Compares datasets by their indices, and by digests of their examples' inputs."""

from __future__ import annotations

import collections
import contextlib
import hashlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from fl.tasks.data import fingerprints
from fl.tasks.data.loading import loaders, structure
from fl.tasks.data.reporting import unreported
from fl.tasks.user_code import seeds

MAX_HELD_EXAMPLES = 50_000
MAX_LOADED_EXAMPLES = 64
MAX_BYTES = 64 << 20
"""The comparison uses so many of a set's first examples: of a list or ``TensorDataset``, of others, and bytes."""

MAX_SMALL_EXAMPLES = 4096
MAX_SMALL_BYTES = 2 << 20
"""``overlaps`` loads more than ``MAX_LOADED_EXAMPLES`` within these limits, because two small samples rarely meet."""

MIN_REPEATED_EXAMPLES = 30
"""Two sets that list so many equal examples in the same order are one set, however few their values."""

MIN_AGREEMENT = 0.9
"""The share of equal inputs that must have one target to count as copies."""

Digest = tuple[int, bytes]
"""The size of an example's inputs in bytes, and their hash."""


def selection(data: Any) -> tuple[Any, Sequence[int]]:
    """Return the dataset below samplers and subsets, and the indices that they select."""
    from torch.utils.data import Subset

    rows: Sequence[int] = range(len(data))
    while type(data) in (Subset, loaders.Batched):
        rows = np.asarray(data.indices if type(data) is Subset else data.rows, np.int64)[rows].tolist()
        data = data.dataset
    return data, rows


def is_held(dataset: Any) -> bool:
    """Whether a dataset has its examples in memory, and returns them unchanged."""
    from torch.utils.data import TensorDataset

    return type(dataset) in (list, loaders.Streamed, TensorDataset)


def inputs(
    data: Any, *, seed: int = 0, leading: int | None = None, scale: int = 1, is_thorough: bool = False
) -> list[Digest]:
    """Digest the inputs of the ``leading`` examples, or else of those that come first in the underlying dataset.

    ``scale`` multiplies the limits, and ``is_thorough`` raises them for small examples.
    """
    digests: list[Digest] = []
    with unreported(), seeds.seeded(seed), contextlib.suppress(Exception):  # training reports an invalid example
        dataset, rows = selection(data)
        has_iterator = any(isinstance(value, Iterator) for value in getattr(dataset, "__dict__", {}).values())
        if isinstance(dataset, loaders.Stream) or has_iterator:  # it may be readable only once
            return []
        limit = MAX_HELD_EXAMPLES if is_held(dataset) else MAX_LOADED_EXAMPLES
        limit *= scale
        most = max(limit, MAX_SMALL_EXAMPLES) if is_thorough else limit
        size_bytes = 0
        with seeds.own_generators([dataset], seed):
            chosen = rows[:leading] if leading else sorted(rows)[:most]
            for content in _contents(dataset, chosen):
                digests.append((len(content), hashlib.sha256(content).digest()))
                size_bytes += len(content)
                is_enough = not leading and len(digests) >= limit and size_bytes > MAX_SMALL_BYTES
                if is_enough or size_bytes > MAX_BYTES * scale:
                    break
    return digests


def set_digest(data: Any, scale: int) -> str:
    """Digest a set regardless of its order; empty if it is beyond the limits, or is augmented at random."""
    digests = inputs(data, scale=scale)
    if not digests or len(digests) < len(data) or inputs(data, leading=32) != inputs(data, leading=32, seed=1):
        return ""
    return hashlib.sha256(b"".join(sorted(digest for _, digest in digests))).hexdigest()


def _contents(dataset: Any, rows: Sequence[int]) -> Iterator[bytes]:
    from torch.utils.data import TensorDataset

    if type(dataset) is TensorDataset and len(dataset.tensors) == 2:  # NumPy indexes many times faster
        with contextlib.suppress(TypeError, RuntimeError):  # it lacks the tensor's type or layout
            array = np.asarray(dataset.tensors[0])
            return (array[row].tobytes() for row in rows)
    return (b"".join(fingerprints.contents(structure.split(dataset[row])[0])) for row in rows)


def overlaps(training: Any, evaluation: Any, *, scale: int = 1) -> bool:
    """Whether evaluation examples are provably training examples, and not only equal to them by chance."""
    evaluated = inputs(evaluation, seed=1, scale=scale, is_thorough=True)
    if len(evaluated) < 3:  # one graph can hold both sets
        return False
    trained = inputs(training, scale=scale, is_thorough=True)
    if not trained:
        return False
    dataset, training_rows = selection(training)
    other_dataset, evaluation_rows = selection(evaluation)
    if dataset is other_dataset and not set(training_rows).isdisjoint(evaluation_rows):
        return True
    counts = collections.Counter(trained)
    distinct = set(evaluated)
    matches = distinct & counts.keys()
    # Distinct records can be equal. The share of repeated training examples estimates how often (Good and Turing).
    chance = sum(count for count in counts.values() if count > 1) / counts.total()
    if (
        chance > 0.01 and matches and _is_continuous(dataset, training_rows, len(trained))
    ):  # copies, as after oversampling
        chance = 0.01
    expected = chance * len(distinct)
    variance = expected * (1 - chance) * (1 + 2 * len(distinct) / counts.total())
    max_by_chance = expected + 4 * math.sqrt(variance) + 2
    is_repetition = trained == evaluated and len(distinct) > 2 and len(evaluated) >= MIN_REPEATED_EXAMPLES
    if not is_repetition and len(matches) <= max_by_chance:
        return False
    trained_targets = _target_list(training, len(trained))
    evaluated_targets = _target_list(evaluation, len(evaluated))
    if is_repetition and trained_targets == evaluated_targets:
        return True
    # Records that only share their inputs, such as a district's indicators or a design's levels, differ in the target.
    pairs = {*zip(trained, trained_targets, strict=True), *zip(evaluated, evaluated_targets, strict=True)}
    num_targets = collections.Counter(digest for digest, _ in pairs)
    num_copies = sum(num_targets[digest] == 1 for digest in matches)
    return num_copies > max(max_by_chance, MIN_AGREEMENT * len(matches))


def _target_list(data: Any, count: int) -> list[bytes]:
    """Digest the targets of the examples that ``inputs`` has digested."""
    dataset, rows = selection(data)
    with unreported(), seeds.seeded(0), seeds.own_generators([dataset], 0):
        targets = (structure.split(dataset[row])[1] for row in sorted(rows)[:count])
        return [hashlib.sha256(b"".join(fingerprints.contents(target))).digest() for target in targets]


def _is_continuous(dataset: Any, rows: Sequence[int], num_compared: int) -> bool:
    """Whether the inputs have so many distinct values that no two are equal by chance."""
    import torch

    limit = min(1000, num_compared)
    with unreported(), seeds.seeded(0), seeds.own_generators([dataset], 0), contextlib.suppress(Exception):
        examples = (torch.as_tensor(structure.split(dataset[row])[0]) for row in rows[:limit])
        values = torch.stack([example.flatten()[:: max(1, example.numel() // 100)][:100] for example in examples])
        distinct = torch.unique(values.nan_to_num(), dim=0)
        return values.is_floating_point() and len(distinct) >= 30 and len(distinct.unique()) > 2 * len(distinct)
    return False  # an input is not one array
