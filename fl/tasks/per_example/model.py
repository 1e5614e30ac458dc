"""Prepares a model for a sum: loads it, rejects it if it mixes records, and chooses its device.

Whether a model fails on a record must stay hidden. On a GPU, an index out of range fails a device-side assert, which
makes CUDA unusable in this process, so the sum is then repeated on the CPU. No sum uses pinned memory, because
releasing it calls CUDA, and an error there would abort the process.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import Dataset

from fl.arrays import Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.data import batches
from fl.tasks.data.loading import dtypes, loaders, structure
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.per_example.mapping import Loss
from fl.tasks.per_example.records import RecordSum
from fl.tasks.runtime import memory
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose, has_failed_assert, warn_of_unused_gpus
from fl.tasks.trainer import dry_run, parameters
from fl.tasks.user_code import seeds

log = logging.getLogger(__name__)


@contextlib.contextmanager
def prepared(
    task: Task, arrays: Arrays, dataset: Dataset[Any], training: TrainingConfig, seed: int
) -> Iterator[tuple[nn.Module, torch.device]]:
    """Load and check the model, move it to its device, and keep computation deterministic within the context."""
    device = choose(training.device)
    with deterministic(seed, device, training.cpu_threads):
        with memory.explain_out_of_memory(device):
            model = parameters.load_model(task, arrays)
            if list(model.buffers()):  # the check then runs the model, and a loaded one may still be on its GPU
                model.cpu()
            check_model(task, model, dataset)
        device = supported_device(model, device)
        with (
            deterministic(seed, device, training.cpu_threads),  # again, because building the model draws numbers
            memory.explain_out_of_memory(device),
            seeds.own_generators([*loaders.augmenting(dataset), model], seed),
        ):
            yield model.to(device), device


def supported_device(model: nn.Module, device: torch.device) -> torch.device:
    """Return the CPU for a recurrent model, because ``torch.func`` fails with cuDNN (pytorch/pytorch#103161)."""
    if device.type == "cpu" or not any(isinstance(layer, nn.RNNBase | nn.RNNCellBase) for layer in model.modules()):
        return device
    data_warnings.log_once("[privacy] computes on the CPU, because the model has a recurrent layer")
    return torch.device("cpu")


def with_cpu_fallback(compute: Callable[[TrainingConfig], RecordSum], training: TrainingConfig) -> RecordSum:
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
        convert.attempt(lambda: dry_run.on_placeholder(functools.partial(loss, model), convert(blank)))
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
    for name, tensor in parameters.state_tensors(model).items():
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


def trainable_names(model: nn.Module) -> tuple[str, ...]:
    """Return the names of the trainable tensors, in ``state_dict()`` order."""
    wanted = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    return tuple(name for name in model.state_dict() if name in wanted)


def trained_names(model: nn.Module, arrays: Arrays) -> tuple[str, ...]:
    """Return the names in ``arrays`` that are trainable."""
    is_trained = set(trainable_names(model))
    return tuple(name for name in arrays if name in is_trained)


def num_classes(task: Task, model: nn.Module, dataset: Dataset[Any], device: torch.device) -> int:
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
