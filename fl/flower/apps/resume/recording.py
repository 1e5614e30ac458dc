"""The recorded Grid calls of a Flower app's run: the position of a replay in them, and their limit on disk.

Entries by kind, in the order in which the app saw them:

==========  ==================================================================================================
``nodes``   a result of ``get_nodes``: the first after any other entry, or one that differs from the previous
``push``    outgoing messages, written before they are sent; ``refused`` lists those that were not accepted
``replies`` the result of one ``pull_messages``, or one reply of a ``wait``; ``timeout`` ends a ``wait``
``secure``  the messages of a secure round, followed by its ``sum`` or by the error that it ``raised``
``model``   the digest of a model that a strategy computed
``start``   a strategy starts its first round; a ``snapshot`` after it replaces the calls of its finished rounds
==========  ==================================================================================================
"""

from __future__ import annotations

import collections
import logging
import threading
import time
from collections.abc import Sequence
from typing import Any

from fl.errors import RunError
from fl.flower.apps.resume import files
from fl.flower.apps.resume.call_log import CallLog, Entry, frame
from fl.journal import events
from fl.journal.app_run import CALLS, REPLAY
from fl.journal.event_log import Journal, read

log = logging.getLogger(__name__)

_SENDS = ("push", "secure")


class Recording:
    """The entries that remain to be replayed, and the writer of new ones. Not thread-safe.

    Args:
        journal: The run's journal.
        limit_bytes: Limit of the recording's size, including a snapshot that is being written.

    Attributes:
        remaining: The entries that have not been replayed yet.
        is_threaded: Whether the app has called its Grid from another thread, in this process or an earlier one.
        settled: The ids of the messages whose recorded outcome is a reply, a timeout or a refusal.
        refused: The ids of the recorded messages that were not accepted.
        sites: The recorded site names by node id.
        calls: The number of times that the app has sent messages.
        round: The last round that a message named.
    """

    def __init__(self, journal: Journal, limit_bytes: int) -> None:
        self._journal, self._limit_bytes = journal, limit_bytes
        self._log = CallLog(journal.directory / REPLAY / CALLS, durable=journal.durable)
        self._thread, self._failures = threading.current_thread(), 0
        self._elapsed_s, self._last_entry_at = 0.0, time.monotonic()
        self._start: int | None = None
        self._compacted_size = 0
        self._directory, self._has_earlier_files = journal.directory.resolve(), True
        self.remaining: collections.deque[Entry] = collections.deque()
        self.is_threaded = False
        self.settled: set[str] = set()
        self.refused: set[str] = set()
        self.sites: dict[int, str] = {}
        self.calls = 0
        self.round: int | None = None

    @property
    def is_enabled(self) -> bool:
        """Whether calls are recorded, which is pointless once the run cannot be resumed."""
        return not self._journal.state.resume_disabled

    def load(self) -> None:
        """Read what earlier processes recorded.

        Raises:
            RunError: If the run cannot be resumed.
            JournalError: If the recording is damaged.
        """
        state = self._journal.state
        if state.resume_disabled:
            self._log.truncate(0)
            raise RunError(f"the run cannot be resumed: {state.resume_disabled}", hint="start a new run")
        if any(state.rounds) and not self._log.path.exists():
            raise RunError(f"the run cannot be resumed: {self._log.path} is missing", hint="start a new run")
        ends = [record.event for record in read(self._journal.directory) if isinstance(record.event, events.RunEnded)]
        self._failures = sum(end.status == "failed" for end in ends)
        entries = self._log.load()
        if entries and entries[-1].header["failures"] < self._failures:
            entries = _without_failed_calls(entries)
        while entries and entries[-1].kind in ("nodes", "raised"):  # nothing has come of them, so ask again
            entries.pop()
        if not any(entry.kind in (*_SENDS, "snapshot") for entry in entries):
            entries = []
        self._log.truncate(entries[-1].end if entries else 0)
        for entry in entries:
            self.is_threaded |= entry.header["thread"]
            self.sites.update(entry.header.get("sites", ()))
            if entry.kind in ("replies", "timeout", "refused"):
                self.settled.update(entry.header["ids"])
            if entry.kind == "refused":
                self.refused.update(entry.header["ids"])
        self.remaining.extend(entry for entry in entries if entry.kind != "refused")
        while self.remaining and self.remaining[-1].kind == "nodes":
            self.remaining.pop()

    def note_thread(self) -> None:
        """Take note of the thread that makes a call."""
        self.is_threaded |= threading.current_thread() is not self._thread

    def next_call(self) -> Entry | None:
        """Return the next entry that is not a list of nodes."""
        return next((entry for entry in self.remaining if entry.kind != "nodes"), None)

    def pop_entry(self) -> tuple[Entry, bytes]:
        """Return the next entry with its payload, and advance."""
        payload = self._log.payload(self.remaining[0])
        entry = self.remaining.popleft()
        if entry.kind == "snapshot" and self._start is not None:
            files.restore(self._directory, self._start, entry.header["calls"])
        self._advance(entry.header, entry.end)
        if not self.remaining:
            files.discard_earlier(self._directory)
            log.info("replayed the recorded Grid calls; the app has caught up")
        return entry, payload

    def seconds_before(self, entry: Entry) -> float:
        """Return how long the app originally took from the current position to an entry."""
        return float(entry.header["elapsed_s"] - self._elapsed_s)

    def append(self, kind: str, payload: Sequence[bytes] = (), **fields: Any) -> None:
        """Write an entry, or give up recording if it would exceed the limit.

        Raises:
            StorageError: If a write fails.
        """
        if not self.is_enabled:
            return
        if self._has_earlier_files:  # by now, the app has also rewritten what followed its last recorded call
            files.discard_earlier(self._directory)
            self._has_earlier_files = False
        header = self._header(kind, fields)
        pieces = frame(header, payload, self._log.size)
        if self._log.size + sum(map(len, pieces)) > self._limit_bytes:
            reason = f"its recorded replies exceeded the limit of {self._limit_bytes:,} bytes"
            self._journal.append(events.ResumeDisabled(reason=reason))
            log.warning("the run continues, but cannot be resumed any more: %s", reason)
            self._log.truncate(0)
            return
        self._log.append(pieces)
        if kind == "start":
            files.note_start(self._directory, self._log.size)
        self._advance(header, self._log.size)

    def wants_snapshot(self) -> bool:
        """Return whether the calls since the last snapshot take a quarter of the space that was left for them."""
        if self._start is None or self.remaining or self.is_threaded or not self.is_enabled:
            return False
        return self._log.size - self._compacted_size >= (self._limit_bytes - self._compacted_size) / 4

    def compact(self, state: bytes) -> bool:
        """Replace the calls since the last ``start`` with a snapshot, if it is smaller and both fit within the limit.

        Returns:
            Whether they were replaced.

        Raises:
            StorageError: If a write fails.
        """
        assert self._start is not None
        header = self._header("snapshot", {"calls": self.calls, "round": self.round, "sites": list(self.sites.items())})
        pieces = frame(header, [state], self._start)
        size = self._start + sum(map(len, pieces))
        if size >= self._log.size or size + self._log.size > self._limit_bytes:
            return False
        with files.saving(self._directory, self._start, self.calls):
            self._log.replace_from(self._start, pieces)
        self._advance(header, size)
        return True

    def _header(self, kind: str, fields: dict[str, Any]) -> dict[str, Any]:
        elapsed_s = round(self._elapsed_s + time.monotonic() - self._last_entry_at, 3)
        return {"kind": kind, "elapsed_s": elapsed_s, "thread": self.is_threaded, "failures": self._failures, **fields}

    def _advance(self, header: dict[str, Any], end: int) -> None:
        self._elapsed_s, self._last_entry_at = header["elapsed_s"], time.monotonic()
        self.calls = header.get("calls", self.calls + (header["kind"] in _SENDS))
        self.round = header.get("round", self.round)
        self.sites.update(header.get("sites", ()))
        if header["kind"] == "start":
            self._start = end
        if header["kind"] in ("start", "snapshot"):
            self._compacted_size = end


def _without_failed_calls(entries: list[Entry]) -> list[Entry]:
    """Drop the failures of the trailing calls that had no successful reply, so that their messages are sent again."""
    first_failure, has_sent = len(entries), False
    for number, entry in enumerate(entries):
        if entry.kind in ("sum", "snapshot") or (entry.kind == "replies" and entry.header["succeeded"]):
            first_failure, has_sent = len(entries), False
        elif entry.kind in _SENDS:
            has_sent = True
        elif has_sent and entry.kind in ("replies", "timeout", "refused", "raised"):
            first_failure = min(first_failure, number)
    return entries[:first_failure]
