"""Trains a site's local baseline, as a federation of that site alone would with FedAvg.

Each request trains up to a given round, and stores its progress among the results of the site's state. A repeated
request therefore does nothing, and a site that has lost its progress starts again. The training has a state and a work
directory of its own, so that nothing of the federated training reaches it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np

from fl import seeding
from fl.arrays import F32, Arrays
from fl.errors import TaskError
from fl.metrics import selection
from fl.system.files.file_errors import writing
from fl.tasks.base import Site, Task
from fl.tasks.data import class_counts
from fl.tasks.data.loading import loaders
from fl.tasks.interface import loaded_parts
from fl.tasks.interface.site import use_site
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime import site_seeds, work_directory
from fl.tasks.trainer import loop

PROGRESS = "fedfleet.baseline-progress"
"""The name of the progress among the results of the site's state."""

DIVERGED = "the local training has diverged"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """The local model after some rounds."""

    round: int
    arrays: Arrays
    values: Mapping[str, Mapping[str, Any]]
    """The task's state."""
    num_examples: int = 0
    history: tuple[float, ...] = ()
    """The values of the evaluations so far, for ``fl.metrics.selection``."""
    best_round: int = 0
    best_arrays: Arrays | None = None
    """The model with the best of them, if any is finite."""

    def with_value(self, value: float) -> Progress:
        """Add the evaluation of this round's model."""
        history = (*self.history, value)
        if selection.best_index(history) != len(self.history):
            return dataclasses.replace(self, history=history)
        return dataclasses.replace(self, history=history, best_round=self.round, best_arrays=self.arrays)

    def save(self, state: SiteState, key: bytes) -> None:
        """Store the progress. ``key`` identifies the initial model and the settings."""
        arrays = {f"model/{name}": array for name, array in self.arrays.items()}
        for name, value in self.values.items():
            arrays |= {f"state/{name}/{part}": array for part, array in value.items()}
        if self.history:
            arrays |= {f"best/{name}": array for name, array in (self.best_arrays or {}).items()}
            arrays |= {"history": np.array(self.history), "best_round": np.array([self.best_round])}
        counts = np.array([self.round, self.num_examples])
        state.adopt_result(PROGRESS, {**arrays, "counts": counts, "key": np.frombuffer(key, np.uint8)})

    @classmethod
    def read(cls, state: SiteState, key: bytes) -> Progress | None:
        """Return the stored progress, if it has this key."""
        stored = state.view_result(PROGRESS)
        if not stored or stored["key"].tobytes() != key:
            return None
        models: dict[str, dict[str, F32]] = {"model": {}, "best": {}}
        values: dict[str, dict[str, Any]] = {}
        for path, array in stored.items():
            kind, _, name = path.partition("/")
            if kind in models:
                models[kind][name] = array.copy()  # aligned, unlike the file's
            elif kind == "state":
                name, _, part = name.partition("/")
                values.setdefault(name, {})[part] = array
        number, num_examples = stored["counts"].tolist()
        progress = cls(round=number, arrays=models["model"], values=values, num_examples=num_examples)
        if "history" not in stored:
            return progress
        history, best_round = tuple(stored["history"].tolist()), int(stored["best_round"][0])
        return dataclasses.replace(progress, history=history, best_round=best_round, best_arrays=models["best"] or None)


def alone(site: Site, training: TrainingConfig, num_rounds: int, progress: Progress) -> Site:
    """Return the site as the local training sees it after this progress."""
    work_dir = site.work_dir and site.work_dir.with_name(work_directory.BASELINE)
    if work_dir:
        with writing(work_dir):
            work_dir.mkdir(exist_ok=True)
    state = site.state.branch(progress.values, progress.round)
    return dataclasses.replace(
        site, state=state, round=progress.round, num_rounds=num_rounds, work_dir=work_dir, _training=training
    )


def train_round(
    task: Task, site: Site, training: TrainingConfig, progress: Progress, *, num_rounds: int, seed: int
) -> Progress:
    """Train the next round, whose seed is derived as in that round of the federation.

    Raises:
        TaskError: As a round does, and if the model is no longer finite.
    """
    number = progress.round + 1
    site = dataclasses.replace(alone(site, training, num_rounds, progress), round=number)
    with use_site(site):
        training = dataclasses.replace(training, learning_rate=training.learning_rate_in(number, num_rounds))
        if training.class_weights == "balanced":
            counts = class_counts.count(task, loaders.read(task, site))
            training = dataclasses.replace(training, class_weights=class_counts.balanced(counts))
        site_seed = site_seeds.of_training(site, seeding.derive(seed, "round", number), progress.arrays, training)
        with loaded_parts.working(task, "training"):
            result = loop.train(task, progress.arrays, site, training, seed=site_seed)
    arrays = {name: progress.arrays[name] + update for name, update in result.update.items()}
    if not all(np.isfinite(array).all() for array in arrays.values()):
        raise TaskError(DIVERGED, hint="lower baseline.learning_rate")
    values = site.state.next_values()
    return dataclasses.replace(progress, round=number, arrays=arrays, values=values, num_examples=result.num_examples)
