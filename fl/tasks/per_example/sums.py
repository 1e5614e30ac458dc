"""Sums of clipped per-example gradients and metrics: the bounded-sensitivity sums to which a private round adds noise.

``fl.worker`` calls this instead of the training loop; the site takes no local steps. Each record's gradient at the
global model is divided by ``clip`` and clipped to L2 norm 1, so one record changes the sum by at most 1. Metrics are
bounded sums of the same kind over the evaluation records.

Each record passes through the model as a batch of one (``torch.func.vmap``), unless ``per_example_layers`` has a faster
path for the model's layers. Models that could still mix records are rejected: layers that use batch statistics, and
buffers that carry state from one batch to the next.

Class weights multiply a gradient after clipping, which would otherwise undo them. They are divided by the largest
weight, so the bound stays 1.

For patient-level privacy, a record is weighted by 1 / (number of its patient's records). Clipping precedes this mean,
so that neither a patient nor any subset of their records changes the sum by more than 1.

Whether a model fails on a record must stay hidden. On a GPU, an index out of range fails a device-side assert, which
makes CUDA unusable in this process, so the sum is then repeated on the CPU. Nothing here uses pinned memory, because
releasing it calls CUDA, and an error there would abort the process.

Shape letters: N records, B records at once, P trained parameters, M metrics.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import Dataset, Subset, TensorDataset

from fl import disclosure
from fl.arrays import F64, I64, Arrays
from fl.config._task_specs import spec_of
from fl.data import data_warnings
from fl.errors import TaskError
from fl.metrics import risk_scores
from fl.privacy.noise import clip_to_unit_norm
from fl.tasks import shards
from fl.tasks._user_code import code, seeds
from fl.tasks.base import Site, Task, _default_metrics, check_weights, overrides
from fl.tasks.data import batches, units
from fl.tasks.data._loading import batch_keys, dtypes, loaders, structure
from fl.tasks.data._loading.worker_settings import WorkerSettings
from fl.tasks.data._reporting import unreported
from fl.tasks.interface import _opt_in
from fl.tasks.interface.site import use_site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.per_example import layers
from fl.tasks.runtime import memory
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose, has_failed_assert, warn_of_unused_gpus
from fl.tasks.trainer import _dry_run, _lightning, loop, parameters
from fl.tasks.trainer._outputs import loss_and_outputs
from fl.tasks.trainer._workers import pool
from fl.tasks.trainer.frozen_statistics import freeze_statistics

log = logging.getLogger(__name__)

Loss = Callable[[nn.Module, Any, Any], Tensor]
"""A function of model, inputs and targets, like ``Task.loss``."""

Piece = Callable[[tuple[Any, Any], Tensor], Tensor]
"""Computes the weighted sum over a micro-batch; the weights are float64 and on the CPU."""

MAX_RECORDS_PER_SUM = 64
"""Maximum records per float32 sum. Rounding changes the sums of neighbouring datasets by up to ``B**2 * 2**-23``."""

LARGE_RECORD = 2048
"""Input size from which a CPU processes fewer records at a time, so that they stay in its cache."""

CLIP_NORM = 1 - 2**-10
"""The L2 norm to which gradients are clipped: 1, minus a margin for rounding errors."""


MIN_CLIP = 1e-9
"""The smallest allowed ``clip``. Below it, squares underflow in float32 and norms would be underestimated."""


@dataclasses.dataclass(frozen=True, slots=True)
class RecordSum:
    """A sum over records."""

    vector: F64
    """Shape ``(P,)`` for gradients and ``(M,)`` for metrics."""

    num_examples: int
    """The number of records or patients in the sum."""

    names: tuple[str, ...] = ()
    """The tensors whose gradients these are, in order."""


@dataclasses.dataclass(frozen=True, slots=True)
class Records:
    """A dataset together with the privacy unit of each record."""

    dataset: Dataset[Any]

    owners_N: I64
    """Each record's privacy unit (the record itself, or its patient), numbered from 0 without gaps."""

    _workers: WorkerSettings | None = dataclasses.field(default=None, kw_only=True)

    @classmethod
    def of(cls, task: Task, site: Site, part: shards.Part, protects: str = "record") -> Records:
        """Load a site's training or evaluation records.

        Raises:
            TaskError: If there are no training records, or the task's patients do not match ``protects``.
        """
        task.check_private()
        patients = seeds.identifiers(task.patients, site, part)
        check_unit(protects, has_patients=patients is not None)
        data = loaders.read(task, site, part)
        dataset = _as_records(task, data)
        is_lazy_loader = isinstance(data, loaders.Batched) and type(data.dataset) is not TensorDataset
        workers = data.workers if is_lazy_loader else None
        number = batches.count(dataset, f"site {site.id}", part) if part == "training" else len(dataset)
        rows = units.owners(task, site, part, protects, number)
        if patients is None:
            owners_N = np.arange(number) if rows is None else np.unique(rows, return_inverse=True)[1]
            return cls(dataset, owners_N, _workers=workers)
        if np.shape(patients) != (number,):
            raise TaskError(f"the task's patients method must return one patient for each {part} example", public=True)
        if (
            part == "evaluation"
            and np.isin(patients, np.asarray(seeds.identifiers(task.patients, site, "training"))).any()
        ):
            raise TaskError(
                "a patient has examples for training and for evaluation, and would count twice",
                hint="divide them with fl.tasks.shards.divide(…, groups=…)",
                public=True,
            )
        return cls(dataset, np.unique(patients, return_inverse=True)[1], _workers=workers)

    def __len__(self) -> int:
        """Return the number of privacy units."""
        return int(self.owners_N.max(initial=-1)) + 1

    def disjoint_part(self, turn: int, turns: int, seed: int) -> Records:
        """Return part ``turn`` of ``turns`` equal, disjoint parts of the privacy units, drawn from a secret seed."""
        is_in = np.random.default_rng(seed).permutation(len(self)) % turns == turn
        places = np.flatnonzero(is_in[self.owners_N])
        whole = self.dataset
        part = TensorDataset(*whole[places]) if type(whole) is TensorDataset else Subset(whole, places.tolist())
        return Records(part, np.unique(self.owners_N[places], return_inverse=True)[1], _workers=self._workers)


def _as_records(task: Task, data: Any) -> Any:
    """Return a task's data as a plain dataset in the model's dtype, or refuse its sampler or collate function."""
    loaders.check_private(task, data)
    if isinstance(data, loaders.Batched):
        data = batch_keys.selected(task, Subset(data.dataset, data.rows))
    return dtypes.converted(task, data)


def check_task(task: Task, table: Mapping[str, Any], protects: str, metrics: Collection[str] = ()) -> nn.Module:
    """Run the privacy checks of a task and its ``[task]`` table that need no data, and return the task's model.

    ``metrics`` are the names in ``privacy.metric_limits``. A custom ``record_metrics`` needs a record to be checked.

    Raises:
        TaskError: Naming the layer or the option.
    """
    _opt_in.check_private(_opt_in.methods_of(task))
    if protects != "site":
        task.check_private()
        loaders.check_private(task)
    if ":" not in table["name"]:
        check_unit(protects, has_patients=table.get("group") is not None)
    if ":" not in table["name"] or not overrides(task, "record_metrics"):
        _check_metric_names(task, metrics, ["loss", *_default_metric_names(task, table)])
    model = task.model()
    freeze_statistics(model, lambda name, tensor: task.role(name, tensor) == "frozen")
    check_layers(model)
    return model


def _rehearse(task: Task, site: Site, protects: str) -> None:
    """Refuse a model that would fail in a private round, before any budget is spent. Only a record's shapes are used.

    Raises:
        TaskError: With the reason.
    """
    _opt_in.check_private(_opt_in.methods_of(task))
    is_built_in = all(code.is_built_in(it) for it in (task.model, task.loss, task.train_data))
    with use_site(site), unreported(), deterministic(0, torch.device("cpu"), cpu_threads=1):
        model = _dry_run.build(task)
        freeze_statistics(model, lambda name, tensor: task.role(name, tensor) == "frozen")
        check_layers(model)
        if protects != "site":
            _lightning.check_per_record(task, model)
        if is_built_in:
            if protects != "site":
                loaders.check_private(task)
            return
        dataset: Any = None
        try:
            dataset = loaders.read(task, site)
            batch = _dry_run.first_example(dataset, site.id)
        except Exception:  # a fault of the data, which the site reports in the first round
            if protects != "site":
                loaders.check_private(task, dataset)
            return
        if protects != "site":
            dataset = _as_records(task, dataset)
            batch = _dry_run.first_example(dataset, site.id)
        check_model(task, model, dataset)
        if protects == "site" or not (names := trainable_names(model)):
            return
        gradients = _record_gradients(model, task.loss, names)
        try:
            with torch.no_grad():
                gradients(*batches.blank(batch))
        except (RuntimeError, ValueError, IndexError) as err:
            _check_without_privacy(task, model, batch)
            raise _unsupported(err) from err


def _check_without_privacy(task: Task, model: nn.Module, single: Any) -> None:
    """Raise a ``TaskError`` if the loss also fails on an ordinary batch of placeholders."""
    pair = batches._map_only_tensors(single, lambda tensor: torch.cat([tensor, tensor]))
    try:
        _dry_run.on_placeholder(functools.partial(task.loss, model), pair)
    except (RuntimeError, ValueError, IndexError) as err:
        problem = "the model, or its loss, fails on a placeholder with the examples' shapes and types"
        reason = str(err).split("\n", 1)[0]
        hint = "check that the model's inputs and outputs match the data"
        raise TaskError(f"{problem}: {reason}", hint=hint, public=problem) from err


def _default_metric_names(task: Task, table: Mapping[str, Any]) -> Iterable[str]:
    """Return the names that ``record_metrics`` of ``Task`` or of a built-in task computes."""
    if spec_of(table).outcome == "classes_or_text":  # for generation, the outputs below would have the wrong shape
        return ["accuracy"]
    return task.record_metrics(torch.zeros(1, 2), torch.zeros(1, dtype=torch.int64))


def check_unit(protects: str, *, has_patients: bool) -> None:
    """Check that the privacy unit matches the data: ``patient`` needs patient ids, and ``record`` forbids groups.

    Raises:
        TaskError: The hint names the setting to change.
    """
    if protects == "patient" and not has_patients:
        raise TaskError(
            'privacy.protects is "patient", but the task does not identify the patient of each example',
            hint="set task.group, or implement the task's patients method",
            public=True,
        )
    if protects == "record" and has_patients:
        raise TaskError(
            "task.group splits a site's examples by patient, so the split depends on every record",
            hint='set privacy.protects = "patient", or leave it out',
            public=True,
        )


def trainable_names(model: nn.Module) -> tuple[str, ...]:
    """Return the names of the trainable tensors, in ``state_dict()`` order."""
    wanted = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    return tuple(name for name in model.state_dict() if name in wanted)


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
        with _prepared(task, arrays, records.dataset, training, seed) as (model, device):
            _lightning.check_per_record(task, model)
            names = _trained_names(model, arrays)
            if class_weights:
                check_weights(torch.tensor(class_weights), _num_classes(task, model, records.dataset, device))
            summed = clipped_sum(model, task.loss, records, names, clip, device, class_weights)
            return RecordSum(summed, len(records), names)

    return _with_cpu_fallback(compute, training)


def _with_cpu_fallback(compute: Callable[[TrainingConfig], RecordSum], training: TrainingConfig) -> RecordSum:
    """Compute a sum on the configured device and, after a device-side assert, again on the CPU."""
    device = choose(training.device)
    warn_of_unused_gpus(device)
    if not has_failed_assert(device):
        try:
            return compute(training)
        except Exception:  # the assert surfaces in any later call, also as an error of cuBLAS or cuDNN
            if not has_failed_assert(device):
                raise
    log.warning("computing on the CPU, because the model failed a device-side assert on the GPU")
    return compute(dataclasses.replace(training, device="cpu"))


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
    per_record_gradients = _record_gradients(model, loss, names)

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

    return _sum_records(records, device, piece, sum(model.get_parameter(name).numel() for name in names))


def _record_gradients(model: nn.Module, loss: Loss, names: Sequence[str]) -> _PerRecord:
    """Return the function that computes the dense gradient of each record of a batch."""
    tensors = {f"model.{name}": model.get_parameter(name).detach() for name in names}
    module = _Loss(loss, model)
    for layer in model.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            layer.sparse = False

    def of_one(tensors: Mapping[str, Tensor], inputs: Any, targets: Any) -> Tensor:
        record_loss: Tensor = torch.func.functional_call(module, dict(tensors), (inputs, targets))
        return record_loss

    return _PerRecord(lambda *record: list(torch.func.grad(of_one)(tensors, *record).values()))


def sum_of_tensors(
    model: nn.Module, loss: Loss, inputs: Tensor, targets: Tensor, clip: float, patients: Any
) -> RecordSum:
    """Like ``sum_gradients``, for an app without a task; see ``fl.flower.privacy.clipped_sum``."""
    owners_N = np.arange(len(inputs)) if patients is None else np.asarray(patients)
    if not 0 < len(inputs) == len(targets) or owners_N.shape != (len(inputs),):
        raise TaskError("clipped_sum needs records, and one target and patient for each", public=True)
    names = trainable_names(model)
    device = _supported_device(model, inputs.device)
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

    A training that fails or diverges contributes zero, and is reported only in the site's log, because a server could
    send models whose failure depends on the data.

    Raises:
        TaskError: If the site has no records, or the model has buffers that change, which noise would spoil.
    """
    dataset = loaders.read(task, site)
    batches.count(dataset, f"site {site.id}", "training")
    with _prepared(task, arrays, dataset, dataclasses.replace(training, device="cpu"), seed) as (model, _):
        names = _trained_names(model, arrays)
    del model
    choose(training.device)  # a missing device does not depend on the data, so it is reported
    try:
        update = loop.train(task, arrays, site, training, seed=seed, pin_memory=False, is_private=True).update
    except Exception as err:  # a user's task may raise anything
        disclosure.redact_error(err)
        return RecordSum(np.zeros(sum(arrays[name].size for name in names)), 1, names)
    return RecordSum(clip_to_unit_norm(np.concatenate([update[name].ravel() for name in names]), clip), 1, names)


def _trained_names(model: nn.Module, arrays: Arrays) -> tuple[str, ...]:
    """Return the names in ``arrays`` that are trainable."""
    is_trained = set(trainable_names(model))
    return tuple(name for name in arrays if name in is_trained)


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
    return _with_cpu_fallback(lambda config: _sum_metrics(task, arrays, records, config, limits, seed), training)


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
        dataset = records.dataset if len(records) else _as_records(task, loaders.read(task, site))
        inputs, targets = batches.blank(next(batches.batches(loaders.head(dataset), 1)))
        if code.is_built_in(task.model) and not overrides(task, "loss"):
            return  # a classifier
        if "accuracy" not in _loss_and_default_metrics(task, task.model().eval(), inputs, targets):
            data_warnings.warn(data_warnings._NO_ACCURACY, public=data_warnings._NO_ACCURACY)


def _loss_and_default_metrics(task: Task, model: nn.Module, inputs: Any, targets: Any) -> dict[str, Tensor]:
    """Measure the outputs that the loss computed, because only the loss may know how to call the model."""
    loss, outputs = loss_and_outputs(task.loss, model, inputs, targets)
    if outputs is None:
        with contextlib.suppress(NotImplementedError, TypeError):
            outputs = structure.call_model(model, inputs)
    if outputs is None:
        return {"loss": loss}
    return {"loss": loss, **_default_metrics(task, outputs, targets), **task.record_metrics(outputs, targets)}


def _sum_metrics(
    task: Task, arrays: Arrays, records: Records, training: TrainingConfig, limits: Mapping[str, float], seed: int
) -> RecordSum:
    with _prepared(task, arrays, records.dataset, training, seed) as (model, device):
        model.eval()

        def measure(inputs: Any, targets: Any) -> list[Tensor]:
            if "accuracy" in limits and _has_default_metrics(task):
                found = _loss_and_default_metrics(task, model, inputs, targets)
                found.setdefault("accuracy", torch.zeros_like(found["loss"]))
            else:
                found = {"loss": task.loss(model, inputs, targets)}
                if limits.keys() - found.keys():
                    found |= task.record_metrics(batches.detached(structure.call_model(model, inputs)), targets)
            _check_metric_names(task, limits, found)
            return [found[name].reshape(()) for name in limits]

        measured = _PerRecord(measure)
        upper_bounds = torch.tensor(list(limits.values()), device=device)

        def piece(batch: tuple[Any, Any], weights: Tensor) -> Tensor:
            with torch.no_grad(), torch.autocast(device.type, enabled=False):
                known = {}
                with contextlib.suppress(IndexError):  # as in clipped_sum
                    known = layers.metrics(task, model, *batch)
                per_record = [known[name] for name in limits] if known.keys() >= limits.keys() else measured(*batch)
                values = torch.stack([value.float() for value in per_record], dim=1) / upper_bounds
            return weights @ values.nan_to_num(nan=1.0).clamp(0, 1).cpu().double()

        return RecordSum(_sum_records(records, device, piece, len(limits)), len(records))


def _check_metric_names(task: Task, names: Iterable[str], computed: Collection[str]) -> None:
    for name in names:
        if name not in computed:
            hint = f"it computes {', '.join(computed)}; leave the others out, or implement record_metrics"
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
        with _prepared(task, arrays, records.dataset, training, seed) as (model, device):
            if (classes := _num_classes(task, model, records.dataset, device)) != 2:
                raise TaskError(
                    f"evaluation.metrics names auroc, which needs two classes with [privacy], but there are {classes}",
                    hint="leave it out",
                    public=True,
                )

            def score(inputs: Any, targets: Any) -> list[Tensor]:
                logits, labels = task.predictions(batches.detached(structure.call_model(model, inputs)), targets)
                return [(logits[0, 1] - logits[0, 0]).float(), labels[0].float()]

            scored = _PerRecord(score)

            def piece(batch: tuple[Any, Any], weights: Tensor) -> Tensor:
                with torch.no_grad(), torch.autocast(device.type, enabled=False):
                    scores_B, labels_B = (values.cpu().double().numpy() for values in scored(*batch))
                is_valid = np.isfinite(scores_B) & np.isin(labels_B, (0, 1))
                places = labels_B[is_valid].astype(np.int64) * bins + risk_scores.bins_of(scores_B[is_valid], bins)
                return torch.from_numpy(np.bincount(places, weights.numpy()[is_valid], minlength=2 * bins))

            return RecordSum(_sum_records(records, device, piece, 2 * bins), len(records))

    return _with_cpu_fallback(compute, training) if len(records) else RecordSum(np.zeros(2 * bins), 0)


def _num_classes(task: Task, model: nn.Module, dataset: Dataset[Any], device: torch.device) -> int:
    """Return the model's number of classes, and leave it in evaluation mode. Only a record's shapes are used.

    Raises:
        TaskError: If a record does not have exactly one class label.
    """
    inputs, targets = batches.to(batches.blank(next(batches.batches(loaders.head(dataset), 1))), device)
    with torch.no_grad():
        logits, _ = task.predictions(batches.detached(structure.call_model(model.eval(), inputs)), targets)
    has_label = isinstance(targets, Tensor) and targets.dim() == 1 and not targets.is_floating_point()
    if not (has_label and isinstance(logits, Tensor) and logits.dim() == 2):
        raise TaskError(
            "with [privacy], training.class_weights and auroc need one class label as each example's target",
            hint="leave them out",
            public=True,
        )
    return logits.shape[1]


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


@functools.lru_cache(maxsize=16)  # once for each cause, not in every round of every simulated site
def _warn_about_loop(cause: str) -> None:
    """Warn only in the site's log, because the cause and its occurrence may depend on a record."""
    log.warning("[privacy] computes one record at a time, which is much slower, because torch.vmap failed: %s", cause)


class _PerRecord:
    """Maps a function of a batch of one over records: with ``vmap``, or in a loop if the model branches on values."""

    def __init__(self, of_one: Callable[[Any, Any], list[Tensor]]) -> None:
        self._of_one = of_one
        self._nan_result: list[Tensor] | None = None

    def __call__(self, *batch: Any) -> list[Tensor]:
        leaves = [leaf for leaf in batches._leaves(batch) if leaf is not None]
        if not all(map(torch.is_tensor, leaves)):
            hint = "leave them out of the dataset, or convert them to tensors"
            raise TaskError("[privacy] cannot use examples that contain strings", hint=hint, public=True)

        def of_leaves(*one: Tensor) -> list[Tensor]:  # vmap accepts neither None nor a subclass of dict
            tensors = iter(one)
            return self._of_one(*batches._map_only_tensors(batch, lambda _: next(tensors).unsqueeze(0)))

        if self._nan_result is None:
            try:
                return list(torch.func.vmap(of_leaves, randomness="different")(*leaves))
            except (RuntimeError, IndexError) as err:  # an embedding raises IndexError
                if memory.is_out_of_memory(err):
                    raise
                cause = disclosure.private(err)
            # Failing on a placeholder does not depend on the data, so that error may be reported.
            self._nan_result = [
                torch.full_like(output.float(), torch.nan)
                for output in _dry_run.on_placeholder(self._of_one, batches.slice_batch(batch, 0, 1))
            ]
            _warn_about_loop(cause)
        per_record = (
            self._try_record(batches.slice_batch(batch, place, place + 1)) or self._nan_result
            for place in range(batches.size(batch))
        )
        return [torch.stack(parts) for parts in zip(*per_record, strict=True)]

    def _try_record(self, record: Any) -> list[Tensor] | None:
        """Return ``None`` if the model fails: a server could send a model that fails only on a certain record."""
        try:
            return self._of_one(*record)
        except Exception as err:  # a user's model may raise anything
            if memory.is_out_of_memory(err):
                raise
            disclosure.redact_error(err)
            return None


class _Loss(nn.Module):
    """A task's loss as a module, whose parameters can be given with each call."""

    def __init__(self, loss: Loss, model: nn.Module) -> None:
        super().__init__()
        self._loss, self.model = loss, model

    def forward(self, inputs: Any, targets: Any) -> Tensor:
        return self._loss(self.model, inputs, targets)


@contextlib.contextmanager
def _prepared(
    task: Task, arrays: Arrays, dataset: Dataset[Any], training: TrainingConfig, seed: int
) -> Iterator[tuple[nn.Module, torch.device]]:
    """Load and check the model, move it to its device, and keep computation deterministic within the context."""
    device = choose(training.device)
    with deterministic(seed, device, training.cpu_threads):
        with memory.explain_out_of_memory(device):
            model = parameters.load_model(task, arrays)
            if list(model.buffers()):  # the check then runs the model, and a kept one may still be on its GPU
                model.cpu()
            check_model(task, model, dataset)
        device = _supported_device(model, device)
        with (
            deterministic(seed, device, training.cpu_threads),  # again, because building the model draws numbers
            memory.explain_out_of_memory(device),
            seeds.own_generators([*loaders.augmenting(dataset), model], seed),
        ):
            yield model.to(device), device


def _supported_device(model: nn.Module, device: torch.device) -> torch.device:
    """Return the CPU for a recurrent model, because ``torch.func`` fails with cuDNN (pytorch/pytorch#103161)."""
    if device.type == "cpu" or not any(isinstance(layer, nn.RNNBase | nn.RNNCellBase) for layer in model.modules()):
        return device
    data_warnings.log_once("[privacy] computes on the CPU, because the model has a recurrent layer")
    return torch.device("cpu")


def check_model(task: Task | Loss, model: nn.Module, dataset: Dataset[Any]) -> None:
    """Reject a model that mixes information between records.

    Args:
        task: The task, or its loss function.
        model: The model, on the device of the records.
        dataset: Only the shape of its first record is used.

    Raises:
        TaskError: Naming the layer.
    """
    check_layers(model)
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    if not before:
        return
    blank = batches.blank(next(batches.batches(loaders.head(dataset), 1)))
    with torch.no_grad():
        loss, convert = task.loss if isinstance(task, Task) else task, dtypes.Converter(model)
        convert.attempt(lambda: _dry_run.on_placeholder(functools.partial(loss, model), convert(blank)))
    for name, buffer in model.named_buffers():
        if not torch.equal(buffer, before[name]):
            layer = name.rpartition(".")[0]
            raise _refused(model, layer, "carries state from one batch to the next", "use a stateless layer")


def check_layers(model: nn.Module) -> None:
    """Run the checks of ``check_model`` that need no record."""
    model.train()
    for name, module in model.named_modules():
        if isinstance(module, _BatchNorm) and module.training:
            raise _refused(model, name, "mixes records", "use GroupNorm, or freeze the layer and its statistics")
    owners = dict[int, str]()
    for name, tensor in parameters._tensors(model).items():
        is_trained = not nn.parameter.is_lazy(tensor) and tensor.numel() and tensor.requires_grad
        if is_trained and (owner := owners.setdefault(tensor.untyped_storage().data_ptr(), name)) != name:
            raise TaskError(
                f"the model's tensors {owner} and {name} share their memory, which a private round cannot bound",
                hint="give each layer weights of its own",
                public=True,
            )


def _refused(model: nn.Module, layer: str, what: str, hint: str) -> TaskError:
    kind = type(model.get_submodule(layer)).__name__
    name = f"the model's layer {layer} ({kind})" if layer else f"the model ({kind})"
    return TaskError(f"{name} {what}", hint=hint, public=True)


def _sum_records(records: Records, device: torch.device, piece: Piece, size: int) -> F64:
    """Add up the sums of all micro-batches in float64."""
    micro_batches, total = memory.MicroBatches(MAX_RECORDS_PER_SUM, device), np.zeros(size)
    weights = torch.from_numpy(1 / np.bincount(records.owners_N)[records.owners_N])
    data = dataclasses.replace(loaders._batched(records.dataset), workers=records._workers)
    host = torch.device("cpu")  # so that no thread prefetches for the GPU
    with (
        pool.opened(data, device, pin_memory=False, protects_records=True) as workers,
        loop._epoch(records.dataset, MAX_RECORDS_PER_SUM, host, workers=workers) as loader,
    ):
        for batch, batch_weights in zip(loader, torch.split(weights, MAX_RECORDS_PER_SUM), strict=True):
            total += _sum_batch(batch, batch_weights, micro_batches, device, piece, size)
    return total


def _sum_batch(
    batch: Any, weights: Tensor, micro_batches: memory.MicroBatches, device: torch.device, piece: Piece, size: int
) -> F64:
    found: F64 = np.zeros(size)

    def add(start: int, stop: int) -> None:
        micro_batch = batches.to(batches.slice_batch(batch, start, stop), device)
        np.add(found, _checked_sum(piece, micro_batch, weights[start:stop]), out=found)

    values = batch[0][0].numel() if isinstance(batch[0], Tensor) else 0
    if device.type == "cpu" and values >= LARGE_RECORD:
        micro_batches.size = min(micro_batches.size, MAX_RECORDS_PER_SUM // 4)
    micro_batches.run(batches.size(batch), start=lambda: found.fill(0.0), piece=add)
    return found


def _checked_sum(piece: Piece, batch: tuple[Any, Any], weights: Tensor) -> np.ndarray[Any, Any]:
    """Compute a micro-batch's sum; an operation that torch supports only on whole batches becomes a ``TaskError``."""
    try:
        return piece(batch, weights).detach().cpu().numpy()
    except RuntimeError as err:
        if memory.is_out_of_memory(err):
            raise
        raise _unsupported(err) from err


def _unsupported(err: Exception) -> TaskError:
    problem = "the model, or its loss, cannot run on single records"
    reason = str(err).split("\n", 1)[0]
    hint = "[privacy] computes each record's gradient with torch.func.grad; try other layers"
    return TaskError(f"{problem}: {reason}", hint=hint, public=problem)
