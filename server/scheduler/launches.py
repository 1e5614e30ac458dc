"""Notices the ServerApps that failed before they could tell SuperLink, which would launch them again without end."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from fl.errors import InputError
from fl.flower import launchers
from server.store.tables import Run

if TYPE_CHECKING:
    from fl.flower.wire.control import Control


class Launches:
    """Attributes a launcher's failure to each run that was starting at the time, because they all use that launcher.

    Args:
        directory: SuperLink's directory.
        superlink: Returns a client for SuperLink.
    """

    def __init__(self, directory: Path, superlink: Callable[[], Control]) -> None:
        self._directory = directory
        self._superlink = superlink
        self._inherited = launchers.last_failure(directory)
        self._known: dict[int, launchers.LaunchFailure | None] = {}
        """By run, the latest failure before its submission."""

    def begin(self, run: Run) -> None:
        """Call this just before a run is submitted."""
        self._known[run.number] = launchers.last_failure(self._directory)

    def stop_if_failed(self, run: Run) -> str:
        """Stop the Flower run of a run that has not begun, if a launch has failed since, and return the reason.

        Raises:
            UnreachableError: If SuperLink does not respond.
        """
        failure = launchers.last_failure(self._directory)
        if failure is None or failure == self._known.get(run.number, self._inherited) or run.flower_run is None:
            return ""
        with contextlib.suppress(InputError):  # already finished
            self._superlink().stop(int(run.flower_run))
        return f"its ServerApp could not start: {failure.cause}; the centre's superlink/serverapp.log has the traceback"
