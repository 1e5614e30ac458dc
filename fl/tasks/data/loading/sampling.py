"""Decides whether a generator that both readers use makes their split, or only a sample of the training data.

A sample may get the round's seed, but a split must not. Examples that merely differ do not show that the sets are
disjoint, because each reader may transform them in its own way. Without further evidence, the seed stays stable.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Hashable
from typing import Any

import numpy as np

from fl.tasks.data import fingerprints
from fl.tasks.data.loading import comparison


@dataclasses.dataclass
class Trial:
    """Compares the sets of the stable seed with those of another.

    Attributes:
        training: The training set of the stable seed.
        evaluation: Its evaluation set.
        probe: Reads a part under the other seed.
        are_draws_equal: Whether both readers leave the generators in the same state, as a common split does.
    """

    training: Any
    evaluation: Any
    probe: Callable[[str], Any]
    are_draws_equal: bool

    def can_resample(self) -> bool:
        """Whether ``train_data`` samples examples that are never evaluated."""
        with contextlib.suppress(Exception):  # a reader may reject another split
            return self._may_be_separate() and self._has_examples() and self._is_separate() and self._changes()
        return False

    def is_sample(self) -> bool:
        """Whether ``train_data`` does more than split and shuffle, so that the stable seed loses examples."""
        with contextlib.suppress(Exception):
            return self._has_examples() and self._leaves_examples_out() and self._changes()
        return False

    def _has_examples(self) -> bool:
        """A reader that returns a path is not probed, because it may write its split there."""
        return bool(comparison.inputs(self.training, leading=1))

    @functools.cached_property
    def _other(self) -> Any:
        return self.probe("training")

    @functools.cached_property
    def _repeated_share(self) -> float:
        """The share of the training examples that the other seed selects too; 0 if they cannot be compared."""
        stable = _identities(self.training)
        return len(stable & _identities(self._other)) / max(1, len(stable))

    def _may_be_separate(self) -> bool:
        """Rule out the usual splits without reading again."""
        if not len(self.evaluation):  # its reader has failed
            return False
        if _are_indices_disjoint(self.training, self.evaluation):
            return not self.are_draws_equal
        dataset, _ = comparison.selection(self.training)
        return not self.are_draws_equal or _is_subset(self.training) or comparison.is_held(dataset)

    def _changes(self) -> bool:
        if _is_subset(self.training):
            return _members(self.training) != _members(self._other)
        if self._repeated_share == 1 or _have_close_values(self.training, self._other):
            return False
        return _members(self.training) != _members(self._other)

    def _is_separate(self) -> bool:
        if takes_from(self.evaluation, self._other, self.training):
            return False
        if _is_subset(self.training) and _is_subset(self.evaluation) and self._do_indices_decide():
            return True
        if self.are_draws_equal or len(set(comparison.inputs(self.evaluation))) < 3:
            return False
        return _members(self.evaluation) == _members(self.probe("evaluation"))  # its draws select nothing

    def _do_indices_decide(self) -> bool:
        """Whether only the indices are random, and the two datasets are not different views of the same records."""
        trained, other, evaluated = (
            comparison.selection(data)[0] for data in (self.training, self._other, self.evaluation)
        )
        if comparison.inputs(trained, leading=8) != comparison.inputs(other, leading=8):
            return False
        return len(trained) == len(evaluated) or not (self.are_draws_equal or comparison.overlaps(trained, evaluated))

    def _leaves_examples_out(self) -> bool:
        """Whether much of the data is in neither set. A common split may leave out a third set."""
        dataset, rows = comparison.selection(self.training)
        used = len(set(rows)) + len(self.evaluation)
        if _is_subset(self.training):
            return used < len(dataset) * (0.7 if self.are_draws_equal else 0.9)
        if self.are_draws_equal and not comparison.is_held(dataset):
            return False
        if self._repeated_share:
            estimated_size = len(rows) / self._repeated_share  # by mark and recapture, so it needs a wider margin
            return used < estimated_size * (0.5 if self.are_draws_equal else 0.8)
        return not self.are_draws_equal


def takes_from(evaluation: Any, resampled: Any, stable: Any) -> bool:
    """Whether a resampled training set has evaluation examples that the stable one lacks."""
    if _are_indices_disjoint(stable, evaluation) and not _are_indices_disjoint(resampled, evaluation):
        return True
    shared = set(comparison.inputs(resampled)).intersection(comparison.inputs(evaluation))
    return bool(shared) and not shared.issubset(comparison.inputs(stable))


def _identities(data: Any) -> set[Hashable]:
    """Identify the examples by their inputs or, if they are loaded one by one, by a list such as their files."""
    dataset, rows = comparison.selection(data)
    if comparison.is_held(dataset):
        return set(comparison.inputs(data, scale=20))
    for value in vars(dataset).values():
        if (isinstance(value, list) or getattr(value, "shape", None)) and len(value) == len(dataset):
            items = value if isinstance(value, list) else np.asarray(value)
            found: set[Hashable] = {
                hash(b"".join(fingerprints.contents(items[row])) or str(items[row])) for row in rows
            }
            if 2 * len(found) > len(rows):  # and not their labels
                return found
    return set()


def _have_close_values(first: Any, second: Any) -> bool:
    """Whether two ``TensorDataset`` differ only in order and rounding, as after shuffling and then standardising."""
    datasets = [comparison.selection(data)[0] for data in (first, second)]
    if len(first) != len(second) or not all(hasattr(dataset, "tensors") for dataset in datasets):
        return False
    sums = [dataset.tensors[0].reshape(len(dataset), -1).sum(1).float().sort().values for dataset in datasets]
    return bool(sums[0].std() > 1e-2 and sums[0].allclose(sums[1], atol=1e-4))


def _members(data: Any) -> tuple[list[int], list[comparison.Digest]]:
    return sorted(comparison.selection(data)[1]), sorted(comparison.inputs(data))


def _is_subset(data: Any) -> bool:
    dataset, rows = comparison.selection(data)
    return len(set(rows)) < len(dataset)


def _are_indices_disjoint(first: Any, second: Any) -> bool:
    """Whether two sets select different indices of what may be one dataset."""
    first_dataset, first_rows = comparison.selection(first)
    second_dataset, second_rows = comparison.selection(second)
    return len(first_dataset) == len(second_dataset) and set(first_rows).isdisjoint(second_rows)
