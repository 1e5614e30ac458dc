"""The script's end of its connection to the site. ``fl.tasks.script.messages`` describes the messages."""

from __future__ import annotations

import json
import os
import socket
from typing import Any, Callable, Iterator, Mapping, NamedTuple

from . import api

_MAX_SOCKET_PATH_BYTES = 100


class Ended(SystemExit):
    """The site needs the script no longer. It leaves its loop with this exception, so that it can clean up."""


class Outgoing(NamedTuple):
    """An array to send. It is fetched only then, so that one at a time is gathered or copied from a GPU."""

    dtype: str
    shape: list[int]
    fetch: Callable[[], api.Block]

    @classmethod
    def of(cls, block: api.Block) -> Outgoing:
        """Wrap an array that is already in memory."""
        return cls(block.dtype, block.shape, lambda: block)


class Connection:
    """A connection of a launcher or a rank."""

    def __init__(self) -> None:
        path = os.environ[api.SOCKET_VARIABLE]
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.socket.settimeout(None)  # the script may have set a default
        if len(os.fsencode(path)) <= _MAX_SOCKET_PATH_BYTES:
            self.socket.connect(path)
            return
        previous = os.getcwd()
        os.chdir(os.path.dirname(path))
        try:
            self.socket.connect(os.path.basename(path))
        finally:
            os.chdir(previous)

    def send(self, header: Mapping[str, Any], arrays: Mapping[str, Outgoing] | None = None) -> None:
        """Send a message."""
        arrays = arrays or {}
        listing = [[name, array.dtype, array.shape] for name, array in arrays.items()]
        text = json.dumps({**header, "arrays": listing}).encode()
        self.socket.sendall(api.LENGTH.pack(len(text)) + text)
        for array in arrays.values():
            block = array.fetch()
            self.socket.sendall(block.data)

    def receive(self) -> tuple[dict[str, Any], Iterator[tuple[str, api.Block]]]:
        """Return the next header, and an iterator over its arrays, which the caller must exhaust."""
        (header_bytes,) = api.LENGTH.unpack(self._read(api.LENGTH.size))
        header = json.loads(self._read(header_bytes))
        listing = header.pop("arrays")
        return header, ((name, api.Block(dtype, shape, self._read(size))) for name, dtype, shape, size in listing)

    def _read(self, size_bytes: int) -> bytearray:
        content = bytearray(size_bytes)
        rest = memoryview(content)
        while rest:
            count = self.socket.recv_into(rest)
            if not count:
                raise Ended
            rest = rest[count:]
        return content
