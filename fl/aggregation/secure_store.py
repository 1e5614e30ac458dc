"""Persists a secure aggregation session, so that ``fl.aggregation.secure`` can resume it after a server crash.

Once the masked sum is complete, the round's directory holds the sum, the accepted messages, and what was negotiated.
Each message is written before the next is read, and synced before the next stage's requests are sent, so a power
failure loses only replies to the open stage. No file reveals a site's update. ``fl.secagg.replay`` restores a session.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import numpy as np

from fl.aggregation.tensor_ranges import Ranges
from fl.config import load, to_dict
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.encoding import complete_prefix_length
from fl.secagg.replay import replay
from fl.system.files import open_atomic, write_atomic
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor, write_all


class SessionStore:
    """The stored session of one attempt."""

    def __init__(self, directory: Path, attempt: int) -> None:
        self._events = directory / f"secagg-{attempt}.events"
        self._sum = directory / f"secagg-{attempt}.sum"
        self._ranges = directory / f"secagg-{attempt}.ranges"
        self._blake3 = directory / f"secagg-{attempt}.blake3"
        self._stored_events = 0

    @property
    def uses_blake3(self) -> bool:
        return self._blake3.exists()

    @property
    def exists(self) -> bool:
        """Whether a session was stored."""
        return self._events.exists()

    def ranges(self) -> Ranges:
        """Return the ranges of the stored session."""
        return load(Ranges, json.loads(self._ranges.read_bytes())) if self._ranges.exists() else Ranges()

    def begin(self, session: AggregatorSession, *, ranges: Ranges | None = None) -> None:
        """Store a session whose sum has just become complete.

        Raises:
            StorageError: If writing fails.
        """
        assert session.sum_vector is not None
        if ranges not in (None, Ranges()):
            write_atomic(self._ranges, json.dumps(to_dict(ranges)))
        if session.config.digest:
            write_atomic(self._blake3, b"")
        with open_atomic(self._sum) as file:
            file.write(session.sum_vector.data)
        write_atomic(self._events, session.dump())
        self._stored_events = session.events

    def append_events(self, session: AggregatorSession, *, sync: bool = True) -> None:
        """Append the messages accepted since the last call; does nothing before ``begin``.

        Raises:
            StorageError: If writing fails.
        """
        if not self._stored_events:
            return
        with writing(self._events), open_descriptor(self._events, os.O_WRONLY | os.O_APPEND) as descriptor:
            write_all(descriptor, session.dump(since=self._stored_events), sync=sync)
        self._stored_events = session.events

    def restore(self, session: AggregatorSession) -> None:
        """Restore the stored state into a new session, dropping a last message that a crash left incomplete.

        Raises:
            SecAggError: If the stored session does not match, for example because the roster has been replaced.
        """
        events = self._events.read_bytes()
        valid_bytes = complete_prefix_length(events)
        if valid_bytes < len(events):
            os.truncate(self._events, valid_bytes)
        vector = np.fromfile(self._sum, session.config.ring.dtype)
        replay(session, events[:valid_bytes], vector)
        self._stored_events = session.events
