"""What the heartbeats of a task's pod have reported. Their content is untrusted.

A heartbeat has ``is_starting``, ``fraction``, the task's new ``output`` and a ``sequence`` number, which a repeated
request keeps.
"""

from __future__ import annotations

import collections
import threading
from collections.abc import Mapping
from typing import Any

MAX_UNREAD = 32
"""The outputs of a minute, which is longer than the executor waits for the API server."""


class Heartbeats:
    """Written by the endpoint's threads, and read by the executor."""

    def __init__(self) -> None:
        self.is_running = False
        """Whether the app's code runs."""
        self.fraction: float | None = None
        self._outputs = collections.deque[str](maxlen=MAX_UNREAD)
        self._sequence: object = None
        self._lock = threading.Lock()

    def receive(self, body: Mapping[str, Any]) -> None:
        """Record one heartbeat."""
        fraction = body.get("fraction")
        if isinstance(fraction, float) and 0 <= fraction <= 1:
            self.fraction = fraction
        if not body.get("is_starting"):
            self.is_running = True
        with self._lock:
            if isinstance(body.get("output"), str) and body.get("sequence") != self._sequence:
                self._sequence = body.get("sequence")
                self._outputs.append(body["output"])

    def take_output(self) -> str:
        """Return the output that has arrived since the last call."""
        with self._lock:
            output = "".join(self._outputs)
            self._outputs.clear()
        return output


def as_log_lines(output: str) -> str:
    r"""Keep only the last state of each line that a progress bar has redrawn.

    Example:
        >>> as_log_lines("epoch 1\r\n\r10%\r20%\r")
        'epoch 1\n20%'
    """
    lines = (line.rstrip().rpartition("\r")[2] for line in output.split("\n"))
    return "\n".join(lines).strip("\n")
