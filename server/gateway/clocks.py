"""Finds the links that still sign with the centre's time from before a jump of its clock.

Their calls would be refused, and their tasks fail, until the next report. The gateway therefore ends such a call with
UNAVAILABLE: the link reconnects, and repeats it.
"""

from __future__ import annotations

import datetime
import time

from fl.flower.wire.node_auth import MAX_AGE_S, MAX_AHEAD_S
from fl.link.identity import BACKDATED_S
from fl.system.machine.clock import Jumps


class Clocks:
    """Tracks the jumps of the centre's clock since each site's handshake."""

    def __init__(self) -> None:
        self._jumps: dict[str, Jumps] = {}

    def note_handshake(self, site: str) -> None:
        """Record that a site has just received the centre's time."""
        self._jumps[site] = Jumps()

    def needs_handshake(self, site: str, timestamp: str) -> bool:
        """Return whether the clock has jumped since the site's handshake, and Flower would refuse its timestamp."""
        jump_s = self._jumps[site].peek() if site in self._jumps else 0.0
        if not jump_s:
            return False
        if jump_s < -BACKDATED_S:  # its certificate may not be valid yet, so it needs this connection to renew it
            return False
        try:
            age_s = time.time() - datetime.datetime.fromisoformat(timestamp).timestamp()
        except (ValueError, OverflowError):  # the signature's verification refuses it
            return False
        return not -MAX_AHEAD_S < age_s < MAX_AGE_S
