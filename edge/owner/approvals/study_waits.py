"""Tracks whether a run still waits for a pending study. The link asks the centre, because a waiting run is silent.

A study whose runs have ended stays pending, because a researcher repeats a query once it is approved.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import time
from collections.abc import Collection, Sequence

from edge.home import Home
from edge.owner.approvals import store
from fl.errors import StorageError
from fl.system.files import write_atomic

FILE = "ended-runs.json"
ASK_EVERY_S = 30.0


def open_runs(home: Home) -> dict[int, str]:
    """Return the names of the runs that may still wait, by a number that the centre's answer repeats."""
    ended = _ended(home)
    return {number: name for number, name in _runs(store.pending(home)).items() if name and number not in ended}


def note_ended(home: Home, numbers: Collection[int]) -> None:
    """Record which of ``open_runs`` have ended or are paused. Other numbers are ignored."""
    before = _ended(home)
    ended = before.union(numbers).intersection(_runs(store.pending(home)))
    if ended != before:
        with contextlib.suppress(StorageError):
            write_atomic(home.approvals / FILE, json.dumps(sorted(ended)), sync=False)


def awaited(home: Home, entries: Sequence[store.Entry]) -> list[store.Entry]:
    """Return those of the stored studies that are pending, and for which a run may still wait."""
    ended = _ended(home)
    now_s = time.time()
    pending = (entry for entry in entries if entry.is_requested_in_vain(now_s))
    return [entry for entry in pending if not ended.issuperset(_runs([entry]))]


def _runs(entries: Sequence[store.Entry]) -> dict[int, str]:
    """The number changes with a later request, so that a resumed run waits again."""
    runs = {}
    for entry in entries:
        for name in (entry.study.run, *entry.notes.waiting_runs, *(entry.hold.runs if entry.hold else ())):
            digest = hashlib.sha256(ascii((name, entry.last_s)).encode()).digest()
            runs[int.from_bytes(digest[:7])] = name
    return runs


def _ended(home: Home) -> set[int]:
    with contextlib.suppress(OSError, ValueError, TypeError):
        return set(json.loads((home.approvals / FILE).read_bytes()))
    return set()
