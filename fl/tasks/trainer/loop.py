"""Local training and evaluation as functions of a task. Each selects the task's trainer, and calls it."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fl import seeding
from fl.arrays import F32, Arrays, Layout
from fl.errors import TaskError
from fl.tasks.base import Site, Task
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders, training_set
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.results import (
    EvaluationResult as EvaluationResult,
)
from fl.tasks.interface.results import (
    LoopReport as LoopReport,
)
from fl.tasks.interface.results import (
    TrainResult as TrainResult,
)
from fl.tasks.interface.site import use_site
from fl.tasks.interface.trainer import Feature, Progress, Work, features_of
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer import parameters
from fl.tasks.trainer.loops.built_in import (
    SINGLE_EXAMPLE_ERROR as SINGLE_EXAMPLE_ERROR,
)
from fl.tasks.trainer.loops.built_in import (
    class_weights as class_weights,
)
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.trainer.torch_trainer import TorchTrainer

if TYPE_CHECKING:
    from torch.utils.data import Dataset


@dataclasses.dataclass(frozen=True, slots=True)
class CentralResult(EvaluationResult):
    """The result of the centralised baseline, which trains on all data at once."""

    training: TrainResult
    """The result of its training."""


def initial_arrays(task: Task, seed: int, *, with_frozen: bool = True) -> dict[str, F32]:
    """Return a run's initial parameters: those of a new model, bit-identical for the same seed.

    Args:
        task: Builds the model.
        seed: The run's seed.
        with_frozen: Include frozen tensors, instead of identifying them as the base (``fl.tasks.weights.frozen``).
            Tensors that a task's own ``role`` or ``is_shared`` excludes are never included.

    Raises:
        TaskError: If torch is missing or the model has a parameter that cannot be aggregated.
    """
    return trainer_of(task).initial_arrays(seed, with_frozen=with_frozen)


def train(
    task: Task,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    *,
    seed: int,
    effort: float = 1.0,
    progress: Progress | None = None,
    pin_memory: bool = True,
    hooks: Sequence[TrainingHook] = (),
    local: Arrays | None = None,
    is_private: bool = False,
) -> TrainResult:
    """Train the global model on a site's data.

    Args:
        task: The learning problem.
        arrays: The global parameters, as returned by ``fl.tasks.trainer.parameters.get``.
        site: The site whose data is used.
        training: Local training hyperparameters.
        seed: Seeds all randomness, such as shuffling and dropout.
        effort: Multiplier on the number of batches that ``training`` specifies.
        progress: Called after each batch.
        pin_memory: Whether batches for a CUDA device are loaded into pinned memory.
        hooks: Called in this order before training, at each step and after training.
        local: The site's own tensors, as for ``parameters.load_model``.
        is_private: Whether differential privacy applies, so that a reader cannot resample in each round.

    Returns:
        The update, metrics and resource use. Divergence is not an error here: the non-finite update and loss are
        returned, and the server discards them.

    Raises:
        TaskError: If the data is missing, empty or invalid, ``arrays`` do not match the task's model, one example does
            not fit in memory, or torch is missing.
        ConfigError: If ``training.device`` is unavailable.

    Guarantees:
        The result is bit-identical for the same arguments on the same kind of CPU. Global state is restored.
    """
    work = Work(
        arrays=arrays,
        site=site,
        training=training,
        seed=seed,
        effort=effort,
        progress=progress,
        pin_memory=pin_memory,
        hooks=hooks,
        local=local,
        is_private=is_private,
    )
    trainer = trainer_of(task)
    trainer.require(*work.features)
    with use_site(site):
        result = trainer.train(work)
    return dataclasses.replace(result, update=_in_layout_of(arrays, result.update))


def _in_layout_of(arrays: Arrays, update: dict[str, F32]) -> dict[str, F32]:
    """Check a trainer's update, and put it in the model's order. The centre cannot check a masked vector."""
    layout = Layout.of(arrays)
    ordered = {name: update[name] for name in arrays if name in update}
    ordered.update(update)
    if difference := layout.difference(Layout.of(ordered)):
        hint = "return one array for each of the model's, with its name and shape"
        raise TaskError(f"the trainer's update does not fit the model: {difference}", hint=hint)
    return ordered


def evaluate(task: Task, arrays: Arrays, dataset: Any, training: TrainingConfig) -> EvaluationResult:
    """Evaluate a model on a dataset.

    Args:
        task: Provides the model, loss and metrics.
        arrays: The parameters to evaluate.
        dataset: For example ``task.evaluation_data(site)`` or ``task.centre_data()``.
        training: Device, precision and batch size. The precision ``auto`` is float32 here, so that the metrics of sites
            with different hardware are comparable.

    Raises:
        TaskError: If the dataset is empty, ``arrays`` do not match the task's model, one example does not fit in
            memory, or torch is missing.
        ConfigError: If ``training.device`` is unavailable.
    """
    return _central_trainer(task).evaluate_on(dataset, arrays, training)


def evaluate_at_site(task: Task, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
    """Evaluate a model on a site's evaluation set. At a very small site it may be empty, giving no metrics.

    Raises:
        FLError: As ``evaluate`` does.
    """
    trainer = trainer_of(task)
    trainer.require(*features_of(training))
    with use_site(site):
        return trainer.evaluate(arrays, site, training)


def centralised(
    task: Task,
    training: TrainingConfig,
    *,
    epochs: int,
    seed: int,
    site: Site | None = None,
    progress: Progress | None = None,
) -> CentralResult:
    """Train and evaluate the centralised baseline, with which a federated run is compared.

    If the task has data at the centre, the baseline trains on the sites' training and evaluation sets, and evaluates on
    the centre's data. Otherwise it uses the train/evaluation split of ``site``.

    Args:
        task: The learning problem.
        training: Training hyperparameters; ``epochs`` overrides their number of epochs.
        epochs: The number of epochs.
        seed: Seeds the initial parameters and all randomness in training.
        site: A site that has all data; by default the task's shared dataset as a single partition.
        progress: Called after each batch.

    Raises:
        TaskError: As ``train`` and ``evaluate`` do.
        ConfigError: If ``training.device`` is unavailable.
    """
    trainer = _central_trainer(task)
    data_site = site or Site("centre")
    with use_site(data_site):
        arrays = parameters.with_initial_local(task, initial_arrays(task, seed))
    centre = loaders.centre_data(task)
    evaluation = loaders.read(task, data_site, "evaluation") if centre is None else centre

    def read() -> Dataset[Any]:
        own: Dataset[Any] = training_set.read(task, data_site, seed, is_centralised=True)
        return own if centre is None else batches.concatenate(own, loaders.read(task, data_site, "evaluation"))

    training = dataclasses.replace(training, epochs=epochs)
    if training.class_weights == "balanced":
        from fl.tasks.data.class_counts import balanced, count

        training = dataclasses.replace(training, class_weights=balanced(count(task, read())))
    work = Work(
        arrays=arrays,
        site=data_site,
        training=training,
        seed=seeding.derive(seed, "central training"),
        progress=progress,
    )
    result = trainer.train_on(read, work)
    final = {name: arrays[name] + result.update[name] for name in arrays}
    evaluated = evaluate(task, final, evaluation, training)
    return CentralResult(evaluated.num_examples, evaluated.metrics, result, sums=evaluated.sums)


def _central_trainer(task: Task) -> TorchTrainer:
    """Return the trainer for data that belongs to no site, which is read as a torch dataset."""
    trainer_of(task).require(Feature.CENTRAL_DATA)
    return TorchTrainer(task)
