"""Sums of per-example metrics and scores over the evaluation records, each of which has a bounded contribution."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fl.arrays import Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.metrics import CLIPPED_LOSS, risk_scores
from fl.tasks.base import Site, Task, default_metrics, overrides
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders, structure
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.per_example import layers
from fl.tasks.per_example.batching import sum_records
from fl.tasks.per_example.mapping import PerRecord
from fl.tasks.per_example.model import num_classes, prepared, with_cpu_fallback
from fl.tasks.per_example.records import Records, RecordSum, as_records
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.trainer.output_capture import loss_and_outputs
from fl.tasks.user_code import code


def sum_metrics(
    task: Task,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    *,
    limits: Mapping[str, float],
    seed: int = 0,
    records: Records | None = None,
) -> RecordSum:
    """Sum per-example metrics over the evaluation records, each scaled to the range from 0 to 1.

    Args:
        task: Provides the model and ``record_metrics``.
        arrays: The global model.
        site: The site whose records are used.
        training: Only its device and thread count are used.
        limits: The upper bound of each metric. Larger values and NaN count as the bound.
        seed: As for ``sum_gradients``.
        records: The records to sum over; by default all of the site's evaluation records.

    Raises:
        TaskError: As ``sum_gradients`` does, and if the task does not compute one of the metrics per record.
    """
    records = Records.of(task, site, "evaluation") if records is None else records
    if "accuracy" in limits and _has_default_metrics(task):
        _warn_if_no_accuracy(task, site, records, training)
    if not (len(records) and limits):  # a site with one record trains on it
        return RecordSum(np.zeros(len(limits)), len(records))
    return with_cpu_fallback(lambda config: _sum_metrics(task, arrays, records, config, limits, seed), training)


def _has_default_metrics(task: Task) -> bool:
    if hasattr(task, "_held_data"):  # the metrics of from_datasets leave the default of privacy.metric_limits valid
        return "accuracy" not in getattr(task, "_metrics", ())
    return not (overrides(task, "metrics") or overrides(task, "record_metrics"))


def _warn_if_no_accuracy(task: Task, site: Site, records: Records, training: TrainingConfig) -> None:
    """Warn if the outputs have no accuracy.

    The warning is sent without noise. It therefore comes from an all-zero record and a new model, and is the same
    with and without evaluation records.
    """
    with (
        contextlib.suppress(Exception),  # a user's task may raise anything; the sums report what they may
        deterministic(0, torch.device("cpu"), training.cpu_threads),
        torch.no_grad(),
    ):
        dataset = records.dataset if len(records) else as_records(task, loaders.read(task, site))
        inputs, targets = batches.blank(next(batches.batches(loaders.head(dataset), 1)))
        if code.is_built_in(task.model) and not overrides(task, "loss"):
            return  # a classifier
        if "accuracy" not in _loss_and_default_metrics(task, task.model().eval(), inputs, targets):
            data_warnings.warn(data_warnings.NO_ACCURACY, public=data_warnings.NO_ACCURACY)


def _loss_and_default_metrics(task: Task, model: nn.Module, inputs: Any, targets: Any) -> dict[str, Tensor]:
    """Measure the outputs that the loss computed, because only the loss may know how to call the model."""
    loss, outputs = loss_and_outputs(task.loss, model, inputs, targets)
    if outputs is None:
        with contextlib.suppress(NotImplementedError, TypeError):
            outputs = structure.call_model(model, inputs)
    if outputs is None:
        return {"loss": loss}
    return {"loss": loss, **default_metrics(task, outputs, targets), **task.record_metrics(outputs, targets)}


def _sum_metrics(
    task: Task, arrays: Arrays, records: Records, training: TrainingConfig, limits: Mapping[str, float], seed: int
) -> RecordSum:
    names = [computed_name(name) for name in limits]
    with prepared(task, arrays, records.dataset, training, seed) as (model, device):
        model.eval()

        def measure(inputs: Any, targets: Any) -> list[Tensor]:
            if "accuracy" in limits and _has_default_metrics(task):
                found = _loss_and_default_metrics(task, model, inputs, targets)
                found.setdefault("accuracy", torch.zeros_like(found["loss"]))
            else:
                found = {"loss": task.loss(model, inputs, targets)}
                if set(names) - found.keys():
                    found |= task.record_metrics(batches.detached(structure.call_model(model, inputs)), targets)
            check_metric_names(task, limits, found)
            return [found[name].reshape(()) for name in names]

        measured = PerRecord(measure)
        upper_bounds = torch.tensor(list(limits.values()), device=device)

        def piece(batch: tuple[Any, Any], weights: Tensor) -> Tensor:
            with torch.no_grad(), torch.autocast(device.type, enabled=False):
                known = {}
                with contextlib.suppress(IndexError):  # as in clipped_sum
                    known = layers.metrics(task, model, *batch)
                per_record = [known[name] for name in names] if known.keys() >= set(names) else measured(*batch)
                values = torch.stack([value.float() for value in per_record], dim=1) / upper_bounds
            return weights @ values.nan_to_num(nan=1.0).clamp(0, 1).cpu().double()

        return RecordSum(sum_records(records, device, piece, len(limits)), len(records))


def computed_name(name: str) -> str:
    """Return the name of a metric of ``privacy.metric_limits`` before it is clipped."""
    return "loss" if name == CLIPPED_LOSS else name


def check_metric_names(task: Task, names: Iterable[str], computed: Collection[str]) -> None:
    for name in names:
        if computed_name(name) not in computed:
            offered = (CLIPPED_LOSS if it == "loss" else it for it in computed)
            hint = f"it computes {', '.join(offered)}; leave the others out, or implement record_metrics"
            raise TaskError(
                f"privacy.metric_limits names {name}, which the task {type(task).__name__} does not compute per record",
                hint='for a noised AUROC, set evaluation.metrics = ["auroc"]' if name == "auroc" else hint,
                public=True,
            )


def sum_scores(
    task: Task, arrays: Arrays, site: Site, training: TrainingConfig, *, bins: int, seed: int, records: Records
) -> RecordSum:
    """Count the evaluation records by class and score, for ``fl.metrics.risk_scores``; shape ``(2 * bins,)``.

    The arguments are those of ``sum_metrics``.

    Raises:
        TaskError: As ``sum_gradients`` does, and if the model does not have two classes.

    Guarantees:
        A record or patient changes the counts by at most 1 in L2 norm. A record whose score is not finite, or whose
        label is out of range, is not counted, and this is not reported.
    """

    def compute(training: TrainingConfig) -> RecordSum:
        with prepared(task, arrays, records.dataset, training, seed) as (model, device):
            if (classes := num_classes(task, model, records.dataset, device)) != 2:
                raise TaskError(
                    f"evaluation.metrics names auroc, which needs two classes with [privacy], but there are {classes}",
                    hint="leave it out",
                    public=True,
                )

            def score(inputs: Any, targets: Any) -> list[Tensor]:
                logits, labels = task.predictions(batches.detached(structure.call_model(model, inputs)), targets)
                return [(logits[0, 1] - logits[0, 0]).float(), labels[0].float()]

            scored = PerRecord(score)

            def piece(batch: tuple[Any, Any], weights: Tensor) -> Tensor:
                with torch.no_grad(), torch.autocast(device.type, enabled=False):
                    scores_B, labels_B = (values.cpu().double().numpy() for values in scored(*batch))
                is_valid = np.isfinite(scores_B) & np.isin(labels_B, (0, 1))
                places = labels_B[is_valid].astype(np.int64) * bins + risk_scores.bins_of(scores_B[is_valid], bins)
                return torch.from_numpy(np.bincount(places, weights.numpy()[is_valid], minlength=2 * bins))

            return RecordSum(sum_records(records, device, piece, 2 * bins), len(records))

    return with_cpu_fallback(compute, training) if len(records) else RecordSum(np.zeros(2 * bins), 0)
