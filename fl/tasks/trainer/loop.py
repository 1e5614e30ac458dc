"""Local training and evaluation: a site's half of a round. ``fl.worker`` and the simulator call it.

``train`` loads the global model, trains it as ``[training]`` specifies, and returns the update. It selects the device
and precision (``device``), falls back to micro-batches when memory runs out (``memory``), is bit-identical between runs
on a CPU (``determinism``), and reports its resource use (``meter``). On a CUDA device, it loads batches in the
background (``prefetch``) and synchronises once per logging interval (``measurements``). At a site that allows it,
several processes run this code together (``_ranks``). A ``DataLoader``'s workers are in ``_workers``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

from fl import seeding
from fl.arrays import F32, Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.metrics import pooled
from fl.system._task_progress import report_progress
from fl.tasks._user_code import seeds
from fl.tasks.base import Site, Task, _uses_training_step, assigns_roles, has_fit
from fl.tasks.data import batches, fingerprints
from fl.tasks.data._loading import dtypes, loaders, training_set
from fl.tasks.interface import _opt_in
from fl.tasks.interface.hooks import ProximalTerm, TrainingHook, trainable
from fl.tasks.interface.site import use_site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime import memory
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose, choose_precision, warn_of_unused_gpus
from fl.tasks.runtime.meter import Meter
from fl.tasks.trainer import _changes, _lightning, _ranks, _unsent, parameters, scaffold
from fl.tasks.trainer._evaluation import Evaluation
from fl.tasks.trainer._workers import pool
from fl.tasks.trainer._workers.process import torch_workers_allowed
from fl.tasks.trainer.measurements import AutocastError, LossAndMetrics, Measurement
from fl.tasks.trainer.prefetch import prefetch

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from fl.tasks.trainer._replica import Replica

log = logging.getLogger(__name__)

Progress = Callable[[int, int], None]
"""Called after each batch with the number of batches done and of all batches."""


@dataclasses.dataclass(frozen=True, slots=True)
class LoopReport:
    """The device and resource use of one local training."""

    device: str
    """``cuda``, ``xpu``, ``mps`` or ``cpu``."""

    precision: Literal["float32", "bfloat16"]
    """Precision of the forward pass."""

    micro_batch_size: int
    """The final micro-batch size; below ``training.batch_size`` if memory ran out."""

    out_of_memory: int
    """The number of out-of-memory errors, each of which halved the micro-batch size."""

    peak_memory_bytes: int
    """See ``fl.tasks.runtime.meter.Meter``."""

    samples_per_s: float
    """Training throughput in examples per second, including data loading."""

    wall_s: float
    """Total seconds for building the model, reading data and training."""

    energy_j: float | None
    """GPU energy in joules; ``None`` if NVML does not report it."""

    cpu_s: float | None
    """CPU seconds; ``None`` if several sites were trained in one batched computation."""


@dataclasses.dataclass(frozen=True, slots=True)
class TrainResult:
    """The result of one site's local training."""

    update: dict[str, F32]
    """Local minus global parameters, float32; not finite where the training diverged."""

    num_examples: int
    """The site's number of training examples, which by default is its weight in the mean."""

    metrics: dict[str, float]
    """``loss`` and the task's metrics, as running means over the last epoch."""

    report: LoopReport
    """Device and resource use."""

    effort: float = 1.0
    """The number of batches trained, relative to the number that ``training`` specifies."""

    num_drawn: int | None = dataclasses.field(default=None, kw_only=True)
    """The number of distinct examples that were trained on, if a ``DataLoader`` or ``collate`` formed the batches."""

    weight: int | None = dataclasses.field(default=None, kw_only=True)
    """The result of the task's ``site_weight``, if it has one."""


@dataclasses.dataclass(frozen=True, slots=True)
class EvaluationResult:
    """The result of an evaluation at a site or at the centre."""

    num_examples: int
    """The number of evaluated examples."""

    metrics: dict[str, float]
    """``loss``, the task's metrics, and those in ``evaluation.metrics``."""

    sums: dict[str, float] = dataclasses.field(default_factory=dict, kw_only=True)
    """The sums from which ``evaluation.metrics`` are computed; see ``fl.metrics.pooled``."""


@dataclasses.dataclass(frozen=True, slots=True)
class CentralResult(EvaluationResult):
    """The result of the centralised baseline, which trains on all data at once."""

    training: TrainResult
    """The result of its training."""


SINGLE_EXAMPLE_ERROR = "Expected more than 1 value per channel"
"""The error text of torch's batch normalisation for a batch of one example."""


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
    model, seed = _unsent.initial_model(task, seed)
    with deterministic(seed, choose("cpu"), cpu_threads=1):
        is_whole = with_frozen and not assigns_roles(task)
        arrays = parameters.get(model) if is_whole else parameters.shared_arrays(task, model, seed)
        _lightning.check(task, model)
        return arrays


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
    owner = f"site {site.id}"

    def read() -> Any:
        return loaders.read(task, site) if is_private else training_set.read(task, site, seed)

    with use_site(site):
        return _with_float32_fallback(
            lambda config: _train(task, arrays, read, owner, config, seed, progress, effort, pin_memory, hooks, local),
            training,
        )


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
    device = choose(training.device)
    import torch

    dataset = loaders.as_dataset(task, dataset, "evaluation")
    training = _with_batch_size_of(dataset, training)
    num_examples = batches.count(dataset, "this dataset", "evaluation")
    with deterministic(0, device, training.cpu_threads), memory.explain_out_of_memory(device), torch.no_grad():
        model = parameters.load_model(task, arrays)
        epoch = functools.partial(_evaluation_epoch, dataset, training.batch_size, device)
        means, sums = Evaluation(task, model.to(device), training, device, epoch).run(dataset)
    return EvaluationResult(num_examples, means | pooled.values(training.metrics or (), sums), sums=sums)


def evaluate_at_site(task: Task, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
    """Evaluate a model on a site's evaluation set. At a very small site it may be empty, giving no metrics.

    Raises:
        FLError: As ``evaluate`` does.
    """
    with use_site(site):
        dataset = fingerprints.evaluation_data(task, site)
        if not batches.count(dataset, f"site {site.id}", "evaluation", may_be_empty=True):
            return EvaluationResult(0, {})
        return evaluate(task, arrays, dataset, training)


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
    owner, seed = f"site {data_site.id}", seeding.derive(seed, "central training")
    result = _with_float32_fallback(lambda config: _train(task, arrays, read, owner, config, seed, progress), training)
    final = {name: arrays[name] + result.update[name] for name in arrays}
    evaluated = evaluate(task, final, evaluation, training)
    return CentralResult(evaluated.num_examples, evaluated.metrics, result, sums=evaluated.sums)


def _with_float32_fallback(run: Callable[[TrainingConfig], TrainResult], training: TrainingConfig) -> TrainResult:
    """Train, and start again in float32 if the precision is ``auto`` and the task cannot run under autocast."""
    try:
        return run(training)
    except AutocastError as err:
        if training.precision != "auto":
            raise
        log.warning("training in float32, because %s; %s", err.message, err.hint)
    return run(dataclasses.replace(training, precision="float32"))


def _train(
    task: Task,
    arrays: Arrays,
    read: Callable[[], Dataset[Any]],
    owner: str,
    training: TrainingConfig,
    seed: int,
    progress: Progress | None,
    effort: float = 1.0,
    pin_memory: bool = True,
    hooks: Sequence[TrainingHook] = (),
    local: Arrays | None = None,
) -> TrainResult:
    device = choose(training.device)
    if (ranks := _ranks.current()) and ranks.rank:  # OpenMP hangs with several threads in a fork
        training = dataclasses.replace(training, cpu_threads=1)
    with (
        deterministic(seed, device, training.cpu_threads),
        memory.explain_out_of_memory(device),
        Meter(device) as total_meter,
    ):
        dataset = read()
        num_examples = batches.count(dataset, owner, "training")
        weight = _opt_in.weight(task, loaders.source_of(dataset))
        if not has_fit(task):
            _warn_of_loader(dataset, training)
            training = _with_batch_size_of(dataset, training)
        if effort != 1:
            per_epoch = _epoch_examples(dataset, training.batch_size)
            unscaled = training
            training = unscaled.times(effort, per_epoch)
            effort = _batches(training, per_epoch) / _batches(unscaled, per_epoch)  # after rounding to whole batches
        model = parameters.load_model(task, arrays, local)
        model.to(device)
        if not _lightning.trains(task, model):  # Lightning leaves each layer in the mode that its author chose
            model.train()
        if training.proximal_mu and not has_fit(task):  # a task's own fit reads it from ``training``
            hooks = (*hooks, ProximalTerm(training.proximal_mu))
        for hook in hooks:
            hook.before_training(model, training)
        corrections = [hook for hook in hooks if hook.corrects_gradients]
        trainer: _CustomFit | _Trainer
        if has_fit(task):
            trainer = _CustomFit(task, model, training, device, seed, corrections)
        else:
            trainer = _Trainer(task, model, training, device, seed, corrections, pin_memory=pin_memory)
        own_seed = seeding.derive(seed, ranks.rank if ranks else 0)
        own_generators = seeds.own_generators([*loaders.augmenting(dataset), model], own_seed)
        with _changes.checked(task, model, arrays), own_generators, Meter(device) as epochs:
            metrics = trainer.run(dataset, num_examples, progress)
        model.zero_grad()  # frees gradients, which are as large as the model
        for hook in hooks:
            hook.after_training(model, trainer.steps)
        update = parameters.update(model, arrays)
        if not trainer.is_warming_up:
            _changes.warn_if_zero(model, update)
    report = LoopReport(
        device=device.type,
        precision=trainer.precision,
        micro_batch_size=trainer.micro_batches.size,
        out_of_memory=trainer.micro_batches.halvings,
        peak_memory_bytes=total_meter.peak_memory_bytes,
        samples_per_s=round(trainer.num_seen / epochs.wall_s, 3),
        wall_s=round(total_meter.wall_s, 6),
        energy_j=total_meter.energy_j,
        cpu_s=total_meter.cpu_s,
    )
    report = _of_all_ranks(report) if _ranks.current() else report
    return TrainResult(update, num_examples, metrics, report, effort, num_drawn=trainer.num_drawn, weight=weight)


def _precision(task: Task, training: TrainingConfig, device: torch.device) -> Literal["float32", "bfloat16"]:
    """Resolve ``training.precision``. ``auto`` is float32 unless the task is known to train as well in bfloat16."""
    owner = getattr(task.with_options, "__self__", task)  # also behind a simulation's wrapper
    is_known = any(
        cls.__module__ in ("fl.tasks.builtin.images", "fl.tasks.builtin.text") for cls in type(owner).__mro__
    )
    if training.precision == "auto" and not is_known:
        return "float32"
    return choose_precision(training.precision, device)


def _of_all_ranks(own: LoopReport) -> LoopReport:
    """Return a report with the energy and CPU time of all ranks, and the largest peak memory."""
    from fl.tasks.trainer._replica import gather

    reports = gather(own)
    return dataclasses.replace(
        own,
        out_of_memory=max(it.out_of_memory for it in reports),
        peak_memory_bytes=max(it.peak_memory_bytes for it in reports),
        energy_j=None if own.energy_j is None else sum(it.energy_j or 0.0 for it in reports),
        cpu_s=sum(it.cpu_s or 0.0 for it in reports),
    )


def _with_batch_size_of(dataset: Any, training: TrainingConfig) -> TrainingConfig:
    size = dataset.batch_size if isinstance(dataset, loaders.Batched) else None
    return dataclasses.replace(training, batch_size=size) if size else training


def _warn_of_loader(dataset: Any, training: TrainingConfig) -> None:
    """Report what is ignored because of a ``DataLoader``, and what a resumed run cannot repeat."""
    if not isinstance(dataset, loaders.Batched):
        return
    warnings = list(dataset.warnings)
    if dataset.batch_size and training.batch_size not in (dataset.batch_size, TrainingConfig().batch_size):
        warnings.append("training.batch_size is ignored, because the DataLoader has its own; pass its dataset instead")
    for warning in warnings:
        data_warnings.warn(warning, public=warning)


def _epoch_examples(dataset: Any, batch_size: int) -> int:
    """Return the size of a plain dataset that has as many batches in an epoch."""
    import torch

    if not isinstance(dataset, loaders.Batched):
        return len(dataset)
    return max(1, len(dataset.index_batches(batch_size, torch.Generator()))) * batch_size


def _batches(training: TrainingConfig, num_examples: int) -> int:
    return training.epochs * batches.num_batches(num_examples, training.batch_size, training.max_batches)


def _epoch(
    dataset: Dataset[Any],
    batch_size: int,
    device: torch.device,
    *,
    pin_memory: bool = True,
    replica: Replica | None = None,
    workers: pool.Pool | None = None,
    **sampling: Any,
) -> contextlib.closing[Generator[tuple[Any, Any]]]:
    """Return a context with the batches of one epoch. ``sampling`` has the options of ``batches.batches``."""
    index_batches = batches.sample_indices(dataset, batch_size, **sampling)
    index_batches = replica.shares(index_batches) if replica else index_batches
    if workers and workers.is_useful(index_batches):
        loader = workers.epoch(index_batches)
    elif device.type == "cuda":
        loader = prefetch(dataset, index_batches, pin_memory=pin_memory)
    else:
        loader = batches._load_all(dataset, index_batches)
    return contextlib.closing(batches._timed(loader))


@contextlib.contextmanager
def _evaluation_epoch(dataset: Any, batch_size: int, device: torch.device) -> Iterator[Iterator[Any]]:
    """Open the batches of an evaluation, which report the progress as they are consumed."""
    groups = dataset.groups if isinstance(dataset, loaders.Batched) else None
    total = len(groups) if groups else batches.num_batches(len(dataset), batch_size)

    def reporting(loader: Iterable[Any]) -> Iterator[Any]:
        for done, batch in enumerate(loader, 1):
            yield batch
            report_progress(min(1.0, done / total))

    with pool.opened(dataset, device) as workers, _epoch(dataset, batch_size, device, workers=workers) as loader:
        yield reporting(loader)


class _CustomFit:
    """Runs one round with a task's own ``fit``, which is assumed to follow ``training``."""

    is_warming_up = False

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        training: TrainingConfig,
        device: torch.device,
        seed: int,
        corrections: Sequence[TrainingHook],
    ) -> None:
        if corrections:
            raise TaskError(
                f"{type(corrections[0]).__name__} corrects the gradient of each step, but the task "
                f"{type(task).__name__} trains with its own fit method",
                hint="remove fit to use the built-in training loop, or choose another method",
                public=True,
            )
        self.precision = _precision(task, training, device)
        self.micro_batches = memory.MicroBatches(training.batch_size, device)
        self.num_seen = self.steps = 0
        self.num_drawn: int | None = None
        self._task, self._model, self._training, self._seed = task, model, training, seed

    def run(self, dataset: Any, num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Call ``fit`` and return its metrics."""
        training = self._training
        with torch_workers_allowed():
            measured = self._task.fit(self._model, loaders.source_of(dataset), training, self._seed % 2**32)
        self.steps = epoch_batches = _batches(training, num_examples)
        self.num_seen = min(training.epochs * num_examples, epoch_batches * training.batch_size)
        if progress:
            progress(epoch_batches, epoch_batches)
        try:
            return {str(name): float(value) for name, value in measured.items()}
        except (AttributeError, TypeError, ValueError) as err:
            raise TaskError(
                "the task's fit method did not return a mapping from names to numbers",
                hint='end it with return {"loss": loss}',
                public=True,
            ) from err


def _replicate(task: Task, model: nn.Module, device: torch.device) -> Replica | None:
    """Return this rank's replica of the model; ``None`` if this process trains alone."""
    if (ranks := _ranks.current()) is None:
        warn_of_unused_gpus(device)
        return None
    from fl.tasks.trainer import _replica

    reason = "the model has its own training_step" if _uses_training_step(task, model) else _replica.obstacle(model)
    if reason:
        ranks.dismiss(reason)
        return None
    return _replica.Replica(ranks, model, device)


@dataclasses.dataclass(frozen=True, slots=True)
class _Schedule:
    """The batches of one round."""

    passes: list[Any]
    """The data of each pass. There may be more passes than epochs if a hook repeats the data."""

    epoch_steps: list[int]
    """The number of steps in each epoch."""

    sampling: dict[str, Any]
    """The options with which ``_epoch`` forms batches; empty if they were drawn in advance."""


def _merge_single_examples(epoch: list[Sequence[int]]) -> None:
    """Merge each batch of one example with the batch before it, in place. The first is merged with the second."""
    for index in reversed(range(1, len(epoch))):
        is_single = len(epoch[index]) == 1
        follows_single_first = index == 1 and len(epoch[0]) == 1
        if is_single or follows_single_first:
            batch = epoch.pop(index)
            epoch[index - 1] = [*epoch[index - 1], *batch]


class _Trainer:
    """Runs one round with the built-in training loop."""

    is_warming_up = False
    """Whether a module's scheduler starts the run at the rate 0."""

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        training: TrainingConfig,
        device: torch.device,
        seed: int,
        corrections: Sequence[TrainingHook],
        *,
        pin_memory: bool,
    ) -> None:
        from fl.tasks.trainer.optimisers import _Parameters  # imports torch

        self._replica = _replicate(task, model, device)
        self.model = model
        self._pin_memory = pin_memory
        self.precision = _precision(task, training, device)
        self.micro_batches = memory.MicroBatches(training.batch_size, device)
        self.num_seen = self.steps = 0
        self.num_drawn: int | None = None
        self._training = training
        self._device = device
        self._seed = seed
        self._measured = LossAndMetrics(
            task,
            self.model,
            device,
            self.precision,
            class_weights(training, device),
            pooled_later=training.metrics or (),
        )
        self._optimiser = task.optimiser(_Parameters(model), training)
        self._convert = dtypes.Converter(model)
        self._trained = trainable(model)
        self._corrections = corrections
        self._module = None
        _lightning.warn_if_ignored(task, model)
        if _uses_training_step(task, model):
            self._module = _lightning.Steps(task, model, training, device, self._measured)
            if any(isinstance(hook, scaffold.ControlVariates) for hook in corrections):
                scaffold.ControlVariates.check(task, training, is_masked=False)  # ``model`` may have imported Lightning

    def run(self, dataset: Any, num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Train all epochs, and return the mean metrics of the last one."""
        training = self._training
        is_batched = isinstance(dataset, loaders.Batched)
        if not is_batched and batches.has_single_example_last_batch(
            num_examples, training.batch_size, training.max_batches
        ):
            self._check_single_example(dataset, num_examples)
        order = self._reseed()
        schedule = self._schedule(dataset, num_examples, order)
        total_steps = sum(schedule.epoch_steps)
        steps_before_last_epoch = total_steps - schedule.epoch_steps[-1]

        loader_options: dict[str, Any] = {"pin_memory": self._pin_memory, **schedule.sampling}
        if self._replica:
            self._replica.begin(self._seed, num_examples, total_steps)
            loader_options["replica"] = self._replica
        ranks = _ranks.current()
        is_first_rank = ranks is None or ranks.rank == 0
        with (
            pool.opened(dataset, self._device, pin_memory=self._pin_memory) as workers,
            self._module.fitting(schedule.epoch_steps) if self._module else contextlib.nullcontext(),
        ):
            if workers:
                loader_options["workers"] = workers
            for data in schedule.passes:
                with _epoch(data, training.batch_size, self._device, **loader_options) as loader:
                    for batch in loader:
                        if self.steps == total_steps:  # the last pass over repeated data may be partial
                            break
                        self._step(batch, measure=self.steps >= steps_before_last_epoch)
                        if is_first_rank:
                            report_progress(self.steps / total_steps)
                        if progress:
                            progress(self.steps, total_steps)
        return self._finish()

    def _reseed(self) -> torch.Generator:
        """Seed torch, so that training does not depend on how the model was built. Return the shuffling generator."""
        import torch

        if self._device.type == "cpu":
            torch.default_generator.manual_seed(self._seed)  # faster, because seeding GPUs formats a stack trace
        else:
            torch.manual_seed(self._seed)
        return torch.Generator().manual_seed(seeding.derive(self._seed, "order"))

    def _schedule(self, dataset: Any, num_examples: int, order: torch.Generator) -> _Schedule:
        """Divide the round into passes over the data."""
        training = self._training
        repeats = any(hook.repeats_data for hook in self._corrections)
        if isinstance(dataset, loaders.Batched):
            plan = self._plan(dataset, order, repeats=repeats)
            passes = [dataclasses.replace(dataset, groups=epoch) for epoch in plan]
            return _Schedule(passes=passes, epoch_steps=[len(epoch) for epoch in plan], sampling={})

        allow_single = self.micro_batches.allow_single
        steps_per_pass = batches.num_batches(num_examples, training.batch_size, training.max_batches)
        if not allow_single:  # the last example joins the batch before it
            steps_per_pass -= 1
        steps_per_epoch = training.max_batches if repeats and training.max_batches else steps_per_pass
        num_passes = math.ceil(training.epochs * steps_per_epoch / steps_per_pass)
        return _Schedule(
            passes=[dataset] * num_passes,
            epoch_steps=[steps_per_epoch] * training.epochs,
            sampling={"shuffle": order, "at_most": training.max_batches, "allow_single": allow_single},
        )

    def _plan(self, data: loaders.Batched, order: torch.Generator, *, repeats: bool) -> list[list[Sequence[int]]]:
        """Draw the batches of all epochs in advance, because a sampler decides their number and sizes."""
        plan = []
        for _ in range(self._training.epochs):
            plan.append(self._draw_epoch(data, order, repeats=repeats))
        if any(len(batch) == 1 for epoch in plan for batch in epoch):
            self._check_single_example(loaders.head(data), len(data))
        if not self.micro_batches.allow_single:
            for epoch in plan:
                _merge_single_examples(epoch)
        largest_batch_size = max(len(batch) for epoch in plan for batch in epoch)
        self.micro_batches.size = max(self._training.batch_size, largest_batch_size)
        self.num_drawn = len({row for epoch in plan for batch in epoch for row in batch})
        return plan

    def _draw_epoch(self, data: loaders.Batched, order: torch.Generator, *, repeats: bool) -> list[Sequence[int]]:
        """Draw the rows of one epoch's batches. With ``repeats``, draw until there are ``training.max_batches``."""
        training = self._training
        min_batches = training.max_batches if repeats and training.max_batches else 1
        epoch: list[Sequence[int]] = []
        while len(epoch) < min_batches:
            drawn = data.index_batches(training.batch_size, order)
            if not drawn:
                hint = "lower its batch_size, or leave drop_last out"
                raise TaskError("the DataLoader yields no batch", hint=hint, public=True)
            epoch += drawn
        return epoch[: training.max_batches]

    def _finish(self) -> dict[str, float]:
        """Free the training state, and return the last epoch's metrics, averaged over all ranks."""
        self.is_warming_up = bool(self._module and self._module.is_warming_up)
        logged_metrics = self._module.logged if self._module else {}
        del self._optimiser, self._module  # they may be as large as the model, and the update needs the memory
        metrics = self._measured.result()[0]
        replica = self._replica
        self._replica = None
        if replica:
            replica.check_buffers()
            num_measured = sum(count for count, _ in self._measured._means)
            return replica.mean(metrics, num_measured)
        return metrics | logged_metrics

    def _check_single_example(self, dataset: Dataset[Any], num_examples: int) -> None:
        """Test whether the model accepts a batch of one example, which batch normalisation does not.

        Raises:
            TaskError: If it does not, and there is no other batch to merge the example into.
        """
        import torch

        if self._module:  # a trial of its training_step could have side effects
            norms = (it for it in self.model.modules() if isinstance(it, torch.nn.modules.batchnorm._BatchNorm))
            can_merge = min(num_examples, self._training.batch_size) > 1
            self.micro_batches.allow_single = not (can_merge and any(it.training for it in norms))
            return
        kept = [buffer.clone() for buffer in self.model.buffers()]
        try:
            with deterministic(0, self._device, self._training.cpu_threads), torch.no_grad():
                single_batch = next(batches.batches(loaders.head(dataset), 1))
                self._convert.attempt(
                    lambda: self._measured.loss(batches.to(self._convert(single_batch), self._device))
                )
            return
        except ValueError as err:
            if SINGLE_EXAMPLE_ERROR not in str(err):
                return  # unrelated to the batch size; training will raise it again
        finally:
            with torch.no_grad():
                for buffer, before in zip(self.model.buffers(), kept, strict=True):
                    buffer.copy_(before)
        if num_examples == 1 or self._training.batch_size == 1:
            cause = "training.batch_size is 1" if num_examples > 1 else "this site has one example"
            raise TaskError(
                f"the model cannot train on a batch of one example, but {cause}",
                hint="batch normalisation needs at least two; group normalisation does not",
                public=True,
            )
        self.micro_batches.allow_single = False

    def _step(self, batch: Any, *, measure: bool) -> None:
        """Take one optimiser step, and record its metrics if ``measure`` is set."""
        import torch

        num_examples = batches.size(batch)
        counted, total = self._replica.next_batch() if self._replica else (num_examples, num_examples)
        self.num_seen += total
        self.steps += 1
        if self._module:  # without micro-batches, because its steps and hooks may have side effects
            self._module.train(batch, self._correct_gradients, measure=measure)
            return
        pieces: list[Measurement] = []
        buffers_before = [buffer.clone() for buffer in self.model.buffers()]

        def start() -> None:
            pieces.clear()
            self._optimiser.zero_grad()
            with torch.no_grad():
                for buffer, before in zip(self.model.buffers(), buffers_before, strict=True):
                    buffer.copy_(before)

        def piece(start: int, stop: int) -> None:
            part = batches.to(self._convert(batches.slice_batch(batch, start, stop)), self._device)
            weight = (stop - start) / total if counted else 0.0
            if self._replica:
                self._replica.backward(lambda: self._measured.loss(part), weight)
            else:
                torch.autograd.backward(self._measured.loss(part) * weight)
            if measure and counted:
                pieces.append(self._measured.measure(stop - start))

        self._convert.attempt(lambda: self.micro_batches.run(num_examples, start=start, piece=piece))
        if self._replica:
            self._replica.average_gradients()
        self._correct_gradients()
        self._optimiser.step()
        self._measured.record(pieces)

    def _correct_gradients(self) -> None:
        import torch

        if self._corrections or self._training.max_gradient_norm is not None:
            from fl.tasks.trainer.optimisers import _dense_gradients  # imports torch

            with _dense_gradients(self._trained.values()):
                for hook in self._corrections:
                    hook.correct_gradients(self._trained)
                if self._training.max_gradient_norm is not None:
                    torch.nn.utils.clip_grad_norm_(self._trained.values(), self._training.max_gradient_norm)


def class_weights(training: TrainingConfig, device: torch.device) -> Tensor | None:
    """Return the class weights as a tensor of shape ``(C,)``, or ``None`` if classes are unweighted.

    Raises:
        TaskError: If they are ``balanced``, but the server has not replaced that with numbers.
    """
    import torch

    if training.class_weights == "balanced":
        raise TaskError("training.class_weights is balanced, but the classes have not been counted", public=True)
    return None if training.class_weights is None else torch.tensor(training.class_weights, device=device)
