"""The site's end of a connection to a script. Everything that arrives is untrusted.

A message is the length of a JSON header as 8 bytes, the header, and the bytes of the arrays that its ``arrays`` lists.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import socket
import struct
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.errors import TaskError
from fl.tasks.interface.state import DTYPES

Array = npt.NDArray[Any]
Allocate = Callable[[int], npt.NDArray[np.uint8]]
"""Returns room for so many bytes of a state."""

POLL_S = 0.1
MAX_HEADER_BYTES = 64 << 20
MAX_MESSAGE_BYTES = 64 << 30
"""Without the state, which only the site's disk bounds."""
MAX_DIMENSIONS = 32

_LENGTH = struct.Struct("<Q")
_DTYPES = {np.dtype(code).name: np.dtype(code) for code in DTYPES.values()}


class ClosedError(Exception):
    """The script has closed a connection."""


def malformed() -> TaskError:
    """Return the error for a message that the supplied module would not send."""
    hint = "use the module fedfleet_script unchanged"
    return TaskError("the script sent a message that is malformed", hint=hint, public=True)


@dataclasses.dataclass(frozen=True, slots=True)
class Message:
    """A header and its arrays."""

    header: Mapping[str, Any]
    arrays: dict[str, Array] = dataclasses.field(default_factory=dict)

    def field(self, name: str, kind: type) -> Any:
        """Return an entry of the header, or raise a ``TaskError`` if it has another type."""
        value = self.header.get(name)
        if type(value) is not kind:
            raise malformed()
        return value

    def below(self, prefix: str) -> dict[str, Array]:
        """Return the arrays whose names start with ``prefix/``, without that part."""
        start = f"{prefix}/"
        return {name.removeprefix(start): array for name, array in self.arrays.items() if name.startswith(start)}


class Connection:
    """One connection.

    Args:
        sock: The accepted socket.
        check: Called while the script is silent, and raises if it has ended. The socket alone cannot show that,
            because the script's forks hold it open.
    """

    def __init__(self, sock: socket.socket, check: Callable[[], None]) -> None:
        sock.settimeout(POLL_S)
        self._socket = sock
        self._check = check

    def fileno(self) -> int:
        """Return the descriptor, for ``select``."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the connection, also if a fork of this process holds it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def send(self, message: Message) -> None:
        """Send a message, or raise ``ClosedError``."""
        arrays = message.arrays
        listing = [[name, array.dtype.name, array.shape, array.nbytes] for name, array in arrays.items()]
        header = json.dumps({**message.header, "arrays": listing}).encode()
        self._transfer(self._socket.send, memoryview(_LENGTH.pack(len(header)) + header))
        for array in arrays.values():
            self._transfer(self._socket.send, _bytes_of(np.asarray(array, order="C")))

    def receive(self, allocate: Allocate | None = None) -> Message:
        """Return the next message. With ``allocate``, its arrays below ``state/`` go where that says.

        Raises:
            ClosedError: If there is none.
            TaskError: If it is malformed.
        """
        (header_bytes,) = _LENGTH.unpack(self._read(_LENGTH.size))
        if header_bytes > MAX_HEADER_BYTES:
            raise malformed()
        try:
            header = json.loads(self._read(header_bytes))
            arrays = _allocate(header["arrays"], allocate)
        except (ValueError, TypeError, LookupError, RecursionError) as err:
            raise malformed() from err
        for array in arrays.values():
            self._transfer(self._socket.recv_into, _bytes_of(array))
        return Message(header, arrays)

    def _read(self, size_bytes: int) -> bytearray:
        content = bytearray(size_bytes)
        self._transfer(self._socket.recv_into, memoryview(content))
        return content

    def _transfer(self, move: Callable[[memoryview], int], rest: memoryview) -> None:
        while rest:
            try:
                count = move(rest)
            except TimeoutError:
                self._check()
                continue
            except ConnectionError as err:
                raise ClosedError from err
            if not count:
                raise ClosedError
            rest = rest[count:]


def is_shape(shape: object) -> bool:
    """Return whether a value from a script is the shape of an array."""
    if not isinstance(shape, list) or len(shape) > MAX_DIMENSIONS:
        return False
    return all(type(length) is int and length >= 0 for length in shape)


def _allocate(listing: Any, allocate: Allocate | None) -> dict[str, Array]:
    arrays: dict[str, Array] = {}
    state_sizes: dict[str, int] = {}
    total_bytes = 0
    for name, dtype_name, shape in listing:
        if not isinstance(name, str) or name in arrays or not is_shape(shape):
            raise ValueError("an array has an invalid name or shape")
        if dtype_name not in _DTYPES:
            problem = "the script sent an array that does not consist of numbers"
            raise TaskError(problem, hint="return labels as the numbers of their classes", public=True)
        if allocate and name.startswith("state/") and dtype_name == "uint8":
            state_sizes[name] = math.prod(shape)
            arrays[name] = np.empty(0)  # holds its place in the order
            continue
        total_bytes += math.prod(shape) * _DTYPES[dtype_name].itemsize
        if total_bytes > MAX_MESSAGE_BYTES:
            raise ValueError("the arrays are too large")
        arrays[name] = np.empty(shape, _DTYPES[dtype_name])
    if allocate and state_sizes:
        rest = allocate(sum(state_sizes.values()))
        for name, size_bytes in state_sizes.items():
            arrays[name], rest = np.split(rest, [size_bytes])
    return arrays


def _bytes_of(array: Array) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
