"""Reads the state that a script stored up to 0.5.0: a list of the first epoch, the counters, and the objects in keep.

``fit`` then passed its optimiser in keep, and called its library again for each epoch. The next round stores the
present format.
"""

from __future__ import annotations

import collections
import json
from typing import Any, Callable, Mapping

from . import api, models, parts, resources

_STRUCTURE = "structure"


def is_needed(state: Mapping[str, api.Block]) -> bool:
    """Whether a state has that format."""
    return _STRUCTURE in state


def restore_loop(state: Mapping[str, api.Block], weights: api.Weights, keep_entries: list[Any]) -> int:
    """Restore the objects of a plain loop, and return its first epoch."""
    first_epoch, counters, stored_states = _decode(state, resources.torch_device(weights))
    for value, stored_state in zip(keep_entries, stored_states):
        _Originals(value).restore(stored_state)
    for name, counter in models.counters(weights).items():
        counter.copy_(counters.get(name, counter))
    return int(first_epoch)


def progress_of_fit(order: Any, adapter: Any) -> dict[str, int]:
    """Return where ``fit`` continues."""
    done = order.header["earlier_epochs"]
    if not (adapter.max_steps and hasattr(adapter, "steps_per_epoch")):
        return {"done": done, "epoch": done, "used": 0}
    epoch, steps = divmod(_transformers_steps(adapter, done), adapter.steps_per_epoch())
    return {"done": done, "epoch": epoch, "used": steps * adapter.trainer.args.gradient_accumulation_steps}


def _transformers_steps(adapter: Any, done: int) -> int:
    total = adapter.total_epochs
    if not adapter.max_steps:
        return int(done * adapter.steps_per_epoch())
    return int(min(done * -(-adapter.max_steps // total), adapter.max_steps - (total - done)))


def restore_fit(order: Any, adapter: Any) -> None:
    """Restore a library's optimiser, its schedule and its counters."""
    if not hasattr(adapter, "counters"):
        restore_loop(order.state, adapter.weights, adapter.steppers())
    if hasattr(adapter, "steps_per_epoch"):
        steps = _transformers_steps(adapter, order.header["earlier_epochs"])
        adapter.trainer.state.global_step = adapter.trainer._globalstep_last_logged = steps
        used = progress_of_fit(order, adapter)["used"]
        adapter.position.load_state_dict({"used": used, "lengths": [0], "key": b"", "inner": {}, "present": {}})
    elif hasattr(adapter, "counters"):
        _restore_lightning(order, adapter)


def _restore_lightning(order: Any, adapter: Any) -> None:
    restore_loop(order.state, adapter.weights, [])
    (stored,) = _decode(order.state, resources.torch_device(adapter.weights))[2]
    saved = {name: _without_indices(value) for name, value in stored[1].items()}
    for part, state in zip([*adapter.steppers(), adapter.trainer.precision_plugin], saved["parts"]):
        part.load_state_dict(state)
    for name, counter in adapter.counters():
        counter.load_state_dict(saved["loop"][name])
    adapter.trainer.fit_loop.epoch_loop.on_load_checkpoint(saved["loop"]["epoch_loop.state_dict"])


def _without_indices(state: tuple[int | None, Any]) -> Any:
    index, content = state
    if index is not None and isinstance(content, dict):
        return {key: _without_indices(item) for key, item in content.items()}
    return content


def _decode(blocks: Mapping[str, api.Block], device: Any) -> Any:
    def decode(node: Any) -> Any:
        if not isinstance(node, list):
            return node
        kind, content = node
        if kind in ("dict", "Counter"):
            items = {decode(key): decode(item) for key, item in content}
            return collections.Counter(items) if kind == "Counter" else items
        if kind in ("list", "tuple", "set"):
            return {"list": list, "tuple": tuple, "set": set}[kind](map(decode, content))
        name, dtype, shape, place = content
        block = api.Block(dtype, shape, blocks[name].data)
        if kind == "tensor":
            return api.tensor_of(block).to("cpu" if place == "cpu" else device)
        return api.array_of(block)[()] if kind == "scalar" else api.array_of(block)

    return decode(json.loads(blocks[_STRUCTURE].data))


def _setter(value: Any) -> Callable[[Any], Any] | None:
    if isinstance(value, (type, dict)):
        return None
    if api.is_keras(value) and hasattr(value, "variables"):
        return lambda arrays: [variable.assign(array) for variable, array in zip(value.variables, arrays)]
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return value.load_state_dict  # type: ignore[no-any-return]
    accessors = None if hasattr(value, "assign") else parts.accessors_of(value)
    return accessors.set if accessors else None


class _Originals:
    """The objects that an entry of keep contains when the loop starts. A state refers to them by their index."""

    def __init__(self, entry: Any) -> None:
        self._objects: dict[int, Any] = {}
        self._add(entry)
        self._listed = list(self._objects.values())

    def _add(self, value: Any) -> None:
        is_container = isinstance(value, (dict, list, tuple))
        is_mutable = is_container or isinstance(value, set) or parts.is_array(value) or _setter(value)
        if id(value) in self._objects or not (is_mutable or callable(value)):
            return
        self._objects[id(value)] = value
        if is_container:
            for item in value.values() if isinstance(value, dict) else value:
                self._add(item)

    def restore(self, state: tuple[int | None, Any]) -> Any:
        index, content = state
        if index is None:
            return content
        if index >= len(self._listed):
            raise api.UsageError("changed")
        value = self._listed[index]
        setter = _setter(value)
        if isinstance(value, dict):
            value.clear()
            for key, item in content.items():
                value[key] = self.restore(item)
        elif isinstance(value, (list, tuple)):
            items = [self.restore(item) for item in content]
            if isinstance(value, list):
                value[:] = items
        elif isinstance(value, set):
            value.clear()
            value.update(content)
        elif setter:
            setter(content)
        elif parts.is_array(value):
            return api.overwritten(value, api.block_of(content))
        return value
