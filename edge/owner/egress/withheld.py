"""The log's ``withheld`` entries: what a withdrawal has held back, and what it came too late for."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from typing import Literal

from edge.home import Home
from edge.owner.egress.log import open_log
from edge.owner.egress.reader import Reader
from edge.owner.egress.state import Entry
from fl.config.names import printable
from fl.protocol.study import MAX_PURPOSE_CHARS

EVENT = "withheld"
WithheldOutcome = Literal["not_started", "stopped", "discarded", "unsent", "interrupted", "erased", "summable"]
MEANINGS = {
    "not_started": "the task did not start",
    "stopped": "the task was ended, and no result left",
    "discarded": "the finished result was discarded, and did not leave",
    "unsent": "the reply, which the log lists as sent, was deleted before any of it left",
    "interrupted": "the reply was deleted, but some or all of it may have reached the centre",
    "erased": "the work that was kept for a resumed run was erased",
    "summable": "the site refuses the later stages, but a masked update that has already left may still be summed",
}
MAX_ENTRIES_SEARCHED = 2000
MAX_NOTICES = 5
LONGEST_ROUND_S = 8 * 86_400.0

_REQUEST_KEYS = ("project", "submitter", "run", "purpose", "run_id", "request", "dataset", "study", "round")
_AGREE = "secure aggregation: agree"


def note_open_sums(home: Home, reason: str, *, study_id: str | None = None, run_id: int | None = None) -> None:
    """Log, once each, the secure sums that have this site's masked vector and are not unmasked yet.

    The other sites hold enough shares to remove its mask, so refusing the later stages does not take it back.
    """
    for reply in _last_replies(home):
        is_selected = study_id in (None, reply.get("study")) and (run_id is None or str(run_id) == reply.get("run_id"))
        protection = reply.get("claimed_protection") or reply.get("protection", "")
        if is_selected and (protection.startswith("masked") or reply.get("request") == _AGREE):
            entry = {key: reply[key] for key in _REQUEST_KEYS if key in reply}
            with open_log(home.egress) as log:
                log.append(EVENT, {"outcome": "summable", **entry, "reason": printable(reason[:MAX_PURPOSE_CHARS])})


def notices(home: Home, study_id: str | None = None, *, since_s: float | None = None) -> list[str]:
    """Return sentences on the latest entries of a study, or of all studies, newest first."""
    found = (
        entry for entry in _recent(home, since_s) if entry["event"] == EVENT and study_id in (None, entry.get("study"))
    )
    return [sentence(entry) for entry in itertools.islice(found, MAX_NOTICES)]


def sentence(entry: Entry) -> str:
    """Describe an entry with its time and run."""
    minute = entry["time"][:16].replace("T", " ")
    number = f", round {entry['round']}" if entry.get("round") else ""
    return f"{minute} UTC, run {entry.get('run') or entry.get('run_id')}{number}: {describe(entry)}."


def describe(entry: Entry) -> str:
    """Say what happened, and why."""
    return f"{MEANINGS.get(entry.get('outcome', ''), 'held back')} ({entry.get('reason', '')})"


def _recent(home: Home, since_s: float | None = None) -> Iterator[Entry]:
    since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(since_s or time.time() - LONGEST_ROUND_S))
    entries = itertools.islice(Reader(home.egress).backward(), MAX_ENTRIES_SEARCHED)
    return itertools.takewhile(lambda entry: entry["time"] >= since, entries)


def _last_replies(home: Home) -> list[Entry]:
    """Return the last reply of each recent run that may have left, unless it was already noted as summable."""
    last: dict[object, Entry] = {}
    unsent = set[object]()
    for entry in _recent(home):
        run = entry.get("run_id")
        outcome = entry.get("outcome")
        if outcome == "unsent":
            unsent.add(run)
        elif outcome == "sent" and run in unsent:
            unsent.remove(run)
        elif outcome in ("sent", "summable"):
            last.setdefault(run, entry)
    return [entry for entry in last.values() if entry["event"] == "reply"]
