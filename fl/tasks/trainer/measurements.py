"""Computes a task's loss and metrics for the training loop, without making the host wait for a GPU at each step.

Reading a value from a GPU synchronises it. On a CUDA device, metrics therefore stay tensors, and those of
``LOGGING_INTERVAL`` batches are copied to the host in one transfer.
"""

from __future__ import annotations

import contextlib
import math
import operator
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.data import data_warnings
from fl.errors import TaskError
from fl.metrics import pooled
from fl.metrics.diagnostic import TABLE_OF
from fl.tasks._data import structure
from fl.tasks.base import Task, _uses_training_step, overrides
from fl.tasks.trainer import _own_loss, batches

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn

LOGGING_INTERVAL = 50
"""The number of batches, or micro-batches, whose metrics are read from a GPU at once."""

MAX_PENDING_VALUES = 1 << 22
"""Large predictions are read earlier, when this many values wait on the GPU."""

ADDITIVITY_CHECKS, ADDITIVITY_TOLERANCE = 8, 0.02
"""The ratio metrics of this many batches are also computed in two halves, which must add up as well as bfloat16 can."""

Measurement = dict[str, Any]
"""One micro-batch: ``count``, ``means`` and, for pooled metrics, ``predictions``, ``ratios`` and their ``halves``."""


class AutocastError(TaskError):
    """The task uses an operation that torch rejects under autocast, such as ``BCELoss``."""


class LossAndMetrics:
    """Computes a task's loss, and captures the model's outputs with a hook so that metrics can reuse them.

    Args:
        task: Provides the loss and the metrics.
        model: The model, on the device.
        device: The device.
        precision: ``bfloat16`` for automatic mixed precision.
        weights: The class weights.
        names: The pooled metrics (``fl.metrics.pooled``) and ratio metrics to compute.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        device: torch.device,
        precision: str,
        weights: Tensor | None = None,
        names: Sequence[str] = (),
    ) -> None:
        self._task, self._model, self._weights = task, model, weights
        self._device_type, self._is_bfloat16 = device.type, precision == "bfloat16"
        self._is_deferred = device.type == "cuda"
        self._uses_record_metrics = self._is_deferred and _has_builtin_metrics(task)
        self._has_steps = _uses_training_step(task, model)
        self._may_be_regression = (self._has_steps or overrides(task, "loss")) and not overrides(task, "metrics")
        self._has_accuracy = True
        self._of_classes = pooled.of_classes(names)
        self._of_numbers = [name for name in names if name in pooled.REGRESSION_METRICS]
        self._ratios = [name for name in names if name not in (*self._of_classes, *self._of_numbers)]
        self._checks_left = ADDITIVITY_CHECKS
        self._pending: list[Measurement] = []
        self._pending_values = 0
        self._means: list[tuple[int, dict[str, float]]] = []
        self._sums: list[dict[str, float]] = []
        self._outputs: Any = None
        # A weak reference, because a cycle would keep the model in memory until the next garbage collection.
        remember = weakref.WeakMethod(self._remember)

        def hook(module: nn.Module, inputs: Any, outputs: Any) -> None:
            if method := remember():
                method(outputs)

        model.register_forward_hook(hook)

    def loss(self, batch: tuple[Any, Any], *, compute: Callable[[], Tensor] | None = None) -> Tensor:
        """Return the mean loss of a batch that is on the device; ``compute`` replaces the task's loss.

        Raises:
            AutocastError: If the task cannot run in mixed precision.
        """
        import torch

        self._inputs, self._targets = batch
        self._outputs = None
        try:
            with torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16):
                if compute:
                    loss = compute()
                elif self._weights is None:
                    loss = self._task.loss(self._model, self._inputs, self._targets)
                else:
                    loss = self._task.weighted_loss(self._model, self._inputs, self._targets, self._weights)
        except TypeError as err:
            if structure.has_targets(self._targets) or "cross_entropy" not in str(err):
                raise
            raise TaskError(
                "the dataset does not yield (input, target) pairs, but the loss needs targets",
                hint='yield pairs or dictionaries with the key "labels", or give the task another loss',
                public=True,
            ) from err
        except RuntimeError as err:
            if not (self._is_bfloat16 and "unsafe to autocast" in str(err)):
                raise
            raise AutocastError(
                f"the task {type(self._task).__name__} uses BCELoss, which torch rejects in bfloat16 on a GPU",
                hint='use BCEWithLogitsLoss, or set training.precision = "float32"',
                public=True,
            ) from err
        self._loss = loss.detach()
        return loss

    def measure(self, count: int) -> Measurement:
        """Measure the batch of the last ``loss`` call, which has ``count`` examples."""
        outputs, targets = self._last_outputs(), self._targets
        means: Mapping[str, Any]
        if self._uses_record_metrics:
            means = {name: values.mean() for name, values in self._task.record_metrics(outputs, targets).items()}
        else:
            means = self._task.metrics(outputs, targets)
        measurement: Measurement = {"count": count, "means": self._scalars({**means, "loss": self._loss})}
        if self._may_be_regression:
            measurement |= self._scalars({"has_accuracy": "accuracy" in means and _are_labels(outputs, targets)})
        if self._of_classes or self._of_numbers:
            measurement["predictions"] = [self._copy(tensor) for tensor in self._task.predictions(outputs, targets)]
        if self._ratios:
            measurement["ratios"] = self._scalars(self._ratio_parts(outputs, targets))
            if self._checks_left and count > 1:
                self._checks_left -= 1
                measurement["halves"] = self._ratio_parts_of_halves(outputs, targets, count)
        return measurement

    def record(self, measurements: Sequence[Measurement]) -> None:
        """Add the measurements of a completed batch to the result."""
        if not self._is_deferred:
            self._add(measurements)
            return
        self._pending += measurements
        self._pending_values += sum(tensor.numel() for it in measurements for tensor in it.get("predictions", ()))
        if len(self._pending) >= LOGGING_INTERVAL or self._pending_values >= MAX_PENDING_VALUES:
            self._flush()

    def result(self) -> tuple[dict[str, float], dict[str, float]]:
        """Return the means over all recorded examples, and the sums for pooled metrics."""
        self._flush()
        total = sum(count for count, _ in self._means)
        names = dict.fromkeys(name for _, means in self._means for name in means)
        if not self._has_accuracy:
            names.pop("accuracy", None)
        means = {name: sum(count * means[name] for count, means in self._means) / total for name in names}
        return means, pooled.add_sums(self._sums)

    def _scalars(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Convert values to floats, except tensors on a CUDA device."""
        return {
            name: self._copy(value) if getattr(value, "is_cuda", False) else float(value)
            for name, value in values.items()
        }

    def _copy(self, tensor: Tensor) -> Tensor:
        """Copy a tensor as float64, because a task may reuse it. Only CUDA tensors stay on their device."""
        import torch

        return (tensor if tensor.is_cuda else tensor.cpu()).detach().to(torch.float64, copy=True)

    def _flush(self) -> None:
        if not self._pending:
            return
        measurements = _to_host(self._pending)
        self._pending, self._pending_values = [], 0
        self._add(measurements)
        if self._uses_record_metrics and not all(map(math.isfinite, self._means[-1][1].values())):
            self._task.metrics(self._last_outputs(), self._targets)  # may raise an error that explains the divergence

    def _add(self, measurements: Sequence[Measurement]) -> None:
        for measurement in measurements:
            means = {name: float(value) for name, value in measurement["means"].items()}
            self._means.append((measurement["count"], means))
            self._has_accuracy &= bool(measurement.get("has_accuracy", True))
            sums: dict[str, float] = {}
            if "predictions" in measurement:
                predicted, actual = (tensor.numpy() for tensor in measurement["predictions"])
                if self._of_classes:
                    sums |= pooled.classification_sums(self._of_classes, predicted, actual)
                if self._of_numbers:
                    predicted, actual = (it[:, 0] if it.shape[1:] == (1,) else it for it in (predicted, actual))
                    sums |= pooled.regression_sums(predicted, actual)
            if "ratios" in measurement:
                sums |= {name: float(value) for name, value in measurement["ratios"].items()}
            if measurement.get("halves"):
                self._check_additivity(sums, *measurement["halves"])
            if sums:
                self._sums.append(sums)

    def _ratio_parts_of_halves(self, outputs: Any, targets: Any, count: int) -> list[dict[str, Any]]:
        """Return the ratio metrics of both halves of a batch; nothing unless its tensors have a row per example."""
        shapes: list[tuple[int, ...]] = []
        batches.map_tensors((outputs, targets), lambda leaf: shapes.append(tuple(getattr(leaf, "shape", ()))[:1]))
        if set(shapes) == {(count,)}:
            with contextlib.suppress(Exception):  # a task that needs its whole batch may raise anything
                halves = (slice(count // 2), slice(count // 2, None))
                pieces = [batches.map_tensors((outputs, targets), operator.itemgetter(half)) for half in halves]
                return [self._scalars(self._ratio_parts(*piece)) for piece in pieces]
        return []

    def _check_additivity(self, whole: Mapping[str, float], first: Mapping[str, Any], last: Mapping[str, Any]) -> None:
        for key in first:
            one, other = float(first[key]), float(last[key])
            if abs(whole[key] - one - other) > ADDITIVITY_TOLERANCE * (abs(one) + abs(other)) + 1e-6:
                warning = (
                    f"the metric {key.rpartition('/')[0]} depends on the batch size, because ratio_metrics does not "
                    "return sums over single examples; for pairs, use auroc or the c_index of the task cox"
                )
                data_warnings.warn(warning, public=warning)

    def _ratio_parts(self, outputs: Any, targets: Any) -> dict[str, Any]:
        quotients, parts = self._task.ratio_metrics(outputs, targets), {}
        for name in self._ratios:
            if name not in quotients:
                table = TABLE_OF.get(name)
                built_in = f'add "{table}" to evaluation.metrics for the built-in one, or ' if table else ""
                raise TaskError(
                    f"evaluation.metrics names {name}, which the task {type(self._task).__name__} does not compute",
                    hint=f"{built_in}return it from the task's ratio_metrics method",
                    public=True,
                )
            parts[f"{name}/above"], parts[f"{name}/below"] = quotients[name]
        return parts

    def _last_outputs(self) -> Any:
        """Return the model's outputs for the batch of the last ``loss`` call."""
        import torch

        is_needed = overrides(self._task, "metrics") or self._of_classes or self._of_numbers or self._ratios
        # The hook does not fire if the loss calls only submodules. Lightning's forward may be unrelated to the loss.
        if self._outputs is None and (is_needed or not self._has_steps):
            with (
                _evaluating(self._model) if self._has_steps else contextlib.nullcontext(),
                torch.no_grad(),
                torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16),
            ):
                try:
                    structure.call_model(self._model, self._inputs)
                except (NotImplementedError, TypeError):  # a model without a usable ``forward`` has only its loss
                    if is_needed:
                        raise
        return self._outputs

    def _remember(self, outputs: Any) -> None:
        self._outputs = batches.detached(outputs)


@contextlib.contextmanager
def _evaluating(model: nn.Module) -> Iterator[None]:
    """Use evaluation mode, so that a further forward pass changes neither batch statistics nor random state."""
    modes = {module: module.training for module in model.modules()}
    model.eval()
    yield
    for module, mode in modes.items():
        module.training = mode


def _are_labels(outputs: Tensor, targets: Tensor) -> Tensor | bool:
    """Whether integer targets can be class labels, unlike counts or ages that a model predicts with several outputs."""
    return targets.numel() > len(targets) or (targets.long() < _own_loss.logits_in(outputs).shape[1]).all()


def _has_builtin_metrics(task: Task) -> bool:
    """Whether ``metrics`` is known to be the mean of ``record_metrics``, which returns tensors instead of floats."""
    modules = {getattr(method, "__module__", "") for method in (task.metrics, task.record_metrics)}
    return len(modules) == 1 and str(modules.pop()).startswith(("fl.tasks.base", "fl.tasks.builtin."))


def _to_host(measurements: list[Measurement]) -> list[Measurement]:
    """Replace all CUDA tensors, which are float64, with copies on the CPU, using one transfer."""
    import torch

    on_gpu: list[Tensor] = []
    batches.map_tensors(measurements, lambda value: on_gpu.append(value) if getattr(value, "is_cuda", False) else None)
    if not on_gpu:
        return measurements
    on_host = torch.cat([tensor.flatten() for tensor in on_gpu]).cpu()
    parts = iter(torch.split(on_host, [tensor.numel() for tensor in on_gpu]))
    copied: list[Measurement] = batches.map_tensors(
        measurements, lambda value: next(parts).view(value.shape) if getattr(value, "is_cuda", False) else value
    )
    return copied
