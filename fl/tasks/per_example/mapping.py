"""Runs a model on each record as a batch of one, without revealing whether it fails on a record."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from fl import disclosure
from fl.errors import TaskError
from fl.tasks.data import batches
from fl.tasks.runtime import memory
from fl.tasks.trainer import dry_run

log = logging.getLogger(__name__)

Loss = Callable[[nn.Module, Any, Any], Tensor]
"""A function of model, inputs and targets, like ``Task.loss``."""


def record_gradients(model: nn.Module, loss: Loss, names: Sequence[str]) -> PerRecord:
    """Return the function that computes the dense gradient of each record of a batch."""
    tensors = {f"model.{name}": model.get_parameter(name).detach() for name in names}
    module = _Loss(loss, model)
    for layer in model.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            layer.sparse = False

    def of_one(tensors: Mapping[str, Tensor], inputs: Any, targets: Any) -> Tensor:
        record_loss: Tensor = torch.func.functional_call(module, dict(tensors), (inputs, targets))
        return record_loss

    return PerRecord(lambda *record: list(torch.func.grad(of_one)(tensors, *record).values()))


@functools.lru_cache(maxsize=16)  # once for each cause, not in every round of every simulated site
def _warn_about_loop(cause: str) -> None:
    """Warn only in the site's log, because the cause and its occurrence may depend on a record."""
    log.warning("[privacy] computes one record at a time, which is much slower, because torch.vmap failed: %s", cause)


class PerRecord:
    """Maps a function of a batch of one over records: with ``vmap``, or in a loop if the model branches on values."""

    def __init__(self, of_one: Callable[[Any, Any], list[Tensor]]) -> None:
        self._of_one = of_one
        self._nan_result: list[Tensor] | None = None

    def __call__(self, *batch: Any) -> list[Tensor]:
        leaves = [leaf for leaf in batches.leaves(batch) if leaf is not None]
        if not all(map(torch.is_tensor, leaves)):
            hint = "leave them out of the dataset, or convert them to tensors"
            raise TaskError("[privacy] cannot use examples that contain strings", hint=hint, public=True)

        def of_leaves(*one: Tensor) -> list[Tensor]:  # vmap accepts neither None nor a subclass of dict
            tensors = iter(one)
            return self._of_one(*batches.map_only_tensors(batch, lambda _: next(tensors).unsqueeze(0)))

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
                for output in dry_run.on_placeholder(self._of_one, batches.slice_batch(batch, 0, 1))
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


def unsupported_error(err: Exception) -> TaskError:
    problem = "the model, or its loss, cannot run on single records"
    reason = str(err).split("\n", 1)[0]
    hint = "[privacy] computes each record's gradient with torch.func.grad; try other layers"
    return TaskError(f"{problem}: {reason}", hint=hint, public=problem)
