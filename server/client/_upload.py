"""Uploads an artifact in resumable parts, or in one request to a centre of release 0.2.0."""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import httpx

from fl.errors import ConfigError, UnreachableError
from server.client._connection import Connection

PART_BYTES = 1 << 20
"""nginx's default limit for a request. Traefik allows 60 s to send one, which is enough from 150 kbit/s."""
RETRY_DELAYS_S = (1.0, 2.0, 4.0, 8.0, 15.0)


@dataclasses.dataclass(frozen=True, slots=True)
class Upload:
    """An open file on its way to an artifact's route."""

    connection: Connection
    path: str
    params: dict[str, str]
    source: BinaryIO
    progress: Callable[[int], None]

    def run(self, timeout_s: float) -> None:
        """Send what the centre lacks. Each response names the offset of the next part."""
        size_bytes, offset = os.fstat(self.source.fileno()).st_size, 0
        if not size_bytes:  # the centre explains why it refuses an empty file
            self._send_whole(size_bytes, timeout_s)
        while offset < size_bytes:
            received_bytes = self._send_part(offset, size_bytes, timeout_s)
            if received_bytes is None:
                self._send_whole(size_bytes, timeout_s)
                return
            if received_bytes == offset:
                raise ConfigError(f"{self.source.name} was truncated during its upload", hint="upload it again")
            self.progress(offset := received_bytes)

    def _send_part(self, offset: int, size_bytes: int, timeout_s: float) -> int | None:
        """Return the number of bytes that the centre has; ``None`` if it does not accept parts."""
        self.source.seek(offset)
        part, delays_s = self.source.read(PART_BYTES), list(RETRY_DELAYS_S)
        params = {**self.params, "offset": offset, "size_bytes": size_bytes}
        while True:
            try:
                with self.connection._errors():
                    # httpx keeps a request in a reference cycle. Unlike bytes, an exhausted iterator frees the part.
                    response = self._send("PATCH", len(part), params=params, content=iter([part]), timeout=timeout_s)
                    if response.status_code == 405:
                        return None
                    return int(self.connection._check(response).json()["received_bytes"])
            except UnreachableError:
                if not delays_s:
                    raise
                time.sleep(delays_s.pop(0))

    def _send_whole(self, size_bytes: int, timeout_s: float) -> None:
        def chunks() -> Iterator[bytes]:
            while chunk := self.source.read(PART_BYTES):
                yield chunk
                self.progress(self.source.tell())

        self.source.seek(0)
        with self.connection._errors():
            self.connection._check(
                self._send("PUT", size_bytes, params=self.params, content=chunks(), timeout=timeout_s)
            )

    def _send(self, method: str, length_bytes: int, **options: Any) -> httpx.Response:
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(length_bytes)}
        return self.connection._http.request(method, self.path, headers=headers, **options)
