"""What the heartbeats of a task's pod have reported. Their content is untrusted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


class Heartbeats:
    """Written by the endpoint's threads, and read by the executor."""

    def __init__(self) -> None:
        self.is_running = False
        """Whether the app's code runs. With an image of an earlier release, the first heartbeat counts as that."""
        self.fraction: float | None = None

    def receive(self, body: Mapping[str, Any]) -> None:
        """Record one heartbeat."""
        fraction = body.get("fraction")
        if isinstance(fraction, float) and 0 <= fraction <= 1:
            self.fraction = fraction
        if not body.get("is_starting"):
            self.is_running = True
