"""Evaluates a ``LightningModule`` without its trainer's loop, which is busy, and whose callbacks may swap weights.

With several ranks, each evaluates the whole set, so that the module's own collective calls still meet.
"""

from __future__ import annotations

import collections
import inspect
import itertools
import math
from typing import Any, Mapping

import numpy as np
import torch

from . import api, examples, memory, parts, torch_losses
from .fitting import patched
from .objects import Objects

_PREFIXES = ("val_", "val/", "valid_", "valid/")


def count_batches(loader: Any, limit: float) -> float:
    """Return the batches of a pass, which are infinite for a stream without a limit."""
    try:
        length: float = len(loader)
    except TypeError:
        length = math.inf
    if isinstance(limit, int):
        return min(length, limit)
    return length if length == math.inf else int(length * limit)


def _short(name: str) -> str:
    return next((name[len(prefix) :] for prefix in _PREFIXES if name.startswith(prefix)), name)


def _loss_in(logged: Mapping[str, Any]) -> Any:
    return next((value for name, value in logged.items() if _short(name) == "loss"), None)


def _reduced(pairs: list[tuple[float, int]], reduction: str) -> float:
    """Combine the values of batches, each with its size."""
    values, sizes = zip(*pairs)
    if reduction in ("sum", "min", "max"):
        return float(getattr(np, reduction)(values))
    return float(np.average(values, weights=sizes))


class Validation:
    """One evaluation."""

    def __init__(self, trainer: Any, weights: api.Weights) -> None:
        self._trainer = trainer
        self._weights = weights
        self._module = weights.module
        self._logged: dict[str, Any] = {}
        self._sizes: dict[str, int | None] = {}
        self._reductions: dict[str, str] = {}

    def run(self, loader: Any) -> Mapping[str, Any]:
        """Return what ``evaluate`` would."""
        module = self._module
        limit = count_batches(loader, self._trainer.limit_val_batches)
        loop = self._trainer.fit_loop.epoch_loop.val_loop
        no_results = patched(loop, _results=type(loop._results)(training=False))
        with torch.no_grad(), patched(module, log=self._log), patched(self._trainer.state, stage=None), no_results:
            self._trainer.validating = True
            module.on_validation_model_eval()
            module.on_validation_start()
            module.on_validation_epoch_start()
            found, metrics = self._steps(itertools.islice(loader, None if limit == math.inf else int(limit)))
            self._trainer.callback_metrics.update({name: torch.as_tensor(value) for name, value in metrics.items()})
            self._logged = {}
            module.on_validation_epoch_end()
            metrics.update({name: it.compute() if parts.is_module(it) else it for name, it in self._logged.items()})
            self._trainer.callback_metrics.update({name: torch.as_tensor(value) for name, value in metrics.items()})
            module.on_validation_end()
        return examples.result_of(found, {_short(name): value for name, value in metrics.items()})

    def _log(
        self, name: str, value: Any, *_: object, reduce_fx: Any = "mean", batch_size: int | None = None, **__: object
    ) -> None:
        self._logged[name] = value
        self._sizes[name] = batch_size
        self._reductions[name] = getattr(reduce_fx, "__name__", reduce_fx)

    def _steps(self, batches: Any) -> tuple[list[examples.Example], dict[str, Any]]:
        """Return the examples, and the values that the steps have logged, for the whole set."""
        splitter = examples.Splitter()
        found: list[examples.Example] = []
        values = collections.defaultdict(list)
        objects = {}
        for index, loaded in enumerate(batches):
            batch = self._module._on_before_batch_transfer(self._trainer.precision_plugin.convert_input(loaded))
            batch = self._trainer.strategy.batch_to_device(batch)
            size = examples.size_of(batch) or 1
            self._module.on_validation_batch_start(batch, index)
            with torch_losses.Recorder(size) as recorder:
                output, logged = self._step(batch, index)
            self._module.on_validation_batch_end(output, batch, index)
            found += self._split(splitter, batch, index, size, _loss_in(logged), recorder.splits)
            for name, value in logged.items():
                if parts.is_module(value):  # of torchmetrics
                    objects[name] = value
                else:
                    values[name].append((api.as_number(value, name), self._sizes[name] or size))
        reduced = {name: _reduced(pairs, self._reductions[name]) for name, pairs in values.items()}
        return found, {**reduced, **{name: metric.compute() for name, metric in objects.items()}}

    def _step(self, batch: Any, index: int) -> tuple[Any, dict[str, Any]]:
        step = self._module.validation_step
        takes_index = len(inspect.signature(step).parameters) > 1
        self._logged = {}
        with self._trainer.precision_plugin.val_step_context():
            output = step(batch, index) if takes_index else step(batch)
        return output, self._logged

    def _split(
        self,
        splitter: examples.Splitter,
        batch: Any,
        index: int,
        size: int,
        loss: Any,
        candidates: list[examples.Split],
    ) -> list[examples.Example]:
        if parts.is_module(loss):  # of torchmetrics, which has a value only for the whole set
            loss = None
        before: list[Objects] = []

        def loss_alone(number: int) -> float:
            if not before:  # a step may add to metrics and lists
                before.append(memory.objects_of(self._weights, {}, {"trainer": self._trainer}, rewinds=True))
            return float(_loss_in(self._step(examples.part_of(batch, number, number + 1, size), index)[1]))

        labels = batch.get("labels") if isinstance(batch, Mapping) else None
        counts = examples.token_counts(labels, size)
        split = splitter.split(size, None if loss is None else float(loss), candidates, loss_alone, counts)
        for objects in before:
            objects.rewind()
        return split
