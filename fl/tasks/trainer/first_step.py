"""Refuses a task's ``fit`` that takes its first step from other weights than it was given.

Tensors are matched by their shapes and a sample of their values, so ``fit`` may train a copy of the model. It may also
train other models, or replace some layers: one optimiser that starts with half of its tensors as given is enough.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from fl.arrays import F32
from fl.tasks.interface import rehearsal_evidence

if TYPE_CHECKING:
    from torch import Tensor, nn

OTHER_WEIGHTS = "fit took its first step from other weights than the global model's, so the sites do not train together"
_HINT = (
    "do not resume from a checkpoint or build a new model there, and keep an optimiser's state in "
    "fl.current_site().state"
)

SAMPLE_SIZE = 32
MAX_OPTIMISERS = 16
"""A ``fit`` that steps more sets of tensors, none from the given weights, is no longer watched."""


class _Watch:
    """Judges each optimiser at its first step."""

    def __init__(self, model: nn.Module) -> None:
        self.has_given_start = False
        self.has_other_start = False
        self._seen: set[tuple[int, ...]] = set()
        self._given = collections.defaultdict[tuple[int, ...], list[F32]](list)
        for layer in model.modules():
            if getattr(layer, "max_norm", None):  # such an embedding rescales its rows in the forward pass
                continue
            for parameter in layer.parameters(recurse=False):
                if parameter.requires_grad:
                    self._given[tuple(parameter.shape)] += _roundings(_sample(parameter))

    def before_torch_step(self, optimiser: Any, *_: Any) -> None:
        """The global hook for the classes of ``torch.optim``."""
        import torch

        if not torch.compiler.is_compiling():
            self.before_step(parameter for group in optimiser.param_groups for parameter in group["params"])

    def before_step(self, parameters: Iterable[Tensor]) -> None:
        """Compare an optimiser's tensors with the given ones."""
        if self.has_given_start or len(self._seen) >= MAX_OPTIMISERS:
            return
        with contextlib.suppress(Exception):  # a subclass of Tensor may lack any operation
            tensors = [tensor for tensor in parameters if tensor.requires_grad and tuple(tensor.shape) in self._given]
            key = tuple(map(id, tensors))
            if tensors and key not in self._seen:
                self._seen.add(key)
                self.has_given_start = 2 * sum(map(self._is_given, tensors)) >= len(tensors)
                self.has_other_start = not self.has_given_start

    def _is_given(self, tensor: Tensor) -> bool:
        """Allow for manual weight decay, and for an undone perturbation as in sharpness-aware minimisation."""
        candidates = self._given[tuple(tensor.shape)]
        is_close = np.isclose(_sample(tensor).numpy(), candidates, rtol=1e-3, atol=1e-7, equal_nan=True)
        return bool(is_close.all(axis=1).any())


@contextlib.contextmanager
def watched(model: nn.Module) -> Iterator[None]:
    """Enclose a training, and raise a ``FaultError`` at its end if no optimiser started from the given weights."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from fl.tasks.trainer.optimisers import step_pre_hooks

    watch = None
    with contextlib.suppress(Exception):  # a sparse or quantised tensor cannot be sampled
        watch = _Watch(model)
    if watch is None:
        yield
        return
    step_pre_hooks.append(watch.before_step)
    try:
        with register_optimizer_step_pre_hook(watch.before_torch_step):
            yield
    finally:
        step_pre_hooks.remove(watch.before_step)
    if watch.has_other_start:
        rehearsal_evidence.refuse(OTHER_WEIGHTS, _HINT)
    if evidence := rehearsal_evidence.wanted():
        evidence.starts_from_given |= watch.has_given_start


def _sample(tensor: Tensor) -> Tensor:
    stride = (tensor.numel() // SAMPLE_SIZE) | 1  # odd, so that it rarely stays in one column
    return tensor.detach().flatten()[::stride].clone().cpu().float()


def _roundings(sample: Tensor) -> list[F32]:
    """Return a sample as it is, and as it would be after a conversion of the model to 16 bits."""
    return [rounded.float().numpy() for rounded in (sample, sample.half(), sample.bfloat16())]
