"""What one destination has been sent of one kind, and its rate limit, as a file in ``notify/``.

The limit is a token bucket that refills with the notifier's running time. The file holds no date, so neither a restart
nor a step of the clock allows more messages or blocks any.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from pathlib import Path

from edge.notify.events import Event
from edge.status import deliveries

log = logging.getLogger(__name__)

BURST = 4
REFILL_S = 2 * 3600.0
"""After a burst, the time between two messages."""
SAVE_INTERVAL_S = 300.0
MAX_PAST_EVENTS = 1000
"""Events that have ended are kept too, because one may only seem so while a file is unreadable or the clock wrong."""


class History:
    """The state is kept in memory as well, so that a full disk causes no repetition.

    Args:
        path: The file.
        audience: Identifies the recipients. New recipients are sent the current events again.
    """

    def __init__(self, path: Path, audience: str) -> None:
        self._path = path
        self._audience = audience
        self._sent: list[str] = []
        self._debt_s = 0.0
        """The running time until the bucket is full."""
        try:
            self._load()
        except (FileNotFoundError, NotADirectoryError):
            pass
        except (OSError, ValueError, TypeError, LookupError, RecursionError):
            log.warning("%s is damaged, so the current events are sent again", path)
        self._saved_debt_s = self._debt_s
        self._is_saved = True

    @property
    def may_send(self) -> bool:
        """Whether the rate limit allows a message."""
        return self._debt_s <= (BURST - 1) * REFILL_S

    def unsent(self, events: Sequence[Event]) -> list[Event]:
        """Return the events that no message has covered."""
        sent = set(self._sent)
        return [event for event in events if event.key not in sent]

    def advance(self, elapsed_s: float) -> None:
        """Refill the bucket, and repeat a write that has failed."""
        self._debt_s = max(0.0, self._debt_s - elapsed_s)
        if not self._is_saved or self._saved_debt_s - self._debt_s >= SAVE_INTERVAL_S:
            self._save()

    def record(self, events: Sequence[Event]) -> None:
        """Record one message, after which all current events have been sent."""
        current = {event.key for event in events}
        past = [key for key in self._sent if key not in current]
        self._sent = past[-MAX_PAST_EVENTS:] + sorted(current)
        self._debt_s += REFILL_S
        self._save()

    def _load(self) -> None:
        fields = json.loads(self._path.read_bytes())
        if not 0 <= fields["debt_s"] <= BURST * REFILL_S:
            raise ValueError("out of range")
        if fields["audience"] == self._audience:
            self._sent = [str(key) for key in fields["sent"]]
            self._debt_s = fields["debt_s"]

    def _save(self) -> None:
        fields = {"audience": self._audience, "debt_s": self._debt_s, "sent": self._sent}
        self._is_saved = deliveries.try_write(self._path, json.dumps(fields))
        self._saved_debt_s = self._debt_s
