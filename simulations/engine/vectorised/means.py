"""Training metrics for the vectorised executor: each site's means over its last epoch."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from fl.tasks.base import Task
from fl.tasks.trainer.custom_metrics import CustomMetrics, Examples, copied
from fl.tasks.trainer.measurements import are_labels
from fl.tasks.user_code import code
from simulations.engine.vectorised.batch import Batch
from simulations.engine.vectorised.program import FEW_CLASSES, has_default

BUFFER_BYTES = 16 << 20
"""Outputs of full batches are buffered up to this size, and then evaluated together."""


class Means:
    """Accumulates each lane's mean loss and task metrics over its last epoch.

    Args:
        task: Defines the metrics.
        number: Number of lanes.
        device: The training device.
        pooled: The names in ``evaluation.metrics``.
    """

    def __init__(self, task: Task, number: int, device: torch.device, *, pooled: Collection[str] = ()) -> None:
        self._task = task
        self._is_default = has_default(task, "metrics")
        self._may_be_regression = self._is_default and not has_default(task, "loss")
        self._without_accuracy: set[int] = set()
        self._numbers_K = np.zeros(number)
        self._losses_K = torch.zeros(number, device=device)
        self._hits_K = torch.zeros(number, device=device)
        self._sums: list[dict[str, float]] = [{} for _ in range(number)]
        num_custom = 0 if code.is_built_in(task.metrics) else number
        self._custom = [CustomMetrics(task.metrics, pooled) for _ in range(num_custom)]
        self._by_batch: list[list[dict[str, float]]] = [[] for _ in range(num_custom)]
        self._buffered: list[tuple[Tensor, Tensor]] = []
        self._buffered_bytes = 0

    def add(self, batch: Batch, outputs: Tensor, losses_K: Tensor | None, is_last_K: Any) -> None:
        """Measure a batch of the lanes that are in their last epoch.

        Args:
            batch: The training batch.
            outputs: The model's outputs, ``(K, B, …)``.
            losses_K: Each lane's loss; ``None`` for cross entropy.
            is_last_K: Mask of the lanes that are in their last epoch.
        """
        counts_K = np.asarray(batch.counts) * is_last_K
        number = len(counts_K)
        self._numbers_K[:number] += counts_K
        has_labels = batch.targets.ndim == 2 and not batch.targets.is_floating_point()
        self._is_default &= has_labels and outputs.ndim == 3 and outputs.size(-1) > 1  # otherwise the task decides
        may_be_counts = self._may_be_regression and outputs.ndim == 3 and not batch.targets.is_floating_point()
        if may_be_counts and not are_labels(outputs[0], batch.targets.flatten()):
            lanes = np.flatnonzero(is_last_K).tolist()
            self._without_accuracy |= {
                k for k in lanes if not are_labels(outputs[k], batch.targets[k, : batch.counts[k]])
            }
        if losses_K is None and self._is_default and isinstance(batch.in_loss, float) and is_last_K.all():
            self._buffered.append((outputs, batch.targets))
            self._buffered_bytes += outputs.nbytes
            if self._buffered_bytes > BUFFER_BYTES:
                self._flush()
            return
        if losses_K is None:
            losses_K = (_losses(outputs, batch.targets) * batch.in_loss).sum(1)
        weights_K = torch.tensor(counts_K, dtype=torch.float32, device=losses_K.device)
        self._losses_K[:number] += losses_K * weights_K
        if self._is_default:
            hits_KB = (outputs.argmax(-1) == batch.targets) * batch.weights
            self._hits_K[:number] += hits_KB.sum(1) * weights_K
            return
        for k in np.flatnonzero(is_last_K).tolist():
            count = batch.counts[k]
            pair = outputs[k, :count], batch.targets[k, :count]
            measured = {name: float(value) for name, value in self._task.metrics(*copied(pair)).items()}
            if self._custom:
                self._custom[k].keep(Examples(count, pair))
                self._by_batch[k].append(measured)
            for name, value in measured.items():
                self._sums[k][name] = self._sums[k].get(name, 0.0) + count * value

    def per_lane(self) -> list[dict[str, float]]:
        """The means of each lane."""
        self._flush()
        losses_K = (self._losses_K.double().cpu().numpy() / self._numbers_K).tolist()
        if self._is_default:
            hits_K = (self._hits_K.double().cpu().numpy() / self._numbers_K).tolist()
            lanes = [{"accuracy": hits, "loss": loss} for hits, loss in zip(hits_K, losses_K, strict=True)]
        else:
            lanes = [
                {**{name: value / number for name, value in sums.items()}, "loss": loss}
                for sums, number, loss in zip(self._sums, self._numbers_K, losses_K, strict=True)
            ]
        for k in self._without_accuracy:
            lanes[k].pop("accuracy", None)
        for k, custom in enumerate(self._custom):
            lanes[k] = custom.corrections(self._by_batch[k], is_training=True).apply_to_training(lanes[k])
        return lanes

    def _flush(self) -> None:
        """Evaluate the buffered batches together, which takes about as long as evaluating one."""
        if not self._buffered:
            return
        outputs, targets = (torch.cat(parts, 1) for parts in zip(*self._buffered, strict=True))
        self._buffered, self._buffered_bytes = [], 0
        self._losses_K += _losses(outputs, targets).sum(1)
        self._hits_K += (outputs.argmax(-1) == targets).sum(1)


def _losses(outputs: Tensor, targets: Tensor) -> Tensor:
    """The cross entropy of each example, ``(K, B)``."""
    if outputs.size(-1) < FEW_CLASSES:
        return functional.cross_entropy(outputs.mT, targets, reduction="none")
    return functional.cross_entropy(outputs.flatten(0, 1), targets.flatten(), reduction="none").view_as(targets)
