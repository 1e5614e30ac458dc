"""Reads the log of a run's ServerApp incrementally from SuperLink, for the API and the dashboard."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Protocol

from fl.errors import FLError, UnreachableError
from server.home import Home
from server.scheduler.app_submissions import submissions_of

if TYPE_CHECKING:
    from fl.flower.wire.control import Control

WAIT_S = 2.0


class Reader(Protocol):
    """Reads a run's log: ``read`` bound to a state directory, or the result of ``from_control_plane``."""

    def __call__(self, name: str, flower_run: str | None, *, after: float = 0.0) -> tuple[str, float, bool]:
        """See ``read``."""


def read(home: Home, name: str, flower_run: str | None, *, after: float = 0.0) -> tuple[str, float, bool]:
    """Return a run's log output since a timestamp; for a Flower app, that of all its attempts.

    Args:
        home: The centre's state directory.
        name: The run's name.
        flower_run: Flower's run id of the current or last attempt.
        after: The Unix time returned by the previous call; 0 for the whole log.

    Returns:
        The text, the ``after`` value for the next call, and whether the run has finished.

    Raises:
        UnreachableError: If SuperLink is not running or no longer has the run.
    """
    attempts = submissions_of(home.run_folders, name) or ([(0.0, int(flower_run))] if flower_run else [])
    if not attempts:
        raise UnreachableError(f"run {name} has not started, so it has no log", hint=f"fl run show {name}")
    output, latest_s = "", after
    with home.connect() as control:
        run = control.run(attempts[-1][1])
        for number, (started_s, attempt) in enumerate(attempts):
            is_last = number == len(attempts) - 1
            if not is_last and attempts[number + 1][0] < after:
                continue
            text, last_line_s = _read_attempt(control, attempt, after)
            if text and number and after < started_s:
                output += f"--- restart {number} of run {name} ---\n"
            output, latest_s = output + text, max(latest_s, last_line_s)
    return output, latest_s, not output and bool(run and run.is_finished)


def _read_attempt(control: Control, flower_run: int, after: float) -> tuple[str, float]:
    # SuperLink blocks until there is new output or the run ends, so use a short timeout.
    with contextlib.suppress(FLError):
        for chunk in control.log(flower_run, after=after, silence_s=WAIT_S):
            return chunk
    return "", after


def from_control_plane(home: Home, url: str) -> Reader:
    """Return a reader for API replicas: it calls the main control plane, because only that can reach SuperLink.

    Args:
        home: The shared state directory, which contains the local operator's token.
        url: The URL of that control plane.
    """

    def read(name: str, flower_run: str | None, *, after: float = 0.0) -> tuple[str, float, bool]:
        from server.client import Client

        with Client.of_home(home.path, at=url) as client:
            found = client.log(name, after=after)
        return found.text, found.after, found.is_finished

    return read
