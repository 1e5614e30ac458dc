"""A site's contribution under site-level privacy: the update of an ordinary training, clipped as a whole."""

from __future__ import annotations

import dataclasses

import numpy as np

from fl import disclosure
from fl.arrays import F64, Arrays
from fl.privacy.noise import clip_to_unit_norm
from fl.tasks.base import Site, Task
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime.device import choose
from fl.tasks.trainer import loop
from fl.tasks.trainer.selection import trainer_of


def clipped_update(
    task: Task, arrays: Arrays, site: Site, training: TrainingConfig, *, clip: float, seed: int
) -> tuple[F64, tuple[str, ...]]:
    """Train, divide the update by ``clip``, and clip it to L2 norm 1. Return it with the names of its tensors.

    A training that fails or diverges contributes zero, and is reported only in the site's log, because a server could
    send models whose failure depends on the data.

    Raises:
        TaskError: If the site has no records, or the model has buffers that change, which noise would spoil.
    """
    names = trainer_of(task).private_names(site, arrays) or _trained_names(task, arrays, site, training, seed)
    try:
        update = loop.train(task, arrays, site, training, seed=seed, pin_memory=False, is_private=True).update
    except Exception as err:  # a user's task may raise anything
        disclosure.redact_error(err)
        return np.zeros(sum(arrays[name].size for name in names)), names
    update_P = np.concatenate([update[name].ravel() for name in names])
    return clip_to_unit_norm(update_P, clip), names


def _trained_names(task: Task, arrays: Arrays, site: Site, training: TrainingConfig, seed: int) -> tuple[str, ...]:
    from fl.tasks.per_example.model import prepared, trained_names  # imports torch

    dataset = loaders.read(task, site)
    batches.count(dataset, f"site {site.id}", "training")
    with prepared(task, arrays, dataset, dataclasses.replace(training, device="cpu"), seed) as (model, _):
        names = trained_names(model, arrays)
    choose(training.device)  # a missing device does not depend on the data, so it is reported
    return names
