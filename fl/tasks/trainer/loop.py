"""Local training and evaluation: a site's half of a round. ``fl.worker`` and the simulator call it.

``train`` loads the global model, trains it as ``[training]`` specifies, and returns the update. It selects the device
and precision (``device``), falls back to micro-batches when memory runs out (``memory``), is bit-identical between runs
on a CPU (``determinism``), and reports its resource use (``meter``).
"""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal

from fl import seeding
from fl.arrays import F32, Arrays
from fl.errors import TaskError
from fl.metrics import pooled
from fl.tasks import fingerprints
from fl.tasks.base import Site, Task, has_fit, overrides
from fl.tasks.trainer import batches, memory, parameters
from fl.tasks.trainer.determinism import deterministic
from fl.tasks.trainer.device import choose, choose_precision
from fl.tasks.trainer.meter import Meter
from fl.tasks.training import TrainingConfig

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn
    from torch.utils.data import Dataset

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
    """See ``fl.tasks.trainer.meter.Meter``."""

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
    """The site's number of training examples, which is its weight in the mean."""

    metrics: dict[str, float]
    """``loss`` and the task's metrics, as running means over the last epoch."""

    report: LoopReport
    """Device and resource use."""

    effort: float = 1.0
    """The number of batches trained, relative to the number that ``training`` specifies."""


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

_Means = tuple[int, dict[str, float]]
"""A number of examples, and means over them."""


def initial_arrays(task: Task, seed: int, *, with_frozen: bool = True) -> dict[str, F32]:
    """Return a run's initial parameters: those of a new model, bit-identical for the same seed.

    Args:
        task: Builds the model.
        seed: The run's seed.
        with_frozen: Include frozen tensors, instead of identifying them as the base (``fl.tasks.frozen``). Tensors that
            a task's own ``is_shared`` excludes are never included.

    Raises:
        TaskError: If torch is missing or the model has a parameter that cannot be aggregated.
    """
    seed = seeding.derive(seed, "initial parameters")
    with deterministic(seed, choose("cpu"), cpu_threads=1):
        if with_frozen and not overrides(task, "is_shared"):
            return parameters.get(task.model())
        return parameters.shared_arrays(task, task.model(), seed)


def train(
    task: Task,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    *,
    seed: int,
    effort: float = 1.0,
    progress: Progress | None = None,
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
    return _train(task, arrays, lambda: task.train_data(site), f"site {site.id}", training, seed, progress, effort)


def evaluate(task: Task, arrays: Arrays, dataset: Dataset[Any], training: TrainingConfig) -> EvaluationResult:
    """Evaluate a model on a dataset.

    Args:
        task: Provides the model, loss and metrics.
        arrays: The parameters to evaluate.
        dataset: For example ``task.evaluation_data(site)`` or ``task.centre_data()``.
        training: Device, precision and batch size.

    Raises:
        TaskError: If the dataset is empty, ``arrays`` do not match the task's model, one example does not fit in
            memory, or torch is missing.
        ConfigError: If ``training.device`` is unavailable.
    """
    device = choose(training.device)
    import torch

    num_examples = batches.count(dataset, "this dataset", "evaluation")
    with deterministic(0, device, training.cpu_threads), memory.explain_out_of_memory(device), torch.no_grad():
        model = parameters.load_model(task, arrays)
        measured = _LossAndMetrics(task, model.to(device).eval(), device, choose_precision(training.precision, device))
        micro_batches = memory.MicroBatches(training.batch_size, device)
        names = training.metrics or ()

        def measure(batch: Any) -> list[tuple[_Means, dict[str, float]]]:
            pieces: list[tuple[_Means, dict[str, float]]] = []

            def piece(start: int, stop: int) -> None:
                measured.loss(batches.to(batches.slice_batch(batch, start, stop), device))
                pieces.append(((stop - start, measured.metrics()), measured.sums(names) if names else {}))

            micro_batches.run(batches.size(batch), start=pieces.clear, piece=piece)
            return pieces

        seen = [found for batch in batches.batches(dataset, training.batch_size) for found in measure(batch)]
    sums = pooled.add_sums(of_piece for _, of_piece in seen)
    return EvaluationResult(num_examples, _mean([means for means, _ in seen]) | pooled.values(names, sums), sums=sums)


def evaluate_at_site(task: Task, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
    """Evaluate a model on a site's evaluation set. At a very small site it may be empty, giving no metrics.

    Raises:
        FLError: As ``evaluate`` does.
    """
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
    arrays = initial_arrays(task, seed)
    data_site = site or Site("centre")
    centre = task.centre_data()
    evaluation = task.evaluation_data(data_site) if centre is None else centre

    def read() -> Dataset[Any]:
        own = task.train_data(data_site)
        return own if centre is None else batches.concatenate(own, task.evaluation_data(data_site))

    training = dataclasses.replace(training, epochs=epochs)
    if training.class_weights == "balanced":
        from fl.tasks.trainer.class_counts import balanced, count

        training = dataclasses.replace(training, class_weights=balanced(count(task, read())))
    result = _train(
        task, arrays, read, f"site {data_site.id}", training, seeding.derive(seed, "central training"), progress
    )
    final = {name: arrays[name] + result.update[name] for name in arrays}
    evaluated = evaluate(task, final, evaluation, training)
    return CentralResult(evaluated.num_examples, evaluated.metrics, result, sums=evaluated.sums)


def _train(
    task: Task,
    arrays: Arrays,
    read: Callable[[], Dataset[Any]],
    owner: str,
    training: TrainingConfig,
    seed: int,
    progress: Progress | None,
    effort: float = 1.0,
) -> TrainResult:
    device = choose(training.device)
    with (
        deterministic(seed, device, training.cpu_threads),
        memory.explain_out_of_memory(device),
        Meter(device) as total_meter,
    ):
        dataset = read()
        num_examples = batches.count(dataset, owner, "training")
        if effort != 1:
            before, training = training, training.times(effort, num_examples)
            effort = _batches(training, num_examples) / _batches(before, num_examples)
        model = parameters.load_model(task, arrays)
        model.to(device).train()
        trainer = (_CustomFit if has_fit(task) else _Trainer)(task, model, training, device, seed)
        with parameters.check_base_unchanged(model, arrays), Meter(device) as epochs:
            metrics = trainer.run(dataset, num_examples, progress)
        model.zero_grad()  # frees gradients, which are as large as the model
        update = parameters.update(model, arrays)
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
    return TrainResult(update, num_examples, metrics, report, effort)


def _batches(training: TrainingConfig, num_examples: int) -> int:
    return training.epochs * batches.num_batches(num_examples, training.batch_size, training.max_batches)


class _CustomFit:
    """Runs one round with a task's own ``fit``, which is assumed to follow ``training``."""

    def __init__(self, task: Task, model: nn.Module, training: TrainingConfig, device: torch.device, seed: int) -> None:
        self.precision = choose_precision(training.precision, device)
        self.micro_batches = memory.MicroBatches(training.batch_size, device)
        self.num_seen = 0
        self._task, self._model, self._training, self._seed = task, model, training, seed

    def run(self, dataset: Dataset[Any], num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Call ``fit`` and return its metrics."""
        training = self._training
        measured = self._task.fit(self._model, dataset, training, self._seed % 2**32)
        epoch_batches = _batches(training, num_examples)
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


class _Trainer:
    """Runs one round with the built-in training loop."""

    def __init__(self, task: Task, model: nn.Module, training: TrainingConfig, device: torch.device, seed: int) -> None:
        self.model = model
        self.precision = choose_precision(training.precision, device)
        self.micro_batches = memory.MicroBatches(training.batch_size, device)
        self.num_seen = 0
        self._training, self._device, self._seed = training, device, seed
        self._measured = _LossAndMetrics(task, self.model, device, self.precision, class_weights(training, device))
        self._optimiser = task.optimiser(self.model.parameters(), training)
        self._trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self._global = [(w, w.detach().clone()) for w in self._trained] if training.proximal_mu else []

    def run(self, dataset: Dataset[Any], num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Train all epochs, and return the mean metrics of the last one."""
        import torch

        training = self._training
        if batches.has_single_example_last_batch(num_examples, training.batch_size, training.max_batches):
            self._check_single_example(dataset, num_examples)
        allow_single = self.micro_batches.allow_single
        # Reseed, so that training does not depend on how the model was built. Seeding GPUs formats a stack trace.
        (torch.default_generator if self._device.type == "cpu" else torch).manual_seed(self._seed)
        order = torch.Generator().manual_seed(seeding.derive(self._seed, "order"))
        per_epoch = batches.num_batches(num_examples, training.batch_size, training.max_batches) - (not allow_single)
        seen: list[_Means] = []
        for epoch in range(training.epochs):
            is_last = epoch == training.epochs - 1
            one_pass = batches.batches(
                dataset, training.batch_size, shuffle=order, at_most=training.max_batches, allow_single=allow_single
            )
            for number, batch in enumerate(one_pass, start=1):
                seen += self._step(batch, measure=is_last)
                if progress:
                    progress(epoch * per_epoch + number, training.epochs * per_epoch)
        del self._optimiser, self._global  # each may be as large as the model, and the update needs the memory
        return _mean(seen)

    def _check_single_example(self, dataset: Dataset[Any], num_examples: int) -> None:
        """Test whether the model accepts a batch of one example, which batch normalisation does not.

        Raises:
            TaskError: If it does not, and there is no other batch to merge the example into.
        """
        import torch
        from torch.utils.data import Subset

        kept = [buffer.clone() for buffer in self.model.buffers()]
        try:
            with deterministic(0, self._device, self._training.cpu_threads), torch.no_grad():
                single_batch = next(batches.batches(Subset(dataset, [0]), 1))
                self._measured.loss(batches.to(single_batch, self._device))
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

    def _step(self, batch: Any, *, measure: bool) -> list[_Means]:
        """Take one optimiser step. Return metrics only if ``measure`` is set, because they synchronise the GPU."""
        import torch

        num_examples = batches.size(batch)
        pieces: list[_Means] = []
        buffers_before = [buffer.clone() for buffer in self.model.buffers()]

        def start() -> None:
            pieces.clear()
            self._optimiser.zero_grad()
            with torch.no_grad():
                for buffer, before in zip(self.model.buffers(), buffers_before, strict=True):
                    buffer.copy_(before)

        def piece(start: int, stop: int) -> None:
            loss = self._measured.loss(batches.to(batches.slice_batch(batch, start, stop), self._device))
            torch.autograd.backward(loss * ((stop - start) / num_examples))
            if measure:
                pieces.append((stop - start, self._measured.metrics()))

        self.micro_batches.run(num_examples, start=start, piece=piece)
        self._add_proximal_gradient()
        if self._training.max_gradient_norm is not None:
            torch.nn.utils.clip_grad_norm_(self._trained, self._training.max_gradient_norm)
        self._optimiser.step()
        self.num_seen += num_examples
        return pieces

    def _add_proximal_gradient(self) -> None:
        """Add FedProx's gradient of ``mu / 2 * |local - global|**2`` (Li et al. 2020, eq. 2)."""
        for parameter, at_start in self._global:
            if parameter.grad is not None:
                parameter.grad.add_(parameter.detach() - at_start, alpha=self._training.proximal_mu)


class _LossAndMetrics:
    """Computes a task's loss, and captures the model's outputs with a hook so that metrics can reuse them."""

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        device: torch.device,
        precision: str,
        weights: Tensor | None = None,
    ) -> None:
        self._task, self._model, self._weights = task, model, weights
        self._device_type, self._is_bfloat16 = device.type, precision == "bfloat16"
        self._outputs: Any = None
        # A weak reference, because a cycle would keep the model in memory until the next garbage collection.
        remember = weakref.WeakMethod(self._remember)

        def hook(module: nn.Module, inputs: Any, outputs: Any) -> None:
            if method := remember():
                method(outputs)

        model.register_forward_hook(hook)

    def loss(self, batch: tuple[Any, Any]) -> Tensor:
        """Return the mean loss of a batch that is on the device."""
        import torch

        self._inputs, self._targets = batch
        self._outputs = None
        with torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16):
            if self._weights is None:
                loss = self._task.loss(self._model, self._inputs, self._targets)
            else:
                loss = self._task.weighted_loss(self._model, self._inputs, self._targets, self._weights)
        self._loss = loss.detach()
        return loss

    def metrics(self) -> dict[str, float]:
        """Return the task's metrics and the loss for the batch of the last ``loss`` call."""
        measured = self._task.metrics(self._last_outputs(), self._targets)
        return {**{name: float(value) for name, value in measured.items()}, "loss": self._loss.item()}

    def sums(self, names: Sequence[str]) -> dict[str, float]:
        """Return the sums for pooled metrics (``fl.metrics.pooled``) and ratio metrics, for the last batch."""
        outputs, found = self._last_outputs(), dict[str, float]()
        of_classes = [name for name in names if name in pooled.CLASSIFICATION_METRICS]
        of_numbers = [name for name in names if name in pooled.REGRESSION_METRICS]
        if of_classes or of_numbers:
            predicted, actual = (
                tensor.double().cpu().numpy() for tensor in self._task.predictions(outputs, self._targets)
            )
            if of_classes:
                found |= pooled.classification_sums(of_classes, predicted, actual)
            if of_numbers:
                found |= pooled.regression_sums(predicted, actual)
        if own := [name for name in names if name not in (*of_classes, *of_numbers)]:
            quotients = self._task.ratio_metrics(outputs, self._targets)
            for name in own:
                if name not in quotients:
                    raise TaskError(
                        f"evaluation.metrics names {name}, which the task {type(self._task).__name__} does not compute",
                        hint="return it from the task's ratio_metrics method",
                        public=True,
                    )
                found[f"{name}/above"], found[f"{name}/below"] = map(float, quotients[name])
        return found

    def _last_outputs(self) -> Any:
        """Return the model's outputs for the batch of the last ``loss`` call."""
        import torch

        if self._outputs is None:  # the task's loss called only submodules, so the hook did not fire
            with (
                torch.no_grad(),
                torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16),
            ):
                self._model(self._inputs)
        return self._outputs

    def _remember(self, outputs: Any) -> None:
        self._outputs = batches.detached(outputs)


def class_weights(training: TrainingConfig, device: torch.device) -> Tensor | None:
    """Return the class weights as a tensor of shape ``(C,)``, or ``None`` if classes are unweighted.

    Raises:
        TaskError: If they are ``balanced``, but the server has not replaced that with numbers.
    """
    import torch

    if training.class_weights == "balanced":
        raise TaskError("training.class_weights is balanced, but the classes have not been counted", public=True)
    return None if training.class_weights is None else torch.tensor(training.class_weights, device=device)


def _mean(seen: list[_Means]) -> dict[str, float]:
    """Combine per-batch means into means over all examples."""
    num_examples = sum(number for number, _ in seen)
    names = dict.fromkeys(name for _, means in seen for name in means)
    return {name: sum(number * means[name] for number, means in seen) / num_examples for name in names}
