"""A run's breakdown by site: the range of each metric over the sites, and each site's outcome in each round.

The report derives both from the whole journal. The dashboard cannot afford that for each request, so ``Tracker`` feeds
the report's ``History`` incrementally, keeps one byte for each site and round, and saves the result next to the
journal. The file is derived data: it can be deleted, and ``rebuild`` computes it again.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections import deque
from collections.abc import Mapping
from pathlib import Path

from fl.config.fields import field_values
from fl.journal import events
from fl.journal.event_log import Reader
from fl.journal.state import Record, RunState
from fl.report.facts import Answer, Outcome, Place
from fl.report.facts.history import History, final_outcomes
from fl.system.files import write_atomic

FILE = "breakdown.json"

MAX_SITES = 50
"""Maximum number of sites in a breakdown; those that missed the most rounds are included."""

MAX_UNANSWERED = 20_000
"""Number of unanswered requests of earlier rounds that are stored, so that a late reply can change their cells."""

LETTERS: dict[Outcome, str] = {
    "answered": "a",
    "spare": "e",
    "late": "l",
    "silent": "s",
    "failed": "f",
    "dropped": "d",
    "waiting": "w",
}
"""One-letter outcome codes."""

NOT_SELECTED = "."
"""The letter of a round in which a site was not selected."""

_BLANK = NOT_SELECTED.encode()
_CODES = {outcome: ord(letter) for outcome, letter in LETTERS.items()}
_PLACES: dict[str, Place] = {"train": "training", "evaluate": "sites"}


@dataclasses.dataclass(frozen=True, slots=True)
class SiteRow:
    """One row of the site × round grid."""

    name: str
    cells: str
    """One letter for each round: ``a`` answered, ``e`` not waited for, ``l`` late, ``s`` no reply, ``f`` failed,
    ``d`` corrupted on disk, ``w`` in progress, ``.`` not selected."""
    num_examples: int | None
    """From the latest training reply."""
    metrics: Mapping[str, Mapping[str, float | None]]
    """From the latest replies, by place and name; null if not finite."""

    @property
    def asked(self) -> int:
        """The number of rounds in which the site was selected."""
        return len(self.cells) - self.cells.count(NOT_SELECTED)

    def count(self, outcome: Outcome) -> int:
        """Return the number of rounds with an outcome."""
        return self.cells.count(LETTERS[outcome])


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Breakdown:
    """A run by site. Secure aggregation hides each site's metrics and examples, but not its outcomes."""

    lines: int = 0
    """Number of journal lines that it covers."""
    rounds: tuple[int, ...] = ()
    """The round of each cell."""
    num_sites: int = 0
    sites: tuple[SiteRow, ...] = ()
    """By name; of more than 50 sites, those that missed the most rounds."""
    ranges: Mapping[str, tuple[tuple[float, ...], ...]] = dataclasses.field(default_factory=dict)
    """By ``place/metric``: the round, and the lowest and the highest value over all sites."""

    def save(self, directory: Path) -> None:
        """Write the breakdown into a journal's directory.

        Raises:
            StorageError: If the disk is full or not writable.
        """
        fields = field_values(self)
        write_atomic(directory / FILE, json.dumps(fields, default=dataclasses.asdict), sync=False)

    @classmethod
    def load(cls, directory: Path) -> Breakdown | None:
        """Read a saved breakdown; ``None`` if there is none, or it is damaged."""
        try:
            found = json.loads((directory / FILE).read_bytes())
            return cls(
                lines=int(found["lines"]),
                rounds=tuple(found["rounds"]),
                num_sites=found["num_sites"],
                sites=tuple(SiteRow(**site) for site in found["sites"]),
                ranges={key: tuple(map(tuple, points)) for key, points in found["ranges"].items()},
            )
        except (OSError, ValueError, TypeError, KeyError, AttributeError):
            return None


class Tracker:
    """Accumulates a journal's records into a ``Breakdown``.

    Args:
        state: The caller applies each record to it before ``apply``. It may then drop the replies of the round before
            the previous one, as this class does.
        history: A history that the caller updates in the same way, instead of one of this tracker's own.
    """

    def __init__(self, state: RunState, *, history: History | None = None) -> None:
        self._state, self._lines = state, 0
        self._history, self._owns_history = history or History(), history is None
        self._columns: dict[int, int] = {}
        self._cells: dict[str, bytearray] = {}
        self._latest: dict[str, dict[Place, Answer]] = {}
        self._ranges: dict[str, dict[int, tuple[float, ...]]] = {}
        self._changed: set[int] = set()
        self._compacted = 0
        self._unanswered: deque[tuple[int, int]] = deque()
        self._num_unanswered = 0

    @property
    def num_sites(self) -> int:
        """The number of sites in the last breakdown."""
        return len(self._cells)

    def apply(self, record: Record) -> None:
        """Process the next record."""
        event, self._lines = record.event, record.seq + 1
        if self._owns_history:
            self._history.apply(float(record.seq), record)  # only the order of requests matters here, not their times
        self._changed.update((getattr(event, "round", 0), getattr(event, "late_from", 0)))
        match event:
            case events.RoundOpened() if event.round not in self._columns:
                self._columns[event.round] = len(self._columns)
            case events.RoundsDiscarded():
                self._discard(event)
            case events.RoundCommitted():
                self._update(event.round - 2)
                self._compact(event.round - 2)

    def breakdown(self) -> Breakdown:
        """Return the breakdown of the records so far."""
        self._update()
        answered = _CODES["answered"]
        worst = sorted(
            (cells.count(answered) + cells.count(_BLANK) - len(cells), site) for site, cells in self._cells.items()
        )
        return Breakdown(
            lines=self._lines,
            rounds=tuple(self._columns),
            num_sites=len(self._cells),
            sites=tuple(self._row(site) for site in sorted(site for _, site in worst[:MAX_SITES])),
            ranges={key: tuple(points.values()) for key, points in self._ranges.items() if points},
        )

    def _row(self, site: str) -> SiteRow:
        latest = self._latest.get(site, {})
        return SiteRow(
            name=site,
            cells=self._cells[site].ljust(len(self._columns), _BLANK).decode(),
            num_examples=latest["training"].num_examples if "training" in latest else None,
            metrics={
                place: {name: value if math.isfinite(value) else None for name, value in answer.metrics.items()}
                for place, answer in latest.items()
            },
        )

    def _update(self, last: float = math.inf) -> None:
        """Recompute the rounds up to ``last`` that have changed."""
        due = {number for number in self._changed if number <= last}
        for number in sorted(due & self._columns.keys()):
            entry, column = self._history.round(self._state.round(number)), self._columns[number]
            outcomes = final_outcomes(entry.answers)
            for answer in entry.answers:
                cells = self._cells.setdefault(answer.site, bytearray())
                if answer.site in outcomes:
                    cells += _BLANK * (column + 1 - len(cells))
                    cells[column] = _CODES[outcomes[answer.site]]
                if answer.outcome == "answered" and (place := _PLACES.get(answer.phase)):
                    latest = self._latest.setdefault(answer.site, {})
                    if place not in latest or latest[place].round <= number:
                        latest[place] = answer
            for place, measured in entry.measured.items() if number > self._compacted else ():
                for name, lowest in measured.lowest.items():
                    self._ranges.setdefault(f"{place}/{name}", {})[number] = (number, lowest, measured.highest[name])
        self._changed -= due

    def _compact(self, number: int) -> None:
        """Release the requests of a finished round, so that memory does not grow with rounds × sites."""
        if number not in self._columns:
            return
        self._compacted = max(self._compacted, number)
        if count := self._history.release(number, keep_unanswered=True):
            self._unanswered.append((number, count))
            self._num_unanswered += count
        while self._num_unanswered > MAX_UNANSWERED:
            oldest, count = self._unanswered.popleft()
            self._history.release(oldest, keep_unanswered=False)
            self._num_unanswered -= count

    def _discard(self, event: events.RoundsDiscarded) -> None:
        """Remove the rounds that a resumed Flower app repeats."""
        last = event.last_round
        last_valid: dict[str, int] = {"training": last, "sites": last - event.with_evaluation}
        self._columns = {number: column for number, column in self._columns.items() if number <= last}
        for cells in self._cells.values():
            del cells[len(self._columns) :]
        for key, points in self._ranges.items():
            self._ranges[key] = {at: point for at, point in points.items() if at <= last_valid[key.partition("/")[0]]}
        for site, latest in self._latest.items():
            self._latest[site] = {
                place: answer for place, answer in latest.items() if answer.round <= last_valid[place]
            }
        self._compacted = min(self._compacted, last_valid["sites"])
        self._unanswered = deque(entry for entry in self._unanswered if entry[0] <= last)
        self._num_unanswered = sum(count for _, count in self._unanswered)


def rebuild(directory: Path) -> Breakdown:
    """Compute the breakdown from a whole journal.

    Raises:
        JournalError: If the directory is not a journal, or the journal is corrupt.
    """
    state = RunState()
    tracker = Tracker(state)
    for record in Reader(directory).more():
        state.apply(record)
        tracker.apply(record)
    return tracker.breakdown()
