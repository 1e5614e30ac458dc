"""Moves a plain loop's own copies of the weights with the global model.

A script that keeps master weights writes them into its model after each step, and would ignore the other sites. So an
array that equals a trained tensor at the end of a round takes that tensor's next values too.

Equality can mislead: a teacher equals the model before any training, and a momentum does after one step from zero. Such
a *doubtful* array is left alone. If the next round ends with the two equal again, it is a copy, and that round is
trained once more.
"""

from __future__ import annotations

import collections
import math
import sys
from typing import Any, Container, Iterator, Mapping, NamedTuple

from . import api, parts
from .nodes import Array, Slots
from .objects import Objects

_FLOAT32_ERROR = 2e-7
_GLANCES = (16, None)
"""How many entries are compared: first a few, because most arrays differ there."""


class Follower(NamedTuple):
    """An array that copies the tensor ``name``. For a number, ``array`` is its name among the slots at ``path``."""

    array: Any
    path: str
    name: str
    is_doubtful: bool
    offset: int | None = None
    """Where the tensor starts, if the array joins all tensors."""
    is_transposed: bool = False

    @property
    def key(self) -> str:
        """Identifies it in any process."""
        return f"{self.path}.{self.array if isinstance(self.array, str) else self.is_transposed} = {self.name}"


def among(objects: Objects, weights: api.Weights, doubtful: Container[str]) -> list[Follower]:
    """Return the copies among some objects; those of the tensors named in ``doubtful`` are doubtful."""
    trained = _trained(weights)
    shared = {id(array) for array in weights.arrays().values()}
    by_size = collections.defaultdict(list)
    for name, tensor in trained.items():
        by_size[parts.size_of(tensor)].append((name, _first(tensor)))
    total = sum(map(parts.size_of, trained.values()))
    found = []
    for path, array in ((path, node.array) for path, node in objects.nodes.items() if isinstance(node, Array)):
        if id(array) in shared or not (api.is_floating(array) and _is_dense(array)):
            continue
        size = parts.size_of(array)
        first = _first(array) if size in by_size else 0
        names = [name for name, value in by_size.get(size, ()) if math.isclose(value, first, rel_tol=0.1, abs_tol=1e-4)]
        candidates = [Follower(array, path, name, name in doubtful) for name in names]
        for follower in candidates:
            forms = [follower, follower._replace(is_transposed=True)] if array.ndim == 2 else [follower]
            found += [form for form in forms if _equals(form, trained, objects)]
        if array.ndim == 1 and size == total and len(trained) > 1:
            joined = [Follower(array, path, name, name in doubtful, offset) for name, offset in _offsets(trained)]
            if all(_equals(follower, trained, objects) for follower in joined):
                found += joined
    for name, _ in by_size.get(1, ()):
        for path, node in ((path, node) for path, node in objects.nodes.items() if isinstance(node, Slots)):
            numbers = [slot for slot, value in node.found.items() if parts.is_count(value)]
            candidates = [Follower(slot, path, name, name in doubtful) for slot in numbers]
            found += [follower for follower in candidates if _equals(follower, trained, objects)]
    return found


def blank_names(weights: api.Weights) -> set[str]:
    """Return the tensors that have only zeros and ones, as much else has at first."""
    flat = {name: tensor.reshape(-1) for name, tensor in _trained(weights).items()}
    return {name for name, it in flat.items() if all(((it[:end] == 0) | (it[:end] == 1)).all() for end in _GLANCES)}


def follow(followers: list[Follower], objects: Objects, weights: api.Weights, confirmed: Container[str]) -> set[str]:
    """Give the copies the model's values, and return the keys of the doubtful ones that now differ from it.

    A more precise copy keeps what its tensor could not represent.
    """
    tensors = weights.arrays() if followers else {}
    followers = [it for it in followers if not isinstance(it.array, str) or it.path in objects.nodes]
    for follower in followers:
        if follower.is_doubtful and follower.key not in confirmed:
            continue
        if isinstance(follower.array, str):
            objects.nodes[follower.path].apply(
                {"values": {follower.array: _first(tensors[follower.name])}, "deleted": ()}
            )
        else:
            own, tensor = _views(follower, tensors)
            own[...] = _cast(tensor, own) + (own - _cast(_cast(own, tensor), own))
    doubtful = (follower for follower in followers if follower.is_doubtful and follower.key not in confirmed)
    return {follower.key for follower in doubtful if not _equals(follower, tensors, objects)}


def _trained(weights: api.Weights) -> dict[str, Any]:
    arrays = {name: array for name, array in weights.arrays().items() if _is_dense(array) and parts.size_of(array)}
    if weights.module is None:
        return arrays
    return {name: array for name, array in arrays.items() if array.requires_grad}


def _is_dense(array: Any) -> bool:
    if not api.is_tensor(array):
        return parts.is_array(array) and array.flags.writeable
    is_plain = type(array).__name__ in ("Tensor", "Parameter") and str(array.layout) == "torch.strided"
    return is_plain and not (array.is_meta or array.is_inference())


def _first(array: Any) -> float:
    return float(array[(0,) * array.ndim].item())


def _offsets(tensors: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    offset = 0
    for name, tensor in tensors.items():
        yield name, offset
        offset += parts.size_of(tensor)


def _views(follower: Follower, tensors: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return a copy and its tensor, with the same library, device and shape. The first is a view."""
    own = follower.array
    tensor = tensors[follower.name]
    if follower.offset is not None:
        own = own[follower.offset : follower.offset + parts.size_of(tensor)]
    if api.is_tensor(own) or api.is_tensor(tensor):
        own, tensor = (sys.modules["torch"].as_tensor(it).detach() for it in (own, tensor))
        tensor = tensor.to(own.device)
    own = own.T if follower.is_transposed else own
    return own, tensor.reshape(own.shape)


def _cast(array: Any, like: Any) -> Any:
    return array.to(like.dtype) if api.is_tensor(array) else array.astype(like.dtype, copy=False)


def _equals(follower: Follower, tensors: Mapping[str, Any], objects: Objects) -> bool:
    if isinstance(follower.array, str):
        node = objects.nodes[follower.path]
        value = node.read().get(follower.array) if isinstance(node, Slots) else None
        return parts.is_count(value) and math.isclose(value, _first(tensors[follower.name]), rel_tol=_FLOAT32_ERROR)  # type: ignore[arg-type]
    own, tensor = (it.reshape(-1) for it in _views(follower, tensors))
    return all((_cast(own[:end], tensor) == tensor[:end]).all() for end in _GLANCES)
