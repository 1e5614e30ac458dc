"""Reads a round's training set, and compares it with the site's evaluation set.

Both are read under the site's stable seed, so that a random split is the same in every request. A generator that only
the training set's reader uses cannot have made the split. It gets the round's seed, because a task may resample on
purpose. So does one that both readers use, if ``sampling`` shows that the sets stay disjoint. Under differential
privacy, the stable seed always applies, and nothing is compared.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

from fl.data import data_warnings
from fl.errors import TaskError
from fl.system.current_task.task_times import timed
from fl.tasks.data.loading import comparison, loaders, sampling
from fl.tasks.data.reporting import unreported
from fl.tasks.interface import loaded_parts, rehearsal_evidence
from fl.tasks.interface.site import Site
from fl.tasks.runtime.determinism import one_at_a_time
from fl.tasks.user_code import code, seeds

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
OVERLAP = "the evaluation set contains training examples, so its metrics would be too good"
OVERLAP_HINT = (
    "split before any oversampling, with fl.divide or a seeded generator; "
    "to keep the copies of an example together, pass group= to from_datasets, or groups= to fl.divide"
)


def read(task: Any, site: Site, round_seed: int, *, is_centralised: bool = False) -> Any:
    """Return a site's training set for one round. The first round also refuses examples that are in both sets."""
    with timed("loading"):
        training = _read(task, site, round_seed, is_first=site.round == 1 or is_centralised)
    loaded_parts.before_training(task)
    return training


def _read(task: Any, site: Site, round_seed: int, *, is_first: bool) -> Any:
    run = loaded_parts.run_of(task)
    if run and run.resampling and is_checked(task, site) and not is_first:
        return loaders.read_seeded(task, site, "training", dict.fromkeys(run.resampling, round_seed))[0]
    training, used = loaders.read_seeded(task, site, "training")
    if not (is_checked(task, site) and (used or is_first)):
        return training
    evaluation, used_by_evaluation = _evaluation_set(task, site, used)
    shared = used.keys() & used_by_evaluation.keys()
    if shared and _start_alike(training, evaluation):  # two draws from one seed, and not a split
        shared = set()
    are_equal = all(used[library] == used_by_evaluation[library] for library in shared)
    trial = sampling.Trial(training, evaluation, functools.partial(_probe, task, site, shared), are_equal)
    can_resample = bool(shared) and loaded_parts.read(task, site, "can resample", trial.can_resample)
    is_fixed_sample = bool(shared) and is_first and not can_resample and trial.is_sample()
    del trial  # it holds two training sets
    if can_resample:
        training = _resampled(task, site, training, evaluation, dict.fromkeys(used, round_seed))
    elif resampling := used.keys() - shared:
        stable_inputs = sorted(comparison.inputs(training)) if is_first else []
        del training
        if run:
            run.note_resampling(resampling)
        training, _ = loaders.read_seeded(task, site, "training", dict.fromkeys(resampling, round_seed))
        is_stream = isinstance(getattr(training, "dataset", None), loaders.Streamed)  # which augments as it is read
        if is_first and not is_stream and sorted(comparison.inputs(training)) != stable_inputs:
            data_warnings.warn(RESAMPLED, public=RESAMPLED)
    elif is_fixed_sample:
        data_warnings.warn(FIXED_SAMPLE, public=FIXED_SAMPLE)
    if is_first and comparison.overlaps(training, evaluation):
        rehearsal_evidence.refuse(OVERLAP, OVERLAP_HINT)
    elif is_first and _is_unstable(task, site, training, evaluation):
        data_warnings.warn(UNSTABLE, public=UNSTABLE)
    return training


def _probe(task: Any, site: Site, libraries: set[str], part: str) -> Any:
    """Read a set under another constant seed, so that every process comes to the same decision."""
    with unreported(), loaded_parts.using(None), _without_side_effects(task):
        return loaders.read_seeded(task, site, part, dict.fromkeys(libraries, 0))[0]


def _resampled(task: Any, site: Site, stable: Any, evaluation: Any, round_seeds: dict[str, int]) -> Any:
    """Return the round's own sample, unless it has evaluation examples, which a trial of small sets can miss."""
    training, _ = loaders.read_seeded(task, site, "training", round_seeds)
    if sampling.takes_from(evaluation, training, stable):
        data_warnings.warn(FIXED_SAMPLE, public=FIXED_SAMPLE)
        return loaders.read(task, site)
    data_warnings.warn(RESAMPLED, public=RESAMPLED)
    return training


def is_checked(task: Any, site: Site) -> bool:
    is_built_in = code.is_built_in(task.train_data) and code.is_built_in(task.evaluation_data)
    return not (site.secret or is_built_in)


def _evaluation_set(task: Any, site: Site, used_by_training: seeds.Used) -> tuple[Any, seeds.Used]:
    """Return the evaluation set and the generators that its reader uses. An evaluation reports any error."""
    try:
        with _without_side_effects(task), unreported():
            return loaders.read_seeded(task, site, "evaluation")
    except (NotImplementedError, FileNotFoundError, TaskError):  # the site has none
        return (), {}
    except Exception:  # a passing fault must not move the split
        return (), used_by_training


@contextlib.contextmanager
def _without_side_effects(task: Any) -> Iterator[None]:
    """Undo what the evaluation's reader does to the training set, as when it sets a shared dataset's transform."""
    before = None
    with one_at_a_time:
        with contextlib.suppress(Exception):  # a task's objects may raise anything when they are inspected
            from fl.tasks.user_code.snapshots.first_state import TaskSnapshot  # imports torch

            before = TaskSnapshot(task)
        try:
            yield
        finally:
            if before:
                with contextlib.suppress(Exception):
                    before.undo_settings()
                    if before.has_changed_array():
                        data_warnings.warn(IN_PLACE, public=IN_PLACE)


def _start_alike(training: Any, evaluation: Any) -> bool:
    first = comparison.inputs(training, leading=4)
    return len(set(first)) == 4 and first == comparison.inputs(evaluation, seed=1, leading=4)


def _is_unstable(task: Any, site: Site, training: Any, evaluation: Any) -> bool:
    """Whether a second read gives another evaluation set. It is needed only if ``overlaps`` compares a sample."""
    from torch.utils.data import TensorDataset

    if type(training) in (list, TensorDataset):
        return False
    first = comparison.inputs(evaluation, leading=4)
    if not first or len(evaluation) <= comparison.MAX_LOADED_EXAMPLES:
        return False
    with loaded_parts.using(None):
        second = comparison.inputs(_evaluation_set(task, site, {})[0], leading=4)
    return bool(second) and first != second
