"""The adapter for Keras's ``Model.fit``, on any backend.

A round is always whole epochs. With ``steps_per_epoch``, the data continues from one epoch into the next, so a new
process lets Keras's own iterator pass through the earlier epochs without training.
"""

from __future__ import annotations

import collections.abc
import functools
import math
import sys
from typing import Any, Callable, Mapping

from . import api, examples, keras_validation, parts, seeds
from .fitting import Fit, length_of

_OUTPUT_CALLBACKS = ("ProgbarLogger", "TensorBoard", "CSVLogger", "ModelCheckpoint", "RemoteMonitor")


class Adapter(Fit):
    """Runs ``Model.fit``."""

    def __init__(self, model: Any, options: dict[str, Any]) -> None:
        super().__init__()
        self.model = model
        self._options = options
        self._library = sys.modules["keras" if "keras" in api.packages_of(model) else "tf_keras"]
        self.weights = api.Weights(model)
        if not getattr(model.optimizer, "built", False):
            model.optimizer.build(model.trainable_variables)
        if options.get("steps_per_epoch") and not hasattr(self._library, "ops"):
            raise api.UsageError("version")
        callbacks = list(options.get("callbacks") or ())
        stopping = self._library.callbacks.EarlyStopping
        if any(isinstance(callback, stopping) for callback in callbacks):
            self.problem = "stopping"
        unused = (stopping, self._library.callbacks.BackupAndRestore)
        self._callbacks = [callback for callback in callbacks if not isinstance(callback, unused)]
        self.examples = length_of(options.get("x"))
        self._validation = options.get("validation_data")
        if self._validation is None and options.get("validation_split") and self.examples:
            size = self.examples
            self.examples = math.floor(size * (1 - options["validation_split"]))
            arrays = tuple(options.get(name) for name in ("x", "y", "sample_weight"))
            self._validation = tuple(examples.part_of(part, self.examples, size, size) for part in arrays)
        self._data = {"key": b""}
        self._logs: Mapping[str, Any] = {}

    def call(self, used_batches: int) -> None:
        self.position.watch(self.loader())  # before Keras calls its on_epoch_end for the first time
        hook = self._library.callbacks.LambdaCallback
        before = hook(on_epoch_begin=self._on_epoch_begin)
        after = hook(on_epoch_end=self._on_epoch_end, on_train_end=lambda logs=None: self.at_end())
        first = (self._options.get("initial_epoch") or 0) + self.unstored_epochs()
        epochs = {"initial_epoch": first + self.epoch, "epochs": first + self.total_epochs}
        self.model.fit(**{**self._options, **epochs, "callbacks": [before, *self._callbacks, after]})

    def _on_epoch_begin(self, *_: object, **__: object) -> None:
        is_first = not self.has_started
        self.at_epoch()
        if is_first and (self._options.get("steps_per_epoch") or self._is_pipeline()):
            self._skip_epochs(_local_of_caller("epoch_iterator"))
        elif is_first and hasattr(self._library, "ops"):
            adapter = _local_of_caller("epoch_iterator").data_adapter
            if hasattr(adapter, "_epoch"):  # which seeds its shuffle, and ignores initial_epoch
                adapter._epoch += self.epoch + self.unstored_epochs()

    def _on_epoch_end(self, _: int, logs: Mapping[str, Any]) -> None:
        self._logs = logs

    def _is_pipeline(self) -> bool:
        """Whether the data is a ``tf.data.Dataset``, whose order follows from the number of its earlier iterators."""
        return hasattr(self._library, "ops") and hasattr(self._options.get("x"), "as_numpy_iterator")

    def _skip_epochs(self, iterator: Any) -> None:
        backend = self._library.backend.backend()
        if backend != "tensorflow":  # whose iterators run inside its graph, and have seeds of their own
            self._data["key"] = self._data["key"] or seeds.new_key("training data")
            generators = seeds.OwnGenerators(self._data["key"])
            data = iterator._get_iterator
            iterator._get_iterator = functools.partial(generators.reading, lambda: iter(data()))
        fetches = {"tensorflow": iterator.steps_per_execution, "jax": 1}.get(backend, 0)  # the others have fetched
        for _ in range(self.epoch):
            with iterator.catch_stop_iteration():
                reads_all = iterator.steps_per_epoch or not iterator.num_batches
                for step, *_, batches in iterator:
                    for _ in range(fetches if reads_all or not step else 0):
                        next(batches)

    def loader(self) -> Any:
        return None if self._options.get("steps_per_epoch") or self._is_pipeline() else self._options.get("x")

    def steppers(self) -> list[Any]:
        return [self.model.optimizer]

    def roots(self) -> dict[str, Any]:
        callbacks = [callback for callback in self._callbacks if not parts.has_base(callback, _OUTPUT_CALLBACKS)]
        roots: dict[str, Any] = {f"callback {index}": parts.View(callback) for index, callback in enumerate(callbacks)}
        history = getattr(self.model, "history", None)
        if history is not None:
            roots["history"] = parts.View(history, ["history", "epoch"])
        return {**roots, "data": self._data, "loss": (self.model.loss,)}

    def opaque(self) -> dict[str, Any]:
        outputs = (it for it in self._callbacks if parts.has_base(it, _OUTPUT_CALLBACKS))
        return {f"output {index}": output for index, output in enumerate(outputs)}

    def training_metrics(self) -> dict[str, Any]:
        return {name: self._logs[name] for name in ("loss", "accuracy") if name in self._logs}

    def evaluation(self) -> Callable[[], Mapping[str, Any]] | None:
        if self._validation is None:
            return None
        if isinstance(self._validation, collections.abc.Iterator):  # each evaluation would get other examples
            raise api.UsageError("validation")
        batch_size = self._options.get("validation_batch_size") or self._options.get("batch_size") or 32
        validation = keras_validation.Validation(self._library, self.model, batch_size)
        return functools.partial(validation.run, self._validation, self._options.get("validation_steps"))


def _local_of_caller(name: str) -> Any:
    frame: Any = sys._getframe()
    while frame and name not in frame.f_locals:
        frame = frame.f_back
    if frame is None:
        raise api.UsageError("version")
    return frame.f_locals[name]
