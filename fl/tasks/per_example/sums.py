"""Sums of clipped per-example gradients: the bounded-sensitivity sums to which a private round adds noise.

``fl.worker`` calls this instead of the training loop; the site takes no local steps. Each record's gradient at the
global model is divided by ``clip`` and clipped to L2 norm 1, so one record changes the sum by at most 1.

Each record passes through the model as a batch of one (``torch.func.vmap``), unless ``layers`` has a faster
path for the model's layers. Models that could still mix records are rejected: layers that use batch statistics, and
buffers that carry state from one batch to the next.

Class weights multiply a gradient after clipping, which would otherwise undo them. They are divided by the largest
weight, so the bound stays 1.

For patient-level privacy, a record is weighted by 1 / (number of its patient's records). Clipping precedes this mean,
so that neither a patient nor any subset of their records changes the sum by more than 1.

Shape letters: N records, B records at once, P trained parameters.
"""

from __future__ import annotations

import contextlib
import functools
import secrets
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from fl.arrays import F64, Arrays
from fl.errors import TaskError
from fl.tasks.base import Site, Task, check_weights
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.per_example import layers, whole_site
from fl.tasks.per_example.batching import sum_records
from fl.tasks.per_example.mapping import Loss, record_gradients
from fl.tasks.per_example.model import (
    check_model,
    num_classes,
    prepared,
    supported_device,
    trainable_names,
    trained_names,
    with_cpu_fallback,
)
from fl.tasks.per_example.records import Records, RecordSum
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.trainer import lightning_module

CLIP_NORM = 1 - 2**-10
"""The L2 norm to which gradients are clipped: 1, minus a margin for rounding errors."""

MIN_CLIP = 1e-9
"""The smallest allowed ``clip``. Below it, squares underflow in float32 and norms would be underestimated."""


def sum_gradients(
    task: Task,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    *,
    clip: float,
    seed: int,
    records: Records | None = None,
    class_weights: Sequence[float] | None = None,
) -> RecordSum:
    """Sum the per-example gradients of the training records, each divided by ``clip`` and clipped to L2 norm 1.

    Args:
        task: Provides the model, the loss and the site's records.
        arrays: The global model.
        site: The site whose records are used.
        training: Only its device and thread count are used.
        clip: The clipping norm. A gradient of at least this norm is scaled to norm 1, a smaller one by ``1 / clip``.
        seed: Seeds the model's randomness, such as dropout. It must be secret.
        records: The records to sum over; by default all of the site's training records, with record-level privacy.
        class_weights: The weight of each class; only their ratios matter.

    Raises:
        TaskError: If the model or the task mixes records (naming the layer), the model cannot run on single records,
            the site has no records, or ``arrays`` do not match the model.

    Guarantees:
        Replacing one record with another of the same shapes changes the sum by at most 2 in L2 norm; replacing it with
        one that contributes zero, by at most 1. A non-finite gradient contributes zero, and this is not reported.
    """
    records = Records.of(task, site, "training") if records is None else records

    def compute(training: TrainingConfig) -> RecordSum:
        with prepared(task, arrays, records.dataset, training, seed) as (model, device):
            lightning_module.check_per_record(task, model)
            names = trained_names(model, arrays)
            if class_weights:
                check_weights(torch.tensor(class_weights), num_classes(task, model, records.dataset, device))
            summed = clipped_sum(model, task.loss, records, names, clip, device, class_weights)
            return RecordSum(summed, len(records), names)

    return with_cpu_fallback(compute, training)


def clipped_sum(
    model: nn.Module,
    loss: Loss,
    records: Records,
    names: Sequence[str],
    clip: float,
    device: torch.device,
    class_weights: Sequence[float] | None = None,
) -> F64:
    """Compute the sum for ``sum_gradients``, shape ``(P,)``. The model must have passed ``check_model``."""
    if not clip >= MIN_CLIP:
        raise ValueError(f"clip is {clip}, must be at least {MIN_CLIP}")
    if not names:
        raise TaskError("none of the model's tensors is trained", hint="leave requires_grad on for some", public=True)
    model.train()
    by_layers = device.type == "cpu" and layers.is_cross_entropy(loss) and layers.is_supported(model)
    per_record_gradients = record_gradients(model, loss, names)

    def piece(batch: tuple[Any, Any], weights: Tensor) -> Tensor:
        if class_weights:  # a label out of range matches no class, and gets the weight 0
            is_class = batch[1].cpu().unsqueeze(1) == torch.arange(len(class_weights))
            weights = weights * (is_class.double() @ weights.new_tensor(class_weights) / max(class_weights))
        with torch.autocast(device.type, enabled=False):
            found = None
            with contextlib.suppress(IndexError):  # a label out of range; the general path isolates its record
                found = (
                    layers.gradients(model, names, *batch) if by_layers and all(map(torch.is_tensor, batch)) else None
                )
            if found is None:
                with torch.no_grad():
                    found = list(per_record_gradients(*batch))
            return torch.cat(clip_and_sum(found, clip, weights))

    return sum_records(records, device, piece, sum(model.get_parameter(name).numel() for name in names))


def sum_of_tensors(
    model: nn.Module, loss: Loss, inputs: Tensor, targets: Tensor, clip: float, patients: Any
) -> RecordSum:
    """Like ``sum_gradients``, for an app without a task; see ``fl.flower.privacy.clipped_sum``."""
    owners_N = np.arange(len(inputs)) if patients is None else np.asarray(patients)
    if not 0 < len(inputs) == len(targets) or owners_N.shape != (len(inputs),):
        raise TaskError("clipped_sum needs records, and one target and patient for each", public=True)
    names = trainable_names(model)
    device = supported_device(model, inputs.device)
    with deterministic(secrets.randbits(63), device, torch.get_num_threads()), contextlib.ExitStack() as stack:
        if device != inputs.device:
            stack.callback(model.to, inputs.device)
            model.to(device)
            inputs = inputs.to(device)
            targets = targets.to(device)
        records = Records(TensorDataset(inputs, targets), np.unique(owners_N, return_inverse=True)[1])
        check_model(loss, model, records.dataset)
        return RecordSum(clipped_sum(model, loss, records, names, clip, device), len(records), names)


def clipped_update(
    task: Task, arrays: Arrays, site: Site, training: TrainingConfig, *, clip: float, seed: int
) -> RecordSum:
    """For site-level privacy: train normally, divide the update by ``clip``, and clip it to L2 norm 1.

    A training that fails or diverges contributes zero.

    Raises:
        TaskError: If the site has no records, or the model has buffers that change, which noise would spoil.
    """
    vector_P, names = whole_site.clipped_update(task, arrays, site, training, clip=clip, seed=seed)
    return RecordSum(vector_P, 1, names)


def clip_and_sum(gradients: Sequence[layers.Gradient], clip: float, weights: Tensor | None = None) -> list[Tensor]:
    """Clip each record's gradient to L2 norm ``CLIP_NORM`` over all tensors, and sum the results.

    Args:
        gradients: The per-example gradients of each tensor. Not modified, because two may share memory.
        clip: See ``sum_gradients``.
        weights: The weight of each record, at most 1, shape ``(B,)``.
    """
    # Factors are float64, so that no float32 square underflows and no torch setting lowers a product's precision.
    parts = [
        [factor.double() for factor in gradient]
        if isinstance(gradient, tuple)
        else [gradient.float().reshape(len(gradient), -1)]
        for gradient in gradients
    ]
    # torch computes sums pairwise but norms sequentially, whose error would exceed the margin in a large model.
    squares = [functools.reduce(torch.mul, ((factor * factor).sum(1) for factor in part)).float() for part in parts]
    norms = torch.stack(squares).sum(0).sqrt()
    is_finite = norms.isfinite()
    if not bool(is_finite.all()):
        parts = [[torch.where(is_finite.unsqueeze(1), factor, 0.0) for factor in part] for part in parts]
    scale = torch.where(is_finite, CLIP_NORM / norms.clamp(min=clip), 0.0)
    scale = (scale if weights is None else scale * weights.to(scale)).unsqueeze(1)
    return [((first * scale).T @ rest[0]).flatten() if rest else (first * scale).sum(0) for first, *rest in parts]
