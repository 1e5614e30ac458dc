"""Start and track queued Flower apps, for the run controller. Apps have no journal, so their state is SuperLink's.

Without a journal, an app cannot be resumed: if its ServerApp crashes, the run fails. ``fl run resume`` restarts it from
the beginning.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from sqlalchemy import select

from fl.errors import FLError, InputError, UnreachableError
from server.scheduler.transitions import Transitions
from server.store.tables import Run

if TYPE_CHECKING:
    from fl.flower.wire.control import Control, FlowerRun

BUNDLE = "app.fab"
"""File name of the app bundle in the run's directory."""
FILES = "files"
"""Subdirectory of the run's directory in which the ServerApp runs and writes its output."""
CHECK_INTERVAL_S = 1.0


class Apps:
    """The part of the run controller that handles runs of kind ``app``.

    Args:
        transitions: Applies state transitions.
        runs: Directory of all runs.
        folders: Directory in which a ServerApp looks up its output folder by Flower run ID.
        superlink: Returns a client for SuperLink.
        now: The clock.
    """

    def __init__(
        self,
        transitions: Transitions,
        runs: Path,
        folders: Path,
        superlink: Callable[[], Control],
        *,
        now: Callable[[], float],
    ) -> None:
        self._transitions, self._runs, self._folders = transitions, runs, folders
        self._superlink, self._now = superlink, now
        self._checked_s: dict[int, float] = {}

    def step(self, run: Run) -> None:
        """Reconcile an active app's state with SuperLink.

        Raises:
            UnreachableError: If SuperLink does not respond.
        """
        if run.state == "interrupted" or self._now() - self._checked_s.get(run.number, 0.0) < CHECK_INTERVAL_S:
            return
        self._checked_s[run.number] = self._now()
        found = self._find_unclaimed(run) if run.flower_run is None else self._flower_run_of(run)
        if found is not None and run.flower_run is None:  # the controller crashed during submission
            self._record_flower_run(run, found.run_id)
        if run.state in ("stopping", "pausing"):
            self._end(run, found)
        elif found is None and run.flower_run is None:
            self._transitions.move(run, "died", "the controller was restarted")
        elif found is None:
            self._transitions.move(run, "fail", "SuperLink no longer has this run")
        elif found.is_finished:
            self._finish(run, found)
        elif found.status == "running" and run.state == "starting":
            self._transitions.move(run, "began")

    def start(self, run: Run) -> None:
        """Submit an app to SuperLink.

        Raises:
            UnreachableError: If SuperLink does not respond. The app's state is unchanged.
        """
        control = self._superlink()
        orphan = self._find_unclaimed(run) if run.state == "interrupted" else None
        if orphan is not None:  # an earlier submission succeeded, but its response was lost
            with contextlib.suppress(InputError):
                control.stop(orphan.run_id)
        if not self._transitions.move(run, "start", lives=run.lives + 1, flower_run=None):
            return
        try:
            app = (self._runs / run.name / BUNDLE).read_bytes()
            started = control.start_run(app, json.loads(run.config))
        except UnreachableError as err:
            self._transitions.move(run, "died", err.message)
        except FLError as err:
            self._transitions.move(run, "fail", err.message)
        except OSError as err:
            self._transitions.move(run, "fail", f"cannot read its {BUNDLE}: {err.strerror or err}")
        else:
            self._record_flower_run(run, started)

    def _end(self, run: Run, found: FlowerRun | None) -> None:
        if found is None or found.is_finished:
            self._transitions.move(run, "ended", run.reason)
            return
        with contextlib.suppress(InputError):  # already finished
            self._superlink().stop(found.run_id)

    def _finish(self, run: Run, found: FlowerRun) -> None:
        if found.state == "completed":
            self._transitions.move(run, "complete")
        elif found.state == "stopped":  # stopped locally, bypassing the control plane
            if self._transitions.move(run, "stop", "it was stopped in SuperLink"):
                self._transitions.move(run, "ended", run.reason)
        else:
            self._transitions.move(run, "fail", found.details or "its ServerApp failed; fl run log shows why")

    def _flower_run_of(self, run: Run) -> FlowerRun | None:
        try:
            return self._superlink().run(int(run.flower_run or 0))
        except UnreachableError:
            raise
        except (FLError, KeyError):  # a SuperLink with a new database
            return None

    def _find_unclaimed(self, run: Run) -> FlowerRun | None:
        """Find an unfinished Flower run with this app and run config that belongs to no other run."""
        found = [
            flower_run
            for flower_run in self._superlink().runs()
            if not flower_run.is_finished
            and flower_run.app == run.title
            and dict(flower_run.config) == json.loads(run.config)
        ]
        with self._transitions.store.read() as session:
            others = set(session.scalars(select(Run.flower_run).where(Run.number != run.number)))
        return next((flower_run for flower_run in found if str(flower_run.run_id) not in others), None)

    def _record_flower_run(self, run: Run, flower_run: int) -> None:
        self._link(run.name, flower_run)
        with self._transitions.store.write() as session:
            session.get_one(Run, run.number).flower_run = run.flower_run = str(flower_run)

    def _link(self, name: str, flower_run: int) -> None:
        """Link the output folder under the Flower run ID. If the link comes too late, the ServerApp creates its own."""
        files = self._runs / name / FILES
        with contextlib.suppress(OSError):  # the next write reports a full disk
            files.mkdir(exist_ok=True)
            self._folders.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._folders / str(flower_run)).symlink_to(files)
