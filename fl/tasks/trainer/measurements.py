"""Computes a task's loss and metrics for the training loop, without making the host wait for a GPU at each step.

Reading a value from a GPU synchronises it. On a CUDA device, metrics therefore stay tensors, and those of
``LOGGING_INTERVAL`` batches are copied to the host in one transfer.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fl.arrays import F64, I64
from fl.data import data_warnings
from fl.errors import FaultError, TaskError
from fl.metrics import combining, example_parts, pooled, ranking, weighted_mean
from fl.tasks.base import Task, overrides, uses_training_step
from fl.tasks.data import batches
from fl.tasks.data.loading import structure
from fl.tasks.trainer import output_capture, own_loss
from fl.tasks.trainer.custom_metrics import Corrections, CustomMetrics, Examples, OnEitherDevice, halves
from fl.tasks.trainer.example_values import ExampleValues
from fl.tasks.user_code import code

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

MAX_JOINED_VALUES = 1 << 22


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
        with_all_ratios: Whether to compute the task's other ratio metrics too.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        device: torch.device,
        precision: str,
        weights: Tensor | None = None,
        names: Sequence[str] = (),
        *,
        with_all_ratios: bool = False,
    ) -> None:
        self._task, self._model, self._weights = task, model, weights
        self._device_type, self._is_bfloat16 = device.type, precision == "bfloat16"
        self._is_deferred = device.type == "cuda"
        self._uses_record_metrics = self._is_deferred and _has_builtin_metrics(task)
        self._has_steps = uses_training_step(task, model)
        self._may_be_regression = (self._has_steps or overrides(task, "loss")) and not overrides(task, "metrics")
        self._has_accuracy = True
        self._of_classes = pooled.of_classes(names)
        self._of_numbers = [name for name in names if name in pooled.REGRESSION_METRICS]
        self._ratios = [name for name in names if name not in (*self._of_classes, *self._of_numbers)]
        self._derivable = pooled.derivable(names)
        self._has_all_ratios = with_all_ratios and not code.is_built_in(task.ratio_metrics)
        self._has_ratios = self._has_all_ratios or bool(self._ratios)
        self._needs_outputs = overrides(task, "metrics") or bool(names) or self._has_ratios
        self._not_additive: set[str] = set()
        self._checks_left = ADDITIVITY_CHECKS
        self._pending: list[Measurement] = []
        self._pending_values = 0
        self.means: list[tuple[int, dict[str, float]]] = []
        self._sums: list[dict[str, float]] = []
        self._class_sums = _ClassSums()
        self.ranking: dict[str, float] = {}
        """After ``result``, the AUROC and AUPRC of these examples, for which the sums may be too coarse."""
        self._outputs: Any = None
        self._calls = output_capture.Outputs()
        called = structure.uncompiled(model) if self._has_steps else model  # the steps call ``self``
        called.register_forward_hook(self._calls, with_kwargs=True)
        self._ratio_metrics = OnEitherDevice(task.ratio_metrics, device.type)
        self._custom = None
        if not code.is_built_in(task.metrics):
            self._custom = CustomMetrics(OnEitherDevice(task.metrics, device.type), names)
        self._example_values = None
        if example_parts.for_values():
            ratios = self._ratio_parts if self._has_ratios else None
            self._example_values = ExampleValues(task, OnEitherDevice(task.metrics, device.type), ratios)

    def loss(self, batch: tuple[Any, Any], *, compute: Callable[[], Tensor] | None = None) -> Tensor:
        """Return the mean loss of a batch that is on the device; ``compute`` replaces the task's loss.

        Raises:
            AutocastError: If the task cannot run in mixed precision.
        """
        import torch

        self._inputs, self._targets = batch
        self._outputs = None
        self._calls.reset(self._inputs)
        try:
            with torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16):
                if compute:
                    loss = compute()
                elif self._weights is None:
                    loss = self._task.loss(self._model, self._inputs, self._targets)
                else:
                    loss = self._task.weighted_loss(self._model, self._inputs, self._targets, self._weights)
        except (TypeError, AttributeError) as err:
            structure.explain_dictionary(err, self._inputs)
            if structure.has_targets(self._targets) or "cross_entropy" not in str(err):
                raise
            raise TaskError(
                "the dataset does not yield (input, target) pairs, but the loss needs targets",
                hint='yield pairs or dictionaries with the key "labels", set batch_keys, or give the task another loss',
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
        finally:
            self._take_outputs()
        self._loss = loss.detach()
        return loss

    def measure(self, count: int, *, loss_of: Callable[[int], Any] | None = None) -> Measurement:
        """Measure the batch of the last ``loss`` call, which has ``count`` examples.

        ``loss_of`` returns the loss of one of them, by its place; intervals may need it.
        """
        outputs = self._last_outputs()
        targets = self._targets_of(count)
        if self._is_ambiguous and self._needs_outputs and not self._model.training:
            data_warnings.warn(output_capture.AMBIGUOUS, public=output_capture.AMBIGUOUS)
        means: Mapping[str, Any]
        if self._is_ambiguous and not self._custom:  # the accuracy of the last call need not be the batch's
            means = {}
        elif self._uses_record_metrics:
            means = {name: values.mean() for name, values in self._task.record_metrics(outputs, targets).items()}
        elif self._custom:
            means = self._custom.of_batch(outputs, targets)
        else:
            means = self._task.metrics(outputs, targets)
        measurement: Measurement = {"count": count, "means": self._scalars({**means, "loss": self._loss})}
        if self._custom:
            measurement["examples"] = Examples(count, (outputs, targets))
        if self._may_be_regression:
            measurement |= self._scalars({"has_accuracy": "accuracy" in means and are_labels(outputs, targets)})
        if self._has_ratios:
            measurement["ratios"] = self._scalars(self._ratio_parts(outputs, targets))
            if self._checks_left and count > 1:
                self._checks_left -= 1
                measurement["halves"] = self._ratio_parts_of_halves(outputs, targets, count)
        if self._of_classes or self._of_numbers:
            measurement["predictions"] = self._predictions(outputs, targets)
        if self._example_values:
            measurement["values"] = self._example_values.of_batch(
                measurement["means"], (outputs, targets), count, loss_of
            )
        return measurement

    def record(self, measurements: Sequence[Measurement]) -> None:
        """Add the measurements of a completed batch to the result."""
        if self._custom:
            for measurement in measurements:
                self._custom.keep(measurement.pop("examples"))
        if self._example_values:
            for measurement in measurements:
                self._example_values.keep(measurement.pop("values"))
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
        averaged = weighted_mean(self.means)
        means = {name: averaged[name] for _, values in self.means for name in values}  # in the task's order
        if not self._has_accuracy:
            means.pop("accuracy", None)
        if self._example_values and (examples := example_parts.for_values()):
            self._example_values.add_to(examples)
        self.ranking, class_sums = self._class_sums.result(self._of_classes)
        sums = pooled.add_sums([*self._sums, class_sums])
        corrections = Corrections()
        if self._custom:
            by_batch = [values for _, values in self.means]
            corrections = self._custom.corrections(by_batch, is_training=self._model.training)
        return self._corrected(means, sums, corrections)

    def loss_per_example(self) -> float:
        """Return the loss of all recorded examples, if each batch's loss is a sum."""
        return math.fsum(values["loss"] for _, values in self.means) / sum(count for count, _ in self.means)

    def _corrected(
        self, means: Mapping[str, float], sums: Mapping[str, float], corrections: Corrections
    ) -> tuple[dict[str, float], dict[str, float]]:
        """Apply the corrections, and add the ratio metrics, which replace other metrics of the same name."""
        if self._model.training:
            return corrections.apply_to_training(means), {}
        values = corrections.apply(means)
        ratios = [key.removesuffix("/below") for key in sums if key.endswith("/below")]
        for name in ratios:
            values.pop(name, None)
            if sums[f"{name}/below"] and name not in self._not_additive:
                values[name] = sums[f"{name}/above"] / sums[f"{name}/below"]
        sums = {key: value for key, value in sums.items() if key.rpartition("/")[0] not in self._not_additive}
        not_means = set(corrections.not_means).difference(ratios)
        of_batches = set(corrections.of_batches).difference(ratios) | self._not_additive
        return values, sums | combining.markers(sorted(not_means), sorted(of_batches))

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
        measurements = batches.to_host(self._pending)
        self._pending, self._pending_values = [], 0
        self._add(measurements)
        if self._uses_record_metrics and not all(map(math.isfinite, self.means[-1][1].values())):
            self._task.metrics(self._last_outputs(), self._targets)  # may raise an error that explains the divergence

    def _add(self, measurements: Sequence[Measurement]) -> None:
        for measurement in measurements:
            means = {name: float(value) for name, value in measurement["means"].items()}
            self.means.append((measurement["count"], means))
            self._has_accuracy &= bool(measurement.get("has_accuracy", True))
            sums: dict[str, float] = {}
            if "predictions" in measurement:
                predicted, actual = (tensor.numpy() for tensor in measurement["predictions"])
                if self._of_classes:
                    self._class_sums.add(self._of_classes, predicted, actual)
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
        with contextlib.suppress(Exception):  # a task that needs its whole batch may raise anything
            return [self._scalars(self._ratio_parts(*it.pair)) for it in halves(Examples(count, (outputs, targets)))]
        return []

    def _check_additivity(self, whole: Mapping[str, float], first: Mapping[str, Any], last: Mapping[str, Any]) -> None:
        for key in first:
            one, other = float(first[key]), float(last[key])
            if not abs(whole[key] - one - other) > ADDITIVITY_TOLERANCE * (abs(one) + abs(other)) + 1e-6:
                continue
            name = key.rpartition("/")[0]
            self._not_additive.add(name)
            problem = f"the metric {name} depends on the batch size, because ratio_metrics does not return plain sums"
            hint = "return sums over single examples, without a constant; for pairs, use auroc or the task cox"
            if name in self._ratios:
                data_warnings.refuse(problem, public=problem, hint=hint, key="evaluation.metrics")
            else:
                warning = f"{problem}, so it is not reported; {hint}"
                data_warnings.warn(warning, public=warning)

    def _ratio_parts(self, outputs: Any, targets: Any) -> dict[str, Any]:
        quotients = self._ratio_metrics(outputs, targets)
        for name in [name for name in self._ratios if name not in quotients]:
            if name not in self._derivable:
                raise FaultError(
                    f"evaluation.metrics names {name}, which the task {type(self._task).__name__} does not compute",
                    hint="return it from the task's ratio_metrics or evaluate method",
                    public=True,
                    key="evaluation.metrics",
                )
            self._ratios.remove(name)
            self._of_classes.append(name)
        built_in = (*self._of_classes, *self._of_numbers)
        parts = {}
        for name in quotients if self._has_all_ratios else self._ratios:
            if name not in built_in:
                parts[f"{name}/above"], parts[f"{name}/below"] = quotients[name]
        return parts

    def _last_outputs(self) -> Any:
        """Return the model's outputs for the batch of the last ``loss`` call."""
        import torch

        # The hook does not fire if the loss calls only submodules. Lightning's forward may be unrelated to the loss.
        if self._outputs is None and (self._needs_outputs or not self._has_steps):
            with (
                _evaluating(self._model),
                torch.no_grad(),
                torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16),
            ):
                try:
                    structure.call_model(self._model, self._inputs)
                except (NotImplementedError, TypeError):  # a model without a usable ``forward`` has only its loss
                    if self._needs_outputs:
                        raise
            self._take_outputs()
        return self._outputs

    def _take_outputs(self) -> None:
        self._is_ambiguous = self._calls.is_ambiguous
        self._has_token_classes = type(self._calls.value).__name__ == "TokenClassifierOutput"
        self._outputs = batches.detached(self._calls.value)
        self._calls.reset(None)  # the model refers to its hook, which must not keep a batch or a graph

    def _targets_of(self, count: int) -> Any:
        """Return the batch's targets; of a PyTorch Geometric batch, ``y`` if it has one row for each graph."""
        labels = getattr(self._inputs, "y", None) if self._targets is None else None
        return labels if getattr(labels, "shape", ())[:1] == (count,) else self._targets

    def _predictions(self, outputs: Any, targets: Any) -> list[Tensor]:
        if self._is_ambiguous and not overrides(self._task, "predictions"):
            raise FaultError(
                f"{(self._of_classes or self._of_numbers)[0]} has no outputs to use, because {output_capture.CALLS}",
                hint="call the model with the batch's inputs too, or compute sums in an evaluate method",
                public=True,
                key="evaluation.metrics",
            )
        if self._has_token_classes and not overrides(self._task, "predictions"):
            is_labelled = targets != -100
            outputs = outputs["logits"][is_labelled]
            targets = targets[is_labelled]
        pair = self._task.predictions(outputs, targets)
        if not all(hasattr(tensor, "is_cuda") for tensor in pair):
            raise TaskError(
                f"{(self._of_classes or self._of_numbers)[0]} needs a tensor of outputs and a tensor of targets",
                hint="return them from the task's predictions method, or compute sums in an evaluate method",
                public=True,
            )
        return [self._copy(tensor) for tensor in pair]


class _ClassSums:
    """One evaluation's sums for metrics of classes, from joined batches, because ties between scores span batches.

    Shape letters: N examples, C classes.
    """

    def __init__(self) -> None:
        self._batches: list[tuple[F64, I64]] = []
        self._num_values = 0
        self._sums: list[dict[str, float]] = []

    def add(self, names: Sequence[str], scores_NC: F64, targets_N: I64) -> None:
        """Add a batch; raises a ``TaskError`` if the shapes do not match."""
        pooled.check_scores(names, scores_NC, targets_N)
        if self._batches and (self._num_values > MAX_JOINED_VALUES or scores_NC.shape[1] != self._num_classes):
            self._sums.append(pooled.classification_sums(names, *self._joined()))
            self._batches = []
            self._num_values = 0
        self._batches.append((scores_NC, targets_N))
        self._num_values += scores_NC.size

    def result(self, names: Sequence[str]) -> tuple[dict[str, float], dict[str, float]]:
        """Return the site's own AUROC and AUPRC, if ``names`` has them and all scores are stored, and the sums."""
        if not self._batches:
            return {}, {}
        joined = self._joined()
        sums = pooled.add_sums([*self._sums, pooled.classification_sums(names, *joined)])
        return {} if self._sums else ranking.own_values(names, sums, *joined), sums

    @property
    def _num_classes(self) -> int:
        return int(self._batches[0][0].shape[1])

    def _joined(self) -> tuple[F64, I64]:
        scores, targets = zip(*self._batches, strict=True)
        return np.concatenate(scores), np.concatenate(targets)


@contextlib.contextmanager
def _evaluating(model: nn.Module) -> Iterator[None]:
    """Use evaluation mode, so that a further forward pass changes neither batch statistics nor random state."""
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        yield
    finally:
        for module, mode in modes.items():
            module.training = mode


def are_labels(outputs: Tensor, targets: Tensor) -> Tensor | bool:
    """Whether integer targets can be class labels, unlike counts or ages that a model predicts with several outputs."""
    return targets.numel() > len(targets) or (targets.long() < own_loss.logits_in(outputs).shape[1]).all()


def _has_builtin_metrics(task: Task) -> bool:
    """Whether ``metrics`` is known to be the mean of ``record_metrics``, which returns tensors instead of floats."""
    modules = {getattr(method, "__module__", "") for method in (task.metrics, task.record_metrics)}
    return len(modules) == 1 and code.is_built_in(task.metrics)
