"""Reads the log of a run's ServerApp incrementally, for the API and the dashboard."""

from __future__ import annotations

import functools
import inspect
import time
from typing import Protocol

from fl.errors import UnreachableError
from fl.journal import run_log
from server import run_logs
from server.home import Home
from server.views.run.run_log import as_text

WAIT_S = 2.0
"""How long a read waits for new output of a running ServerApp."""
POLL_S = 0.1


class Reader(Protocol):
    """Reads a run's log: ``read`` bound to a state directory, or the result of ``from_control_plane``."""

    def __call__(self, name: str, flower_run: str | None, *, after: float = 0.0) -> tuple[str, float, bool]:
        """See ``read``."""


def with_timestamps(reader: Reader) -> Reader:
    """Return a reader whose lines start with their time. A program's own reader need not have that option."""
    has_option = "timestamps" in inspect.signature(reader).parameters
    return functools.partial(reader, timestamps=True) if has_option else reader  # type: ignore[call-arg]


def read(
    home: Home, name: str, flower_run: str | None, *, after: float = 0.0, timestamps: bool = False
) -> tuple[str, float, bool]:
    """Return the output of all of a run's attempts since a timestamp.

    Args:
        home: The centre's state directory.
        name: The run's name.
        flower_run: Flower's run id of the current or last attempt.
        after: The Unix time returned by the previous call; 0 for the whole log.
        timestamps: Whether each line starts with its time in UTC.

    Returns:
        The text, the ``after`` value for the next call, and whether the log has ended unless the run is restarted.

    Raises:
        UnreachableError: If the run has not started.
        StorageError: If the log cannot be read.
    """
    # Finding the earlier attempts in SuperLink is slow, and the upgrade of the store has copied their logs.
    attempts = [int(flower_run)] if flower_run else []
    deadline = time.monotonic() + WAIT_S
    while True:
        is_open = run_log.is_being_written(home.runs / name)  # before the read, so that the last lines are not missed
        lines = run_logs.read(home, name, after_us=round(after * 10**6), flower_runs=attempts)
        if lines:
            return as_text(lines, timestamps=timestamps), lines[-1].at_us / 10**6, False
        if not flower_run and not after:
            raise UnreachableError(f"run {name} has not started, so it has no log", hint=f"fl run show {name}")
        if not is_open or time.monotonic() > deadline:
            return "", after, not is_open
        time.sleep(POLL_S)


def from_control_plane(home: Home, url: str) -> Reader:
    """Return a reader for API replicas, which asks the main control plane for a log that only SuperLink has.

    SuperLink's SQLite file must not be opened from another host.

    Args:
        home: The shared state directory, which contains the local operator's token.
        url: The URL of that control plane.
    """

    def read_or_forward(
        name: str, flower_run: str | None, *, after: float = 0.0, timestamps: bool = False
    ) -> tuple[str, float, bool]:
        if run_logs.is_stored(home, name):
            return read(home, name, flower_run, after=after, timestamps=timestamps)
        from server.client import Client

        with Client.of_home(home.path, at=url) as client:
            found = client.log(name, after=after, timestamps=timestamps)
        return found.text, found.after, found.is_finished

    return read_or_forward
