"""The times in a journal that the status needs and the store's tables lack. They are kept in the run's summary."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from fl.causes import DECLINED
from fl.journal import events
from fl.journal.state import Record

MAX_ATTEMPTS = 10


@dataclasses.dataclass(slots=True, kw_only=True)
class Attempt:
    """An attempt of a round. Times are Unix times."""

    round: int
    number: int
    opened_s: float
    ended_s: float | None = None
    stages: dict[str, float] = dataclasses.field(default_factory=dict)
    """When each stage of secure aggregation closed."""
    abandoned: str = ""
    """Why it was abandoned; empty if it was not."""
    is_postponed: bool = False
    """Whether a site was outside its training window, or lacked its owner's approval."""
    is_declined: bool = False
    """Whether sites declined it, so that it is repeated although nothing has failed."""


@dataclasses.dataclass(slots=True)
class Timing:
    """Collects these times from a journal's records."""

    attempts: list[Attempt] = dataclasses.field(default_factory=list)
    """The last attempts of the newest round."""
    masked_s: dict[str, float] = dataclasses.field(default_factory=dict)
    """How long each site needed for its last masked update."""
    summed_s: float = 0.0
    """When the latest sum was recorded."""

    @classmethod
    def of(cls, summary: str | None) -> Timing:
        """Read the times from a run's stored summary."""
        stored = json.loads(summary or "{}").get("timing", {})
        return cls([Attempt(**fields) for fields in stored.get("attempts", ())], stored.get("masked_s", {}))

    def for_summary(self) -> dict[str, Any]:
        """Return the keys to add to a run's summary."""
        attempts = [dataclasses.asdict(attempt) for attempt in self.attempts]
        return {"timing": {"attempts": attempts, "masked_s": self.masked_s}} if attempts else {}

    def apply(self, record: Record) -> None:
        """Process the next record."""
        last = self.attempts[-1] if self.attempts else None
        match record.event:
            case events.RoundOpened() as event:
                earlier = self.attempts[1 - MAX_ATTEMPTS :] if last and last.round == event.round else []
                opened = Attempt(round=event.round, number=event.attempt, opened_s=record.time.timestamp())
                self.attempts = [*earlier, opened]
            case events.StageClosed() as event if last:
                last.stages[event.stage] = record.time.timestamp()
                if event.stage == "mask":
                    self.masked_s.update(event.each_s)
            case events.SumRecorded():
                self.summed_s = record.time.timestamp()
            case events.SiteWaits() if last and last.ended_s is None:
                last.is_postponed = True
            case events.RoundClosed() if last:
                last.ended_s = record.time.timestamp()
            case events.RoundAbandoned() as event if last:
                last.ended_s = record.time.timestamp()
                last.abandoned = event.because or "too few sites answered"
                last.is_declined = event.cause in DECLINED
            case events.RoundsDiscarded() | events.RunEnded(status="completed"):
                self.attempts = []
