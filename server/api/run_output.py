"""Reads the log of a run's ServerApp incrementally from SuperLink, for the API and the dashboard."""

from __future__ import annotations

import contextlib
from typing import Protocol

from fl.errors import FLError, UnreachableError
from server.home import Home

WAIT_S = 2.0


class Reader(Protocol):
    """Reads a run's log: ``read`` bound to a state directory, or the result of ``from_control_plane``."""

    def __call__(self, name: str, flower_run: str | None, *, after: float = 0.0) -> tuple[str, float, bool]:
        """See ``read``."""


def read(home: Home, name: str, flower_run: str | None, *, after: float = 0.0) -> tuple[str, float, bool]:
    """Return a run's log output since a timestamp.

    Args:
        home: The centre's state directory.
        name: The run's name, for errors.
        flower_run: Flower's run id of the current or last attempt.
        after: The Unix time returned by the previous call; 0 for the whole log.

    Returns:
        The text, the ``after`` value for the next call, and whether the run has finished.

    Raises:
        UnreachableError: If SuperLink is not running or no longer has the run.
    """
    if not flower_run:
        raise UnreachableError(f"run {name} has not started, so it has no log", hint=f"fl run show {name}")
    with home.connect() as control:
        run = control.run(int(flower_run))
        # SuperLink blocks until there is new output or the run ends, so use a short timeout.
        with contextlib.suppress(FLError):
            for text, latest in control.log(int(flower_run), after=after, silence_s=WAIT_S):
                return text, latest, False
        return "", after, bool(run and run.is_finished)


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
