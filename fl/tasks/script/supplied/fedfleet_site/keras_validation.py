"""Evaluates a Keras model for each example.

Shape letters: B examples of a chunk, which has as many batches as a bound on its values allows; T the tokens of an
example, or 1.
"""

from __future__ import annotations

import itertools
import math
from typing import Any, Iterator, Mapping

import numpy as np

from . import api, examples

_MAX_VALUES = 1 << 22
_OF_TARGETS = ("mean_squared_error", "mean_absolute_error", "huber", "log_cosh")


class Validation:
    """The evaluation of one model. Unless it has sequences, its first batch shows how the loss can be split."""

    def __init__(self, keras: Any, model: Any, batch_size: int) -> None:
        self._keras = keras
        self._model = model
        self._batch_size = batch_size
        self._chunk_size = batch_size
        # With several steps in an execution, JAX takes a single batch for a list of them.
        self._takes_batches = getattr(model, "steps_per_execution", 1) in (1, None)

    def run(self, data: Any, max_batches: int | None) -> Mapping[str, Any]:
        """Return what ``evaluate`` would."""
        splitter = examples.Splitter()
        found: list[examples.Example] = []
        is_proven = False
        self._chunk_size = self._batch_size
        for chunk in self._chunks(data, max_batches):
            size = examples.size_of(chunk) or 0
            outputs, candidates = self._candidates(*chunk, size=size)
            if is_proven and candidates:
                loss = float(np.sum(candidates[0].above_B) / np.sum(candidates[0].below_B))
            else:
                loss = self._loss(chunk)
                # A mask may appear only in a later batch of sequences.
                is_proven = bool(candidates) and outputs.ndim <= 2 and candidates[0].gives(loss)

            def loss_alone(index: int, chunk: Any = chunk, size: int = size) -> float:
                return self._loss(_part(chunk, index, index + 1, size))

            found += splitter.split(size, loss, candidates, loss_alone, self._token_counts(*chunk[:2], size))
            if is_proven and isinstance(data, (tuple, list)):
                values = np.size(outputs) + math.prod(getattr(chunk[0], "shape", ()))
                self._chunk_size = max(self._batch_size, _MAX_VALUES * size // max(1, values))
        metrics = self._metrics(data, max_batches)
        self._model.reset_metrics()
        return examples.result_of(found, metrics)

    def _chunks(self, data: Any, max_batches: int | None) -> Iterator[tuple[Any, Any, Any]]:
        unpack = self._keras.utils.unpack_x_y_sample_weight
        if isinstance(data, (tuple, list)):
            size = examples.size_of(data) or 0
            end = min(size, max_batches * self._batch_size) if max_batches else size
            start = 0
            while start < end:
                stop = min(end, start + self._chunk_size)
                yield _as_arrays(_part(unpack(tuple(data)), start, stop, size))
                start = stop
            return
        is_indexed = api.is_keras(data) and hasattr(data, "__getitem__") and not hasattr(data, "__iter__")
        batches = map(data.__getitem__, range(len(data))) if is_indexed else data
        for batch in itertools.islice(batches, max_batches):
            yield unpack(tuple(batch) if isinstance(batch, list) else batch)

    def _loss(self, chunk: tuple[Any, Any, Any]) -> float:
        if not self._takes_batches:
            x, y, sample_weight = chunk
            options = {"batch_size": examples.size_of(chunk), "verbose": 0, "return_dict": True}
            return float(self._model.evaluate(x, y, sample_weight=sample_weight, **options)["loss"])
        self._model.reset_metrics()
        return float(self._model.test_on_batch(*chunk, return_dict=True)["loss"])

    def _metrics(self, data: Any, max_batches: int | None) -> Mapping[str, Any]:
        if len(self._model.metrics) <= 1:
            return {}
        options = {"steps": max_batches, "verbose": 0, "return_dict": True}
        if not isinstance(data, (tuple, list)):
            return dict(self._model.evaluate(data, **options))
        x, y, sample_weight = self._keras.utils.unpack_x_y_sample_weight(tuple(data))
        return dict(self._model.evaluate(x, y, sample_weight=sample_weight, batch_size=self._batch_size, **options))

    def _candidates(self, x: Any, y: Any, sample_weight: Any, *, size: int) -> tuple[Any, list[examples.Split]]:
        """Return the outputs of a model with one loss, and the split that this loss gives for them."""
        if not hasattr(y, "shape") or isinstance(self._model.loss, (type(None), dict, list, tuple)):
            return None, []
        if self._takes_batches and self._chunk_size == self._batch_size:
            outputs = self._model.predict_on_batch(x)
        else:
            outputs = self._model.predict(x, batch_size=self._batch_size, verbose=0)
        if not hasattr(outputs, "shape"):
            return None, []
        loss = self._keras.losses.get(self._model.loss)
        labels = examples.as_array(y)
        found = _outputs(loss, outputs, labels, size)
        try:
            losses_BT = self._losses(loss, labels, outputs, sample_weight, size)
        except Exception:  # the script's own loss may need what only Keras's step gives it
            return outputs, [examples.Split.unknown(size, found)]
        return outputs, [examples.Split(losses_BT.sum(1), np.full(size, losses_BT.shape[1]), found)]

    def _losses(self, loss: Any, labels: Any, outputs: Any, sample_weight: Any, size: int) -> Any:
        if labels.ndim == outputs.ndim - 1 and outputs.shape[-1] == 1:
            labels = labels[..., None]
        as_tensor = (getattr(self._keras, "ops", None) and self._keras.ops.convert_to_tensor) or np.asarray
        call = loss.call if isinstance(loss, self._keras.losses.Loss) else loss
        losses = examples.as_array(call(as_tensor(labels.astype(outputs.dtype)), as_tensor(outputs)))
        losses_BT = losses.astype(np.float64).reshape(size, -1)
        if sample_weight is not None:
            losses_BT = losses_BT * examples.as_array(sample_weight).reshape(size, -1)
        regularisers = [
            (it.regularizer, it) for it in self._model.trainable_weights if getattr(it, "regularizer", None)
        ]
        return losses_BT + sum(float(examples.as_array(penalty(it))) for penalty, it in regularisers)

    def _token_counts(self, x: Any, y: Any, size: int) -> list[Any]:
        """Return the counts of a loss that ignores a class, and of one that an embedding's zeros mask."""
        ignored = getattr(self._model.loss, "_fn_kwargs", {}).get("ignore_class")
        masked = examples.token_counts(x, size, 0)[1:]
        return masked if ignored is None else [*examples.token_counts(y, size, ignored)[1:], *masked]


def _as_arrays(data: Any) -> Any:
    """Convert data frames and sparse matrices, which the methods for single batches do not accept."""
    if isinstance(data, dict):
        return {name: _as_arrays(part) for name, part in data.items()}
    if isinstance(data, (list, tuple)):
        return type(data)(map(_as_arrays, data))
    if hasattr(data, "tocsr"):
        return data.toarray()
    return data.to_numpy() if hasattr(data, "iloc") else data


def _part(chunk: tuple[Any, Any, Any], start: int, stop: int, size: int) -> tuple[Any, Any, Any]:
    x, y, sample_weight = (examples.part_of(part, start, stop, size) for part in chunk)
    return x, y, sample_weight


def _outputs(loss: Any, outputs: Any, labels: Any, size: int) -> dict[str, Any]:
    name = getattr(getattr(loss, "fn", loss), "__name__", "")
    if name in _OF_TARGETS:
        return examples.outputs_of("predictions", outputs, labels, size)
    is_binary = name.startswith("binary_")
    if not name.endswith("crossentropy") or outputs.ndim > 2 or (is_binary and outputs.size != size):
        return {}
    if name.startswith("categorical_"):
        if not np.isin(labels, (0, 1)).all():
            return {}
        labels = labels.argmax(-1)
    from_logits = getattr(loss, "_fn_kwargs", {}).get("from_logits", False)
    return examples.outputs_of("logits", outputs if from_logits else examples.logits_of(outputs), labels, size)
