"""Reads a round's training set, and compares it with the site's evaluation set.

Both are read under the site's stable seed, so that a random split is the same in every request. A generator that only
the training set's reader uses cannot have made the split. It gets the round's seed, because a task may resample on
purpose. Under differential privacy, the stable seed always applies, and nothing is compared.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from fl.data import data_warnings
from fl.errors import TaskError
from fl.system._task_times import timed
from fl.tasks._user_code import code, seeds
from fl.tasks.data import fingerprints
from fl.tasks.data._loading import loaders, structure
from fl.tasks.data._reporting import unreported
from fl.tasks.interface import _kept
from fl.tasks.interface.site import Site
from fl.tasks.runtime.determinism import _one_at_a_time

MAX_HELD_EXAMPLES = 50_000
MAX_LOADED_EXAMPLES = 64
MAX_BYTES = 64 << 20
"""The comparison uses so many of a set's first examples: of a list or ``TensorDataset``, of others, and bytes."""

MIN_USED_SHARE = 0.7
"""A random split may leave out a third set, but a smaller share of the dataset is a sample."""

RESAMPLED = (
    "train_data draws random numbers, so each round has another training set; "
    "give it its own generator, seeded with a constant, or with site.round to resample on purpose"
)
FIXED_SAMPLE = (
    "train_data draws a sample that is the same in every round, and unrelated to those of other sites; "
    "give it its own generator, seeded with a constant, or with site.round to resample"
)
UNSTABLE = "evaluation_data returns other examples in each call, so they may have been trained on; seed its generator"
IN_PLACE = "evaluation_data changes an array in place that the training set may use; change a copy"
OVERLAP = (
    "the evaluation set contains training examples, so its metrics are too good; "
    "split before any oversampling, with fl.divide or a seeded generator"
)


def read(task: Any, site: Site, round_seed: int, *, is_centralised: bool = False) -> Any:
    """Return a site's training set for one round. The first round also warns of examples that are in both sets."""
    with timed("loading"):
        training = _read(task, site, round_seed, is_first=site.round == 1 or is_centralised)
    _kept.before_training(task)
    return training


def _read(task: Any, site: Site, round_seed: int, *, is_first: bool) -> Any:
    run = _kept.run_of(task)
    if run and run.resampling and _is_checked(task, site) and not is_first:
        return loaders.read_seeded(task, site, "training", dict.fromkeys(run.resampling, round_seed))[0]
    training, used = loaders.read_seeded(task, site, "training")
    if not (_is_checked(task, site) and (used or is_first)):
        return training
    evaluation, used_by_both = _evaluation_set(task, site, used)
    if used & used_by_both and _start_alike(training, evaluation):  # two draws from one seed, and not a split
        used_by_both = set()
    if resampling := used - used_by_both:
        stable_inputs = sorted(_inputs(training)) if is_first else []
        del training
        if run:
            run.note_resampling(resampling)
        training, _ = loaders.read_seeded(task, site, "training", dict.fromkeys(resampling, round_seed))
        is_stream = isinstance(getattr(training, "dataset", None), loaders._Streamed)  # which augments as it is read
        if is_first and not is_stream and sorted(_inputs(training)) != stable_inputs:
            data_warnings.warn(RESAMPLED, public=RESAMPLED)
    elif is_first and used and _is_fixed_sample(task, site, training, evaluation, used):
        data_warnings.warn(FIXED_SAMPLE, public=FIXED_SAMPLE)
    if is_first and _overlaps(training, evaluation):
        data_warnings.warn(OVERLAP, public=OVERLAP)
    elif is_first and _is_unstable(task, site, training, evaluation):
        data_warnings.warn(UNSTABLE, public=UNSTABLE)
    return training


def _is_checked(task: Any, site: Site) -> bool:
    is_built_in = code.is_built_in(task.train_data) and code.is_built_in(task.evaluation_data)
    return not (site.secret or is_built_in)


def _evaluation_set(task: Any, site: Site, used_by_training: set[str]) -> tuple[Any, set[str]]:
    """Return the evaluation set and the generators that its reader uses. An evaluation reports any error."""
    try:
        with _without_side_effects(task), unreported():
            return loaders.read_seeded(task, site, "evaluation")
    except (NotImplementedError, FileNotFoundError, TaskError):  # the site has none
        return (), set()
    except Exception:  # a passing fault must not move the split
        return (), used_by_training


@contextlib.contextmanager
def _without_side_effects(task: Any) -> Iterator[None]:
    """Undo what the evaluation's reader does to the training set, as when it sets a shared dataset's transform."""
    before = None
    with _one_at_a_time:
        with contextlib.suppress(Exception):  # a task's objects may raise anything when they are inspected
            from fl.tasks._user_code.snapshots.kept import TaskSnapshot  # imports torch

            before = TaskSnapshot(task)
        try:
            yield
        finally:
            if before:
                with contextlib.suppress(Exception):
                    before.undo_settings()
                    if before.has_changed_array():
                        data_warnings.warn(IN_PLACE, public=IN_PLACE)


def _selection(data: Any) -> tuple[Any, Sequence[int]]:
    """Return the dataset below samplers and subsets, and the indices that they select."""
    from torch.utils.data import Subset

    rows: Sequence[int] = range(len(data))
    while type(data) in (Subset, loaders.Batched):
        rows = np.asarray(data.indices if type(data) is Subset else data.rows, np.int64)[rows].tolist()
        data = data.dataset
    return data, rows


def _inputs(data: Any, *, seed: int = 0, leading: int | None = None) -> list[bytes]:
    """Digest the inputs of the ``leading`` examples, or else of those that come first in the underlying dataset."""
    import torch

    digests: list[bytes] = []
    with unreported(), seeds.seeded(seed), contextlib.suppress(Exception):  # training reports an invalid example
        dataset, rows = _selection(data)
        has_iterator = any(isinstance(value, Iterator) for value in getattr(dataset, "__dict__", {}).values())
        if isinstance(dataset, loaders._Stream) or has_iterator:  # it may be readable only once
            return []
        is_held = type(dataset) in (list, loaders._Streamed, torch.utils.data.TensorDataset)
        limit = MAX_HELD_EXAMPLES if is_held else MAX_LOADED_EXAMPLES
        size_bytes = 0
        with seeds.own_generators([dataset], seed):
            for row in rows[:leading] if leading else sorted(rows)[:limit]:
                content = b"".join(fingerprints._contents(structure.split(dataset[row])[0]))
                digests.append(hashlib.sha256(content).digest())
                size_bytes += len(content)
                if size_bytes > MAX_BYTES:
                    break
    return digests


def _start_alike(training: Any, evaluation: Any) -> bool:
    first = _inputs(training, leading=4)
    return len(set(first)) == 4 and first == _inputs(evaluation, seed=1, leading=4)


def _is_fixed_sample(task: Any, site: Site, training: Any, evaluation: Any, used: set[str]) -> bool:
    """Whether the stable seed selects a subset that, with the evaluation set, leaves much of its dataset unused."""
    with unreported(), _kept.using(None), contextlib.suppress(TypeError):  # training reports a missing length
        dataset, rows = _selection(training)
        if len(set(rows)) + len(evaluation) < MIN_USED_SHARE * len(dataset):
            other, _ = loaders.read_seeded(task, site, "training", dict.fromkeys(used, 0))
            return set(_selection(other)[1]) != set(rows)
    return False


def _is_unstable(task: Any, site: Site, training: Any, evaluation: Any) -> bool:
    """Whether a second read gives another evaluation set. It is needed only if ``_overlaps`` compares a sample."""
    from torch.utils.data import TensorDataset

    if type(training) in (list, TensorDataset):
        return False
    first = _inputs(evaluation, leading=4)
    if not first or len(evaluation) <= MAX_LOADED_EXAMPLES:
        return False
    with _kept.using(None):
        second = _inputs(_evaluation_set(task, site, set())[0], leading=4)
    return bool(second) and first != second


def _overlaps(training: Any, evaluation: Any) -> bool:
    """Whether more evaluation examples have a training example's inputs than chance explains."""
    evaluated = _inputs(evaluation, seed=1)
    if len(evaluated) < 3:  # one graph can hold both sets
        return False
    trained = collections.Counter(_inputs(training))
    if not trained:
        return False
    dataset, training_rows = _selection(training)
    other_dataset, evaluation_rows = _selection(evaluation)
    if dataset is other_dataset and not set(training_rows).isdisjoint(evaluation_rows):
        return True
    # Distinct records can be equal. The share of repeated training examples estimates how often (Good and Turing).
    chance = sum(count for count in trained.values() if count > 1) / trained.total()
    if _is_continuous(dataset, training_rows):  # the repetitions are copies, as after oversampling
        chance = min(chance, 0.01)
    expected = chance * len(evaluated)
    variance = expected * (1 - chance) * (1 + 2 * len(evaluated) / trained.total())
    return sum(digest in trained for digest in evaluated) > expected + 4 * math.sqrt(variance) + 2


def _is_continuous(dataset: Any, rows: Sequence[int]) -> bool:
    """Whether the rows of a ``TensorDataset`` have so many distinct values that no two are equal by chance."""
    import torch

    if type(dataset) is not torch.utils.data.TensorDataset or not torch.is_tensor(inputs := dataset.tensors[0]):
        return False
    if inputs.ndim != 2 or inputs.layout != torch.strided or not inputs.is_floating_point():
        return False
    distinct = torch.unique(inputs[list(rows[:1000]), :100].nan_to_num(), dim=0)
    return len(distinct) >= 30 and len(distinct.unique()) > 2 * len(distinct)
