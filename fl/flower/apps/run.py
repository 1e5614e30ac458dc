"""Runs or resumes a Flower app in the ServerApp process, with its journal open."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import socket
import threading
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid

from fl import console
from fl.aggregation.waiting.suspension import SuspendedError
from fl.errors import ProcessError, RunError, StorageError, cause_of
from fl.flower.approvals import await_sites
from fl.flower.apps import app_copy, process, requirements, seed
from fl.flower.apps.client_state import ClientStates
from fl.flower.apps.delivery import Delivery
from fl.flower.apps.exits import handling_exit
from fl.flower.apps.recorder import Recorder
from fl.flower.apps.resume.files import starting_empty
from fl.flower.apps.resume.replay import Replay
from fl.journal import app_run, app_sites, events, live, reconnecting
from fl.journal.event_log import Journal

MAX_REASON_CHARS = 2000


def run_with_journal(
    directory: Path, grid: Grid, context: Context, call: Callable[[Grid, Context], Context] | None = None
) -> Context:
    """Run an app, replaying the calls that an earlier process recorded.

    Args:
        directory: The run's journal.
        grid: Flower's Grid.
        context: The app's context.
        call: Imports and runs the ServerApp in this process; by default, from the run's own copy of the app.
            Not used for an uploaded app.

    Raises:
        RunError: If the app failed or diverged. The journal records the reason.
        ProcessError, StorageError: If the run was interrupted, and the scheduler should restart it.
    """
    settings = app_run.AppRun.load(directory)
    if settings is None:
        raise RunError(f"{directory} is the journal of a run file, not of a Flower app")
    with live.marking_full(directory), Journal(directory) as journal:
        if journal.state.status == "completed":
            return context
        permitted = _permitted_sites(directory, settings.sites)
        lock = threading.RLock()
        delivery = Delivery(grid, permitted, ClientStates(journal, lock))
        replay = Replay(delivery, journal, limit_bytes=settings.replay_limit_bytes)
        recorder = Recorder(replay, journal, lock)
        reconnecting.take_absent(directory, console.say)
        # Before RunStarted, so that an app that only waited has not started, and survives a restore from a backup.
        started = events.RunStarted(pid=os.getpid(), host=socket.gethostname())
        try:
            await_sites(delivery, journal)
        except SuspendedError:
            return context
        except Exception:
            journal.append(started)
            with _record_end(journal):
                raise
        journal.append(started)
        with _record_end(journal), starting_empty(directory.resolve()):
            recorder.report_replay(replay.is_replaying)
            requirements.check(delivery, journal, (journal.directory / app_run.BUNDLE).read_bytes())
            secret = seed.load_or_create(directory)
            try:
                if settings.is_confined:
                    from fl.flower.apps.confinement.confined import run_confined

                    context = run_confined(recorder, context, directory, secret)
                else:
                    context = _run_here(recorder, context, directory.resolve(), secret, call)
            except (ProcessError, StorageError):
                raise
            except Exception:
                _check_layers(delivery, replay, recorder)  # their errors are the real cause of the app's exception
                recorder.salvage(context)
                raise
            _check_layers(delivery, replay)
            replay.finish()
            recorder.finish(context)
    return context


def _run_here(
    grid: Recorder, context: Context, directory: Path, secret: bytes, call: Callable[[Grid, Context], Context] | None
) -> Context:
    """Run the app in this process. Its source stays until its threads and exit handlers have finished."""
    bundle, files = (directory / app_run.BUNDLE).read_bytes(), directory / app_run.FILES
    os.chdir(files)
    call = call or functools.partial(app_copy.serve, bundle, files / app_copy.APP)
    atexit.register(app_copy.remove_sources, bundle, files)
    try:
        with handling_exit():
            return process.run_app(grid, context, secret, call)
    except BaseException:
        atexit.unregister(app_copy.remove_sources)  # a restarted process may be using the source by then
        raise


def _permitted_sites(directory: Path, submitted: Collection[str] | None) -> Callable[[], Collection[str] | None]:
    """Return a function that gives the current list of sites, and parses it only after the scheduler replaced it."""

    @functools.lru_cache(maxsize=1)
    def load(_version: object) -> Collection[str] | None:
        return submitted if (sites := app_sites.load(directory)) is None else sites

    def current() -> Collection[str] | None:
        try:
            status = (directory / app_sites.FILE).stat()
        except OSError:
            return load.__wrapped__(None)
        return load((status.st_ino, status.st_mtime_ns, status.st_size))

    return current


def _check_layers(*layers: Delivery | Replay | Recorder) -> None:
    """Raise the first error of a layer, because the app may have caught it."""
    for layer in layers:
        layer.check()


@contextlib.contextmanager
def _record_end(journal: Journal) -> Iterator[None]:
    """End the run in its journal, unless it was interrupted: the scheduler restarts a run that has no end."""
    try:
        yield
    except (ProcessError, StorageError):
        raise
    except Exception as err:
        reason = process.failure_reason(err)[:MAX_REASON_CHARS]
        journal.append(events.RunEnded(status="failed", reason=reason, cause=cause_of(err)))
        raise
    journal.append(events.RunEnded(status="completed", reason=""))
