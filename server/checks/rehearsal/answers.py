"""Answers the rehearsal's questions by comparing trainings that differ in one input."""

from __future__ import annotations

import dataclasses
import functools
import math
from pathlib import Path

import numpy as np

from fl.arrays import ArrayFile
from fl.tasks.data.loading.training_set import OVERLAP, OVERLAP_HINT
from fl.tasks.interface.rehearsal_evidence import Sets
from server.checks.rehearsal.messages import Training

TOLERANCE = 1e-3
"""Results are equal if they differ by less than this share of the first update, plus the noise and rounding."""

ROUNDING = 2e-7
"""The relative error of computing an update and adding it again."""

BLOCK_SIZE = 1 << 20

QUESTIONS = {
    "repeatable": "the same request gives the same result",
    "global_model": "the result depends on the global model",
    "global_model_later": "it does so in round 2",
    "seed": "it depends on the round's seed",
    "new_process": "it is the same in a kept and a new process",
    "stable_sets": "the sets are stable",
    "disjoint_sets": "the sets are disjoint",
}

_UNREPEATABLE = (
    "two trainings with the same model and seed differ, so a resumed run gives another model; seed every generator "
    "with the round's seed, sort sets and file lists, and keep no checkpoint outside the working directory"
)
_IGNORES_MODEL = (
    "training ignores the global model, so every round repeats the first; train the model that the task is given, "
    "and check that no library builds or loads its own"
)
_IGNORES_LATER_MODEL = (
    "training ignores the global model from round 2, so each site trains alone; "
    "do not resume from a checkpoint or a model of an earlier round"
)
_REPLACES_SEED = (
    "training replaces the round's seed with a constant, so every round repeats the same random choices; "
    "pass the argument seed of fit to the code that sets it, such as TrainingArguments(seed=seed)"
)
_CARRIES_STATE = (
    "round 2 differs between a kept and a new process, so a restart or a task pod changes the model; "
    "keep values between rounds in fl.current_site().state, and not in files or global variables"
)
FOR_SCRIPTS = {
    _UNREPEATABLE: "two trainings with the same model and seed differ, so a resumed run gives another model; "
    'seed each generator that the script creates with setting("seed") inside its loop, and sort its file lists',
    _IGNORES_MODEL: "training ignores the global model; pass the model that the script trains to rounds",
    _CARRIES_STATE: "round 2 differs between a kept and a new process, so a restart or a task pod changes the model; "
    "list each array, generator and object that training changes in keep, and read data with stream()",
}
"""The warnings whose fix differs for a script."""
_UNSTABLE = "the {} set changes between processes or rounds; split with fl.divide, or sort the data and seed the split"


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """Whether a statement of ``QUESTIONS`` holds; ``None`` if the rehearsal cannot tell."""

    holds: bool | None
    note: str = ""
    warning: str = ""


def _required(holds: bool, warning: str) -> Answer:
    return Answer(holds, warning="" if holds else warning)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Trainings:
    """Two successive rounds in one process, and their variations."""

    first: Training
    first_again: Training
    first_from_other_model: Training
    first_with_other_seed: Training
    second: Training
    second_from_other_model: Training
    second_in_new_process: Training

    def answers(self) -> dict[str, Answer]:
        """Answer the questions about training."""
        answers = {"repeatable": Answer(True)}
        if self._noise > self._tolerance:
            answers["repeatable"] = _required(False, _UNREPEATABLE)
            if self.first.device != "cpu":
                answers["repeatable"] = Answer(False, "which is usual on a GPU")
        compared = {
            "global_model": self._uses_model(self.first, self.first_from_other_model, _IGNORES_MODEL),
            "global_model_later": self._uses_model(self.second, self.second_from_other_model, _IGNORES_LATER_MODEL),
            "seed": self._uses_seed(),
            "new_process": _required(self._are_equal(self.second, self.second_in_new_process), _CARRIES_STATE),
        }
        if compared["global_model"].warning and compared["global_model_later"].warning:
            compared["global_model_later"] = Answer(False)
        if self._update <= 10 * self._tolerance:
            compared = dict.fromkeys(compared, Answer(None, "round 1 hardly changed the model"))
        elif self._update <= 100 * self._noise:
            compared = dict.fromkeys(compared, Answer(None, "the training is not repeatable"))
        return answers | compared

    @functools.cached_property
    def _update(self) -> float:
        return _distance(self.first.model, self.first.start)

    @functools.cached_property
    def _noise(self) -> float:
        return _distance(self.first.model, self.first_again.model)

    @functools.cached_property
    def _tolerance(self) -> float:
        return TOLERANCE * self._update + ROUNDING * _distance(self.first.model, None)

    def _are_equal(self, one: Training, other: Training) -> bool:
        return _distance(one.model, other.model) <= self._tolerance + 10 * self._noise

    def _uses_model(self, one: Training, other: Training, warning: str) -> Answer:
        if not self._are_equal(one, other):
            return Answer(True)
        losses_differ = abs((one.loss or 0.0) - (other.loss or 0.0)) > TOLERANCE * abs(one.loss or 0.0)
        if losses_differ or (one.evidence.starts_from_given and other.evidence.starts_from_given):
            return Answer(False, "training starts from it, but converges within a round or returns an earlier model")
        return _required(False, warning)

    def _uses_seed(self) -> Answer:
        if not self._are_equal(self.first, self.first_with_other_seed):
            return Answer(True)
        # A seed that follows from the round's number differs in round 2.
        trainings = self.first, self.first_with_other_seed, self.second_in_new_process
        if set.intersection(*(set(training.evidence.generators.items()) for training in trainings)):
            return _required(False, _REPLACES_SEED)
        return Answer(False, "which is a fault if training draws from a generator with a constant seed")


def about_sets(first: Sets | None, second: Sets | None, *, may_resample: bool) -> dict[str, Answer]:
    """Answer the questions about the sets of two rounds, each read in its own process."""
    if first is None or second is None:
        return dict.fromkeys(("stable_sets", "disjoint_sets"), Answer(None, "their examples cannot be compared"))
    has_resampled = bool(first.training and second.training) and first.training != second.training
    if not (first.evaluation and second.evaluation):
        stable = Answer(None, "the evaluation set is too large, or has random transforms")
    elif first.evaluation != second.evaluation:
        stable = _required(False, _UNSTABLE.format("evaluation"))
    elif has_resampled and not may_resample:
        stable = _required(False, _UNSTABLE.format("training"))
    else:
        stable = Answer(True, "except that the training set is resampled" if has_resampled else "")
    return {
        "stable_sets": stable,
        "disjoint_sets": _required(not (first.do_overlap or second.do_overlap), f"{OVERLAP}; {OVERLAP_HINT}"),
    }


def _distance(one: Path, other: Path | None) -> float:
    """Return the L2 distance between two models, or the norm of one."""
    total = 0.0
    with ArrayFile(one) as first, ArrayFile(other or one) as second:
        for start in range(0, first.layout.size, BLOCK_SIZE):
            block = first.vector_P[start : start + BLOCK_SIZE].astype(np.float64)
            if other:
                block -= second.vector_P[start : start + BLOCK_SIZE]
            total += float(block @ block)
    return math.sqrt(total)
