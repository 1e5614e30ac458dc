"""Records the calls of torch's usual loss functions, which show the outputs and labels as the loss sees them.

That is after a language model has shifted its labels, and with any weights and ignored classes of the script.
"""

from __future__ import annotations

import inspect
from typing import Any, Callable

import torch
from torch.nn import functional

from . import examples

_OF_CLASSES = (functional.cross_entropy, functional.nll_loss)
_BINARY = (functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits)
_OF_TARGETS = (functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss)
_MAX_CALLS = 4
"""A step with more has a loss of many parts, which no single one explains."""


class Recorder(torch.overrides.TorchFunctionMode):
    """A context in which one batch of ``size`` examples is evaluated.

    Attributes:
        splits: One for each call whose values can be divided among the examples.
    """

    def __init__(self, size: int) -> None:
        super().__init__()
        self._size = size
        self.splits: list[examples.Split] = []

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        result = function(*arguments, **options)
        is_loss = any(function is known for known in (*_OF_CLASSES, *_BINARY, *_OF_TARGETS))
        if is_loss and len(self.splits) < _MAX_CALLS:
            self._record(function, inspect.signature(function).bind(*arguments, **options).arguments)
        return result

    def _record(self, function: Callable[..., Any], given: dict[str, Any]) -> None:
        losses = function(**{**given, "reduction": "none"}).detach()
        if not losses.numel() or losses.numel() % self._size:
            return
        outputs = given["input"].detach()
        labels = given["target"].detach()
        weights = torch.ones_like(losses, dtype=torch.float32)
        if function in _OF_CLASSES and not labels.is_floating_point():
            is_counted = labels != given.get("ignore_index", -100)
            class_weights = given.get("weight")
            weights = is_counted * (weights if class_weights is None else class_weights[labels.long() * is_counted])
        above_B, below_B = (examples.as_array(it.float().reshape(self._size, -1).sum(1)) for it in (losses, weights))
        kind = "predictions" if function in _OF_TARGETS else "logits"
        if function is functional.binary_cross_entropy and losses.numel() == self._size:
            outputs = examples.logits_of(outputs)
        found = examples.outputs_of(kind, outputs, labels, self._size) if outputs.ndim else {}
        split = examples.Split(above_B, below_B, found)
        self.splits.append(split._replace(tolerance=max(split.tolerance, 2 * torch.finfo(losses.dtype).eps)))
