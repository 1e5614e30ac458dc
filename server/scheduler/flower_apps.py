"""Start and track the Flower apps that have no journal, for the run controller. Their state is SuperLink's.

No new run lacks one; these are stored runs, which keep their kind when they are resumed. If such an app's
ServerApp crashes, the run fails, and ``fl run resume`` restarts it from the beginning.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from fl.errors import FLError, InputError, StorageError, UnreachableError
from fl.flower.wire.control import FailedError
from server.scheduler import space
from server.scheduler.app_submissions import AppSubmissions, find_flower_run
from server.scheduler.launches import Launches
from server.scheduler.transitions import Transitions
from server.store.tables import Run

if TYPE_CHECKING:
    from fl.flower.wire.control import Control, FlowerRun

CHECK_INTERVAL_S = 1.0
_RETRY_S = 10.0


class Apps:
    """The part of the run controller that handles runs without a journal.

    Args:
        transitions: Applies state transitions.
        runs: Directory of all runs.
        folders: Directory in which a ServerApp looks up its output folder by Flower run ID.
        superlink: Returns a client for SuperLink.
        launches: Notices a ServerApp that could not start.
        now: The clock.
    """

    def __init__(
        self,
        transitions: Transitions,
        runs: Path,
        folders: Path,
        superlink: Callable[[], Control],
        launches: Launches,
        *,
        now: Callable[[], float],
    ) -> None:
        self._transitions, self._superlink, self._now = transitions, superlink, now
        self._submissions = AppSubmissions(transitions.store, runs, folders, superlink)
        self._launches = launches
        self._checked_s: dict[int, float] = {}
        self._failed_s: dict[int, list[float]] = {}
        """The times of each run's consecutive failed submissions."""

    def step(self, run: Run) -> None:
        """Reconcile an active app's state with SuperLink.

        Raises:
            UnreachableError: If SuperLink does not respond.
        """
        if run.state == "interrupted" or abs(self._now() - self._checked_s.get(run.number, 0.0)) < CHECK_INTERVAL_S:
            return
        self._checked_s[run.number] = self._now()
        if run.flower_run is None:  # the controller crashed during submission
            unfinished = (found.run_id for found in self._superlink().runs() if not found.is_finished)
            if linked := [run_id for run_id in unfinished if self._submissions.is_linked(run, run_id)]:
                self._transitions.set(run, flower_run=str(linked[0]))
        found = None if run.flower_run is None else find_flower_run(self._superlink(), run)
        if run.state in ("stopping", "pausing"):
            self._end(run, found)
        elif run.flower_run is None:
            self._transitions.move(run, "died", "the controller was restarted")
        elif found is None:
            self._transitions.move(run, "fail", "SuperLink no longer has this run")
        elif found.is_finished:
            self._finish(run, found)
        elif found.status == "running" and run.state == "starting":
            self._transitions.move(run, "began")
        elif run.state == "starting" and (reason := self._launches.stop_if_failed(run)):
            self._transitions.move(run, "fail", reason)

    def start(self, run: Run) -> None:
        """Submit an app to SuperLink.

        Raises:
            UnreachableError: If SuperLink does not respond. The app's state is unchanged.
        """
        failed_s = self._failed_s.get(run.number, []) if run.state == "interrupted" else []
        if failed_s and abs(self._now() - failed_s[-1]) < _RETRY_S:
            return
        self._superlink().runs()
        if not self._transitions.move(run, "start", lives=run.lives + 1, flower_run=None):
            return
        self._launches.begin(run)
        try:
            started = self._submissions.submit(run)
        except UnreachableError as err:
            self._transitions.move(run, "died", err.message)
        except (FailedError, StorageError) as err:  # as on a full disk
            failed_s = self._failed_s[run.number] = [*failed_s, self._now()]
            has_timed_out = failed_s[-1] - failed_s[0] >= space.wait_s(run)
            self._transitions.move(run, "fail" if has_timed_out else "died", err.message)
        except FLError as err:
            self._transitions.move(run, "fail", err.message)
        else:
            self._failed_s.pop(run.number, None)
            self._transitions.set(run, flower_run=str(started))

    def _end(self, run: Run, found: FlowerRun | None) -> None:
        if found is None or found.is_finished:
            self._transitions.move(run, "ended", run.reason)
            return
        with contextlib.suppress(InputError):  # already finished
            self._superlink().stop(found.run_id)

    def _finish(self, run: Run, found: FlowerRun) -> None:
        if found.state == "completed":
            self._transitions.move(run, "complete")
        elif found.state == "stopped":
            self._transitions.stop(run, "it was stopped in SuperLink")
        else:
            self._transitions.move(run, "fail", found.details or "its ServerApp failed; fl run log shows why")
