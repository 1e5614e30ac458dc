"""A site's part of a personalised run: train with its local tensors, then build, store and evaluate its own model.

Local tensors are stored in the site's state, so they advance only when the site's update is aggregated. The final
personalised model is a result in that state. It has all trained tensors, and ``load_model`` loads it like any model.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from fl.arrays import F32, Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.system.current_task import task_progress
from fl.tasks.base import Site, Task, overrides
from fl.tasks.interface import loaded_parts
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.personalisation import PersonalisationConfig
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.trainer import Feature
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.personalisation.base import LocalTraining, Method
from fl.tasks.personalisation.ditto import Ditto
from fl.tasks.personalisation.fedbn import FedBN
from fl.tasks.personalisation.fedper import FedPer
from fl.tasks.personalisation.finetune import FineTuning
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose
from fl.tasks.trainer import loop, parameters
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.trainer.unsent_tensors import initial_model
from fl.tasks.weights.frozen import LOCAL, local_names

if TYPE_CHECKING:
    from torch import nn

log = logging.getLogger(__name__)

LOCAL_STATE = "fedfleet.local"
"""The name of the local tensors in the site's state."""

RESULT = "personalised-model"
"""The name of the final personalised model among the site's results."""

NOT_TRAINED = "the site has no personalised model, because its state has no aggregated round of this run"


def method_of(config: PersonalisationConfig | None) -> Method:
    """Return the method that ``[personalisation]`` selects."""
    if config is None:
        return Method()
    methods = {
        "fedbn": FedBN(),
        "fedper": FedPer(config.local_layers),
        "ditto": Ditto(config.ditto_lambda),
        "finetune": FineTuning(),
    }
    return methods[config.method]


def initial_arrays(
    task: Task, config: PersonalisationConfig | None, seed: int, *, with_frozen: bool = False
) -> dict[str, F32]:
    """Return a run's initial parameters as ``loop.initial_arrays`` does, without the method's local tensors.

    Raises:
        TaskError: If the method cannot be used with the task.
    """
    if config is not None:
        trainer_of(task).require(Feature.PERSONALISATION)
        model, model_seed = initial_model(task, seed)
        with deterministic(model_seed, choose("cpu"), cpu_threads=1):
            shared = [name for name, role in parameters.roles(task, model).items() if role == "shared"]
            if local := method_of(config).local_tensors(task, model, shared):
                return parameters.shared_arrays(task, model, model_seed, local)
        del model
    return loop.initial_arrays(task, seed, with_frozen=with_frozen)


def train(
    task: Task,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    *,
    seed: int,
    effort: float = 1.0,
    hooks: Sequence[TrainingHook] = (),
) -> loop.TrainResult:
    """Train one round as ``loop.train`` does, and stage the site's new local tensors and personalised model.

    Raises:
        TaskError: Also if the global model contains a tensor that the task keeps local.
    """
    if overrides(task, "role"):
        hooks = (_LocalCheck(task, arrays), *hooks)
    work = LocalTraining(task=task, arrays=arrays, site=site, training=training, seed=seed, effort=effort)
    method = method_of(training.personalisation)
    update_share = training.epochs / (training.epochs + method.epochs_after_update(work))
    with task_progress.part(0.0, update_share), loaded_parts.working(task, "training"):
        if names := local_names(arrays):
            result, local = work.run(_local(arrays, site), names, hooks)
            site.state.put(LOCAL_STATE, local)
        else:
            result = loop.train(task, arrays, site, training, seed=seed, effort=effort, hooks=hooks)
    with task_progress.part(update_share, 1.0), loaded_parts.working(task, "training"):
        method.after_update(work)
    return result


def personalise(
    task: Task,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    *,
    seed: int,
    on_result: Callable[[loop.TrainResult], None] | None = None,
) -> None:
    """Build the site's personalised model from the final global model, and save it in the site's state.

    ``on_result`` is called only if the method trains for that, as fine-tuning does.

    Raises:
        TaskError: If the site has nothing to build it from, or fine-tuning fails.
    """
    work = LocalTraining(task=task, arrays=arrays, site=site, training=training, seed=seed, on_result=on_result)
    with loaded_parts.working(task, "training"):
        tensors = method_of(training.personalisation).personalised_tensors(work, _local(arrays, site))
    if tensors is None:
        raise TaskError(NOT_TRAINED, public=True)
    # A failure would disclose a property of the records outside the owner's policy, so only the site's log has it.
    if not all(np.isfinite(array).all() for array in tensors.values()):
        log.warning("the personalised model of site %s is not finite, because its training diverged", site.id)
    site.state.save_result(RESULT, _merged(arrays, tensors))


def stored_model(state: SiteState) -> Arrays | None:
    """Return the final personalised model in a run's state, for ``load_model``; ``None`` if there is none."""
    return state.result(RESULT)


def evaluate(
    task: Task, arrays: Arrays, site: Site, training: TrainingConfig, *, personalised: bool = False
) -> loop.EvaluationResult:
    """Evaluate the global model, with the site's local tensors if the run has any, or the stored personalised model.

    A site that has not trained its own tensors yet reports no examples, so that untrained layers never count.
    """
    model: Arrays | None = arrays
    if personalised:
        if (model := stored_model(site.state)) is None:
            data_warnings.warn(NOT_TRAINED, public=NOT_TRAINED)
    elif local_names(arrays):
        model = _merged(arrays, local) if (local := _local(arrays, site)) else None
    if model is None:
        return loop.EvaluationResult(0, {})
    with loaded_parts.working(task, "evaluation"):
        return loop.evaluate_at_site(task, model, site, training)


def _local(arrays: Arrays, site: Site) -> Arrays:
    return (site.state.get(LOCAL_STATE) or {}) if local_names(arrays) else {}


def _merged(arrays: Arrays, tensors: Arrays) -> dict[str, F32]:
    """Return the global model with these tensors in place of its own ones and of its markers for local ones."""
    names = [name.removeprefix(LOCAL) for name in arrays]
    if missing := [name for name in local_names(arrays) if name not in tensors]:
        raise TaskError(f"the site's state lacks the local tensor {missing[0]}", public=True)
    return {name: tensors[name] if name in tensors else arrays[name] for name in names}


class _LocalCheck(TrainingHook):
    """Refuses to train a global model whose update would include a tensor that the task keeps local."""

    def __init__(self, task: Task, arrays: Arrays) -> None:
        self._task, self._names = task, set(arrays)

    def before_training(self, model: nn.Module, training: TrainingConfig) -> None:
        for name, role in parameters.roles(self._task, model).items():
            if role == "local" and name in self._names:
                raise TaskError(
                    f"the task keeps {name} local, but the run's model shares it",
                    hint='to start from a complete run.initial_model, add [personalisation] with method = "finetune"',
                    public=True,
                )
