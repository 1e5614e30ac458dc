"""Applies the policy's minimum numbers of rows and people to training, evaluation and class counts.

The minimums apply to the examples behind one result, not to the size of the dataset, because the centre chooses the
split, the batch size and the number of batches.
"""

from __future__ import annotations

import numpy as np

from fl.policy.request import DecodedRequest
from fl.secagg.errors import PolicyError
from fl.tasks.data.units import Part, count_people, protected_people
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.user_code import seeds


def examples_per_epoch(training: TrainingConfig, num_examples: int, effort: float = 1.0) -> int:
    """Return how many distinct examples a round is certain to train on. Further epochs may draw the same ones."""
    max_batches = (training if effort == 1 else training.times(effort, num_examples)).max_batches
    return num_examples if max_batches is None else min(num_examples, max_batches * training.batch_size)


def check(job: DecodedRequest, part: Part, num_examples: int, num_used: int | None = None) -> None:
    """Refuse a result that is based on too few examples or people.

    Args:
        job: The job.
        part: The part of the site's data that it used.
        num_examples: The size of that part.
        num_used: The size of the sample that it drew from them, if it did not use all.

    Raises:
        PolicyError: With the policy key, but not the actual number.
    """
    data = job.policy.data
    if not data.has_minimums:
        return
    data.check_rows(num_examples)
    if num_examples < data.min_cell:  # the reply contains this count
        raise PolicyError(
            f"the site has fewer rows than its policy requires (data.min_cell = {data.min_cell})", key="data.min_cell"
        )
    if data.min_people:
        data.check_people(count_people(job.task, job.site, part))
    is_identified = check_min_cell(job, part)
    if num_used is None or num_used >= num_examples:
        return
    if num_used < data.min_rows:
        raise _too_few_batches(f"rows than the site's policy requires (data.min_rows = {data.min_rows})")
    if data.min_people and _fewest_people(job, part, num_used) < data.min_people:
        raise _too_few_batches(f"people than the site's policy requires (data.min_people = {data.min_people})")
    if is_identified and _fewest_people(job, part, num_used) < data.min_cell:
        raise _too_few_batches(f"people than the site's policy requires (data.min_cell = {data.min_cell})")


def check_min_cell(job: DecodedRequest, part: Part) -> bool:
    """Refuse a part with fewer people than ``data.min_cell``; return whether its people are known."""
    min_cell = job.policy.data.min_cell
    if min_cell == 1:
        return False
    people_N = protected_people(job.task, job.site, part)
    if people_N is not None and len(np.unique(people_N)) < min_cell:
        raise PolicyError(
            f"the site has fewer people than its policy requires (data.min_cell = {min_cell})", key="data.min_cell"
        )
    return people_N is not None


def _fewest_people(job: DecodedRequest, part: Part, num_used: int) -> int:
    """The smallest number of people to whom this many examples can belong."""
    people_N = seeds.identifiers(job.task.person_ids, job.site, part)
    assert people_N is not None
    largest_first = np.sort(np.unique(people_N, return_counts=True)[1])[::-1]
    return int(np.searchsorted(np.cumsum(largest_first), num_used)) + 1


def _too_few_batches(what: str) -> PolicyError:
    return PolicyError(
        f"the batches of one epoch can cover fewer {what}",
        hint="raise training.max_batches or training.batch_size, and give every site the same work",
    )
