"""Record a simulated Flower app in an ordinary journal, with the Grid layer and hooks of a deployed app."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from flwr.app import Context

from fl.errors import FLError, RunError, StorageError, cause_of
from fl.flower.apps import hooks
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.recorder import Recorder
from fl.journal import app_run, events
from fl.journal.event_log import Journal
from simulations.engine.flower.grid import InProcessGrid
from simulations.engine.flower.project import App
from simulations.scenario import SIMULATION

NOT_RESUMABLE = "a simulated Flower app cannot be resumed"


def create_journal(directory: Path, app: App, *, sites: int, seed: int, node_config: Mapping[str, Any]) -> Journal:
    """Create the journal. Unlike a deployed app's, it has the seed, by which reports group repeated runs.

    Raises:
        JournalError: If the directory is not empty.
        StorageError: If a write fails.
    """
    settings = app_run.AppRun(app=app.project.name if app.project else "app", run_config=dict(app.run_config))
    config = {
        "run": {"name": settings.app.rpartition("/")[2], "rounds": 0, "seed": seed},
        app_run.KEY: dataclasses.asdict(settings),
        SIMULATION: {"population": {"sites": sites}, "node_config": dict(node_config)},
    }
    return Journal.create(directory, config, durable=False)


def record(
    journal: Journal, grid: InProcessGrid, serve: Callable[[AppGrid], Context], *, context: Context | None = None
) -> Context:
    """Run a ServerApp on a recording Grid, and end the journal with the outcome.

    A run in which every reply was an error is journaled as failed but does not raise, as without a journal.
    ``context`` is the one that ``serve`` uses, so that a model in its state is stored even if the app fails.
    """
    journal.append(events.RunStarted(pid=os.getpid(), host=socket.gethostname()))
    journal.append(events.ResumeDisabled(reason=NOT_RESUMABLE))
    recorder = Recorder(grid, journal)
    try:
        with hooks.observing(recorder):
            context = serve(recorder)
        try:
            recorder.finish(context)
        except RunError as err:
            if sum(map(len, grid.errors.values())) < grid.answered:
                raise
            journal.append(events.RunEnded(status="failed", reason=err.message_with_hint, cause=err.cause))
            return context
    except BaseException as err:
        with contextlib.suppress(StorageError):  # the first error explains more
            if context is not None:
                recorder.salvage(context)
            journal.append(_ended_by(err))
        raise
    rounds = journal.state.committed_rounds
    journal.append(events.RunEnded(status="completed", reason=f"{rounds} round{'s' * (rounds != 1)}"))
    return context


def _ended_by(err: BaseException) -> events.RunEnded:
    if isinstance(err, KeyboardInterrupt):
        return events.RunEnded(status="stopped", reason="interrupted")
    reason = err.message_with_hint if isinstance(err, FLError) else f"{type(err).__name__}: {err}"
    return events.RunEnded(status="failed", reason=reason, cause=cause_of(err))
