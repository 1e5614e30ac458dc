"""Uploads an artifact in resumable parts."""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable
from typing import Any, BinaryIO

from fl.errors import ConfigError, UnreachableError
from server.client.connection import Connection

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
        if not size_bytes:
            raise ConfigError(f"{self.source.name} is empty", hint="export it again")
        while offset < size_bytes:
            received_bytes = self._send_part(offset, size_bytes, timeout_s)
            if received_bytes == offset:
                raise ConfigError(f"{self.source.name} was truncated during its upload", hint="upload it again")
            self.progress(offset := received_bytes)

    def _send_part(self, offset: int, size_bytes: int, timeout_s: float) -> int:
        """Return the number of bytes that the centre has."""
        self.source.seek(offset)
        part, delays_s = self.source.read(PART_BYTES), list(RETRY_DELAYS_S)
        params: dict[str, Any] = {**self.params, "offset": offset, "size_bytes": size_bytes}
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(len(part))}
        while True:
            try:
                with self.connection._errors():
                    # httpx keeps a request in a reference cycle. Unlike bytes, an exhausted iterator frees the part.
                    response = self.connection._http.patch(
                        self.path, params=params, headers=headers, content=iter([part]), timeout=timeout_s
                    )
                    return int(self.connection._check(response).json()["received_bytes"])
            except UnreachableError:
                if not delays_s:
                    raise
                time.sleep(delays_s.pop(0))
