"""The timeout of a wait for sites or for their replies."""

from __future__ import annotations

from collections.abc import Collection

from fl.journal.event_log import Clock
from fl.protocol.port import Reply


class Window:
    """A timeout on the monotonic clock, during which replies are accepted."""

    def __init__(self, clock: Clock, length_s: float) -> None:
        self._clock, self._opened = clock, clock.monotonic()
        self._closes = self._opened + length_s
        self.shortened = self._has_started = False

    @property
    def passed_s(self) -> float:
        """Seconds since it was opened."""
        return round(self._clock.monotonic() - self._opened, 3)

    @property
    def left_s(self) -> float:
        """Seconds until it closes, never below 0."""
        return max(0.0, self._closes - self._clock.monotonic())

    def start_once(self) -> None:
        """Open the window again from now, with its full length, unless this method has been called before."""
        if not self._has_started:
            late_s, self._has_started = self._clock.monotonic() - self._opened, True
            self._opened, self._closes = self._opened + late_s, self._closes + late_s

    def end_after(self, seconds: float) -> None:
        """Close the window ``seconds`` from now if that is sooner. It is shortened at most once."""
        if not self.shortened and seconds < self.left_s:
            self._closes = self._clock.monotonic() + seconds
            self.shortened = True

    def observe(self, waiting: Collection[str]) -> None:
        """Called with the sites that have not replied, before the time left is read."""

    def on_reply(self, reply: Reply) -> None:
        """Called with each awaited reply."""
