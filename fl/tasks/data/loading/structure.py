"""Divides a batch of any structure into inputs and targets, and calls a model with the inputs."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from fl.errors import TaskError

TARGET_KEYS = ("labels", "label", "targets", "target", "y")
"""The first of these keys that a dictionary batch has holds its targets."""


class DictBatch(dict[str, Any]):
    """Inputs that are a whole dictionary batch. Its keys are also attributes, as those of a ``BatchEncoding`` are."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(name)
        return self[name]


class Leading(tuple[Any, ...]):
    """Inputs that are all but the last element of a batch."""

    __slots__ = ()


def _is_sequence(value: Any) -> bool:
    return isinstance(value, (tuple, list)) and not hasattr(value, "batch_sizes")  # a PackedSequence is one value


def target_key(batch: Mapping[str, Any]) -> str | None:
    """Return the key of a dictionary batch's targets."""
    return next((key for key in TARGET_KEYS if key in batch), None)


def split(batch: Any) -> tuple[Any, Any]:
    """Return the inputs and targets of a batch, or of one example."""
    if isinstance(batch, Mapping):
        return DictBatch(batch), batch[key] if (key := target_key(batch)) else None
    if not _is_sequence(batch):
        return batch, None
    if len(batch) == 1:
        return batch[0], ()
    return batch[0] if len(batch) == 2 else Leading(batch[:-1]), batch[-1]


def stack(examples: list[Any]) -> Any:
    """Collate examples as torch does, or raise a ``TaskError`` if their shapes differ."""
    from torch.utils.data import default_collate

    try:
        return default_collate(examples)
    except RuntimeError as err:
        if "equal size" not in str(err):
            raise
        raise TaskError(
            "the examples have different shapes, so they cannot be stacked into a batch",
            hint="pad them in the dataset, in the task's collate function, or in a DataLoader's collate_fn",
            public=True,
        ) from err


def listed_keys(batch: Mapping[str, Any]) -> str:
    """Return the first keys of a batch. They may come from the data, so they do not belong in a public message."""
    return ", ".join(map(repr, list(batch)[:20]))


def explain_dictionary(err: Exception, inputs: Any) -> None:
    """Raise a ``TaskError`` if an exception shows that a whole dictionary batch was used as a tensor."""
    from torch import Tensor

    if isinstance(err, AttributeError):
        is_misused = isinstance(err.obj, DictBatch) and hasattr(Tensor, err.name or "")
    else:
        is_misused = DictBatch.__name__ in str(err)
    if is_misused and isinstance(inputs, DictBatch):
        problem = "the model or the loss needs a tensor, but the batch is a dictionary"
        raise TaskError(
            f"{problem} with the keys {listed_keys(inputs)}",
            hint='name the input and the target, such as batch_keys=("img", "seg"), '
            "in from_datasets or as a keyword of the task's class",
            public=problem,
        ) from err


def has_targets(targets: Any) -> bool:
    """Whether ``split`` found targets."""
    return targets is not None and not (isinstance(targets, tuple) and not targets)


def original(inputs: Any, targets: Any) -> Any:
    """Undo ``split``."""
    if isinstance(inputs, DictBatch) or targets is None:
        return inputs
    if isinstance(inputs, Leading):
        return [*inputs, targets]
    return [inputs, targets] if has_targets(targets) else [inputs]


def uncompiled(model: Any) -> Any:
    """Return the module that ``torch.compile`` has wrapped, and anything else unchanged."""
    return model._orig_mod if type(model).__name__ == "OptimizedModule" else model


def call_model(model: Any, inputs: Any) -> Any:
    """Call a model with a tensor, tuple or dictionary, which is unpacked if ``forward`` takes its parts."""
    if not (isinstance(inputs, Mapping) or _is_sequence(inputs)):
        return model(inputs)
    try:
        declared = inspect.signature(getattr(uncompiled(model), "forward", model)).parameters.values()
    except ValueError:  # TorchScript
        return model(inputs)
    named = [it for it in declared if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)]
    names, required = [it.name for it in named], {it.name for it in named if it.default is it.empty}
    if not isinstance(inputs, Mapping):
        is_unpacked = len(required) > 1 or (isinstance(inputs, Leading) and len(names) != 1)
        return model(*inputs) if is_unpacked else model(inputs)
    is_whole = isinstance(inputs, DictBatch)
    hidden = {target_key(inputs)} - required if is_whole else set()
    features = {key: value for key, value in inputs.items() if key not in hidden}
    accepted = {key: value for key, value in features.items() if key in names}
    if accepted and required <= accepted.keys() and (is_whole or len(accepted) > 1 or not required):
        return model(**accepted)
    tensors = {key: value for key, value in features.items() if hasattr(value, "shape")}
    if is_whole and not names:
        return model(**tensors)
    if is_whole and len(tensors) == 1 and names[0] in ("input", "x"):  # such as nn.Sequential
        return model(*tensors.values())
    try:
        return model(inputs)
    except (TypeError, AttributeError) as err:
        explain_dictionary(err, inputs)
        raise
