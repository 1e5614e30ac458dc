"""``SiteState``: named arrays that a site keeps between the rounds of one run, and that never leave the site.

A task reaches it through ``fl.tasks.current_site().state``. ``fl.worker.state_versions`` loads and stores it.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import numpy as np
import numpy.typing as npt

from fl.errors import TaskError
from fl.tasks.interface import nested

StateArrays = Mapping[str, npt.NDArray[Any]]

MAX_NAMES = 256
"""Maximum number of names in a site's state, and of results that one request saves."""

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")

DTYPES = {
    "BOOL": "|b1",
    "U8": "|u1",
    "I8": "|i1",
    "U16": "<u2",
    "I16": "<i2",
    "U32": "<u4",
    "I32": "<i4",
    "U64": "<u8",
    "I64": "<i8",
    "F16": "<f2",
    "F32": "<f4",
    "F64": "<f8",
}
"""The supported dtypes, by their name in safetensors."""


class SiteState:
    """A site's state during one request.

    ``get`` returns the value as of the site's last aggregated round. ``put`` stages a value, which later rounds see
    only if the server aggregates this round's update. A request that produces no update, such as an evaluation,
    discards what it stages.

    Example:
        >>> state = SiteState({"counter": {"rounds": np.array(3)}})
        >>> state.put("counter", {"rounds": state.get("counter")["rounds"] + 1})
        >>> int(state.get("counter")["rounds"]), int(state.staged.get("counter")["rounds"])
        (3, 4)

    Args:
        values: The values of the last aggregated round, by name.
        round: The round that ``values`` are from; 0 if there is none.
        read_result: Returns a result that an earlier request saved.

    Attributes:
        staged: The values that ``put`` has staged.
        results: The values that ``save_result`` has staged.
    """

    def __init__(
        self,
        values: Mapping[str, StateArrays] | None = None,
        round: int = 0,
        read_result: Callable[[str], StateArrays | None] | None = None,
    ) -> None:
        self._values, self.round, self._read_result = values or {}, round, read_result
        self.staged: dict[str, StateArrays] = {}
        self.results: dict[str, StateArrays] = {}

    def get(self, name: str) -> dict[str, Any] | None:
        """Return a copy of a value as of the site's last aggregated round; ``None`` if it has none."""
        return _copy(self._values.get(name))

    def put(self, name: str, arrays: Mapping[str, Any], *, keep_types: bool = False) -> None:
        """Stage a copy of a value. Names that a round does not put keep their value.

        Args:
            name: Up to 64 letters, digits, dots, hyphens and underscores.
            arrays: NumPy arrays, torch tensors or numbers, by name, which ``get`` returns as NumPy arrays. Or a nested
                state dictionary, such as an optimiser's, which it returns with its types, and its tensors on the CPU.
            keep_types: Keep the types of a flat dictionary too, as a module's or a scheduler's state needs.

        Raises:
            TaskError: If the name or a value is invalid, or the state would have too many names.
        """
        self.adopt(name, _convert(name, arrays, keep_types=keep_types))

    def save_result(self, name: str, arrays: Mapping[str, Any]) -> None:
        """Save a result for the site's owner, such as a personalised model.

        Unlike ``put``, it is stored whenever the request succeeds, and replaces the earlier result at once. Training
        must therefore not depend on it.

        Raises:
            TaskError: As ``put`` does.
        """
        self.adopt_result(name, _convert(name, arrays))

    def result(self, name: str) -> dict[str, npt.NDArray[Any]] | None:
        """Return a copy of the result that an earlier request saved; ``None`` if there is none."""
        return _copy(self.view_result(name))

    # From here to ``branch``, the methods serve fedfleet's own trainers, and mkdocs.yml hides them.
    # ``fl.worker.state_versions.StoredState`` implements those that need a disk.

    def view(self, name: str) -> StateArrays | None:
        """Return a value's stored flat arrays, read-only and without a copy; ``None`` if it has none."""
        arrays = self._values.get(name)
        if arrays is None:
            return None
        return {key: _read_only(array) for key, array in arrays.items()}

    def reserve(self, size_bytes: int) -> None:
        """Check, before the first training step, that the site has room for versions of this size.

        Raises:
            StorageError: With the values to raise. The centre may read it.
        """

    def allocate(self, size_bytes: int) -> npt.NDArray[np.uint8]:
        """Return a writable array to receive a state into, for ``adopt``. A large one is backed by disk.

        Raises:
            StorageError: If the disk is full.
        """
        return np.empty(size_bytes, np.uint8)

    def adopt(self, name: str, arrays: StateArrays) -> None:
        """Stage flat arrays like ``put``, but without a copy. The caller must not change them afterwards.

        Raises:
            TaskError: As ``put`` does.
        """
        value = _checked(name, arrays)
        _check_limits({**self.next_values(), name: value})
        self.staged[name] = value

    def view_result(self, name: str) -> StateArrays | None:
        """Return a result's stored flat arrays like ``view``."""
        return self._read_result(name) if self._read_result and NAME.fullmatch(name) else None

    def adopt_result(self, name: str, arrays: StateArrays) -> None:
        """Save a result like ``save_result``, but without a copy, as ``adopt`` does."""
        value = _checked(name, arrays)
        _check_limits({**self.results, name: value})
        self.results[name] = value

    def branch(self, values: Mapping[str, StateArrays], round: int) -> SiteState:
        """Return an independent state that uses the same disk, for a training beside the run's own."""
        return SiteState(values, round)

    def next_values(self) -> dict[str, StateArrays]:
        """Return the state that the site has if this round's update is aggregated."""
        return {**self._values, **self.staged}


class UnavailableState(SiteState):
    """The state of a request that may not use any: each method raises ``TaskError`` with the reason."""

    def __init__(self, reason: str, hint: str) -> None:
        super().__init__()
        self._reason, self._hint = reason, hint

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TaskError(self._reason, hint=self._hint, public=True)

    get = put = save_result = result = view = reserve = allocate = adopt = view_result = adopt_result = _refuse


def _copy(arrays: StateArrays | None) -> dict[str, Any] | None:
    if arrays is None:
        return None
    if nested.STRUCTURE in arrays:
        restored: dict[str, Any] = nested.restore(arrays)
        return restored
    return {key: array.copy() for key, array in arrays.items()}


def _read_only(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    view = array.view()
    view.flags.writeable = False
    return view


def _check_name(name: str) -> None:
    if not isinstance(name, str) or not NAME.fullmatch(name):
        rule = "use up to 64 letters, digits, dots, hyphens and underscores"
        raise TaskError(f"invalid site state name {name!r:.80}", hint=rule, public="invalid site state name")


def _checked(name: str, arrays: StateArrays) -> StateArrays:
    _check_name(name)
    for key, array in arrays.items():
        if array.dtype.str not in DTYPES.values():
            raise _unsupported(f"{name}[{key!r:.80}]")
    return {key: np.asarray(array, order="C") for key, array in arrays.items()}


def _convert(name: str, arrays: object, *, keep_types: bool = False) -> StateArrays:
    """Validate and copy a value. The names could be derived from records, so the public messages omit them."""
    _check_name(name)
    if not isinstance(arrays, Mapping):
        problem = "a site state value must be a mapping from strings to arrays, or a state dictionary"
        raise TaskError(f"{name}: {problem}", hint='for one array, pass {"value": array}', public=problem)
    to_array = functools.partial(_to_array, name)
    if not keep_types and all(isinstance(key, str) and key != nested.STRUCTURE for key in arrays):
        with contextlib.suppress(TaskError):  # then it is not flat
            return {key: to_array(value, "") for key, value in arrays.items()}
    try:
        return nested.flatten(arrays, to_array)
    except RecursionError:
        problem = "a site state value contains itself, or is nested too deeply"
        raise TaskError(f"{name}: {problem}", hint="store a flatter copy", public=problem) from None


def _to_array(name: str, value: Any, path: str) -> npt.NDArray[Any]:
    with contextlib.suppress(TypeError, ValueError, RuntimeError):  # a ragged list, or a sparse tensor
        array = np.array(value.detach().cpu().numpy() if hasattr(value, "detach") else value, order="C")
        if array.dtype.str in DTYPES.values():
            return array
    raise _unsupported(f"{name}{path}")


def _unsupported(location: str) -> TaskError:
    problem = "site state holds only booleans, integers, floats, arrays of them, strings and None"
    hint = "convert the value first, or store its state_dict()"
    return TaskError(f"{location}: {problem}", hint=hint, public=problem)


def _check_limits(values: Mapping[str, StateArrays]) -> None:
    if len(values) > MAX_NAMES:
        hint = "put related arrays under one name"
        raise TaskError(f"site state has more than {MAX_NAMES} names", hint=hint, public=True)
