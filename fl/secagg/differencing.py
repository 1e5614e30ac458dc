"""Finds the sites that the difference between two sums would reveal.

Two exact sums of the same subject, over cohorts that differ by one site, give that site's part. For a query, the
subject is the data or the model that it is about. For a training, it is the dataset and the model that the round starts
from, and not the seed: another order of batches changes an update too little to hide it. A round and a query can
evaluate the same model, so both also have the subject ``METRICS``.

``fl.secagg.ledger`` keeps the history and applies the rule. A site's runner asks the owner
(``edge.runner.holds.cohort_holds``), and the centre uses the same rule to avoid a query
(``fl.workflows.earlier_scaling``).
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Collection, Iterable, Sequence

MIN_DIFFERENCE = 2
"""The fewest sites in which the cohorts of two runs may differ without an approval."""

UPDATE, METRICS, CLASS_COUNTS, INITIAL_TENSORS = "update", "metrics", "class-counts", "initial-tensors"
"""The kinds of a training's sums, with which their subjects start."""

MAX_SUBJECTS = 512
"""How many subjects a site keeps for one run and cohort: the first three, and the latest. A round has up to two."""
MAX_ITEMS = 8192
"""How many subjects and site names it keeps for all trainings: those of 300 runs with ten rounds and five sites."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Exposure:
    """What a sum would reveal together with earlier ones."""

    kind: str
    """The kind of a training's sum; empty for a query."""
    cohort: tuple[str, ...]
    exposed: tuple[str, ...]

    @property
    def digest(self) -> str:
        """What an approval names. It covers all of a study's sums, so that one run needs one decision."""
        return hashlib.sha256(json.dumps([sorted(self.cohort), sorted(self.exposed)]).encode()).hexdigest()[:32]


@dataclasses.dataclass(frozen=True, slots=True)
class TrainingSums:
    """The sums of one training over one cohort."""

    run: str
    cohort: tuple[str, ...]
    subjects: tuple[str, ...]


def training_subject(kind: str, dataset: str, model: bytes = b"") -> str:
    """Return the subject of a training's sum, given the digest of the model that it depends on."""
    return f"{kind}:{hashlib.sha256(model + dataset.encode()).hexdigest()[:16]}"


def kind_of(subject: str) -> str:
    """Return the kind in a training's subject, or an empty string for that of a query."""
    kind = subject.partition(":")[0]
    return kind if kind in (UPDATE, METRICS, CLASS_COUNTS, INITIAL_TENSORS) else ""


def run_of(session_id: str) -> str:
    """Return what the ids of all of a run's sums share: its name and its creation time, which end them in any order."""
    return " ".join(sorted(session_id.split(" ")[-2:]))


def exposed_sites(
    cohort: Collection[str], earlier: Sequence[Collection[str]], min_difference: int = MIN_DIFFERENCE
) -> tuple[str, ...]:
    """Return the sites in which a cohort differs from those earlier ones that are too similar.

    Only the sums since this cohort's own latest one count, because that one was already compared with those before it.
    After one approval, a federation can therefore continue with a site that has joined.

    Example:
        >>> exposed_sites("abcd", ["abc"]), exposed_sites("abcd", ["abc", "abcd"]), exposed_sites("abcde", ["abc"])
        (('d',), (), ())
    """
    sites = set(cohort)
    exposed: set[str] = set()
    for before in reversed(earlier):
        difference = sites.symmetric_difference(before)
        if not difference:
            break
        if len(difference) < min_difference:
            exposed |= difference
    return tuple(sorted(exposed))


def merged(history: Iterable[TrainingSums]) -> list[TrainingSums]:
    """Return a history, oldest first, with one entry for each run and cohort, and within the limits.

    A run's first entry is dropped last, because other runs most often start from the same initial model.
    """
    subjects_of: dict[tuple[str, tuple[str, ...]], tuple[str, ...]] = {}
    for sums in history:
        subjects = tuple(dict.fromkeys([*subjects_of.get((sums.run, sums.cohort), ()), *sums.subjects]))
        if len(subjects) > MAX_SUBJECTS:
            subjects = subjects[:3] + subjects[3 - MAX_SUBJECTS :]
        subjects_of[sums.run, sums.cohort] = subjects
    first_cohorts: dict[str, tuple[str, ...]] = {}
    for (run, cohort), subjects in subjects_of.items():
        if any(kind_of(subject) == UPDATE for subject in subjects):
            first_cohorts.setdefault(run, cohort)
    size = sum(len(cohort) + len(subjects) for (_, cohort), subjects in subjects_of.items())
    for run, cohort in sorted(list(subjects_of)[:-1], key=lambda key: first_cohorts.get(key[0]) == key[1]):
        if size <= MAX_ITEMS:
            break
        size -= len(cohort) + len(subjects_of.pop((run, cohort)))
    return [TrainingSums(run, cohort, subjects) for (run, cohort), subjects in subjects_of.items()]
