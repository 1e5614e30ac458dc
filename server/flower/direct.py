"""Adapter for the ``server.runs`` functions of release 0.1.0, which submit runs to SuperLink without the scheduler.

Such a run exists only in its journal and is not restarted after a crash. New programs use ``fl.Client``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from fl.errors import BusyError, FLError, InputError, JournalError, RunError, UnreachableError
from fl.journal import events
from fl.journal.event_log import Journal, Reader, load_state, read
from fl.journal.state import Record
from fl.system.files import Lock
from server import journals
from server.flower import fab
from server.flower.runs import JOURNAL_KEY, build_app, journal_of, submit_run
from server.journals import Listed

if TYPE_CHECKING:
    from fl.flower.wire.control import Control, FlowerRun

UNAVAILABLE_TIMEOUT_S = 90.0
"""How long SuperLink may be unavailable, for example while it restarts."""
POLL_INTERVAL_S = 1.0
TICK_S = 0.2
STOP_WITHIN_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class Submitted:
    """A submitted run: Flower's run ID, the journal, and the number of lines that the journal had at submission."""

    run_id: int
    journal: Path
    lines: int


def submit_app(control: Control, directory: Path, options: list[str], *, secagg: Path | None = None) -> int:
    """Submit a Flower app with ``key=value`` overrides of its run config, and return Flower's run ID."""
    content, _, config = fab.prepared(directory, fab.parse_overrides(options), secagg=secagg)
    return control.start_run(content, config)


def submit(control: Control, journal: Path, *, secagg: Path | None = None, beside: Path | None = None) -> Submitted:
    """Start or resume a journal's run; ``beside`` is the directory of a custom task's module."""
    app, lines = build_app(journal, beside), len(read(journal))
    return Submitted(submit_run(control, journal, app, secagg=secagg), journal, lines)


def resume(control: Control, journal: Path, *, secagg: Path | None = None) -> Submitted:
    """Resume a run that is neither complete (``JournalError``) nor running (``BusyError``)."""
    if load_state(journal).status == "completed":
        raise JournalError(f"the run of {journal} is complete", hint=f"fl run report {shlex.quote(str(journal))}")
    for run in control.runs():
        if journal_of(run, journal.resolve().parent.parent) == journal.resolve() and not run.is_finished:
            try:  # Flower needs a minute to notice a dead ServerApp; the journal's lock shows it at once
                with Lock(journal / "lock"), contextlib.suppress(InputError):
                    control.stop(run.run_id)
            except BusyError as err:
                raise BusyError(f"{journal} is running", hint=f"fl run stop {journal.name}") from err
    return submit(control, journal, secagg=secagg)


def follow(control: Control, submitted: Submitted, *, tick: Callable[[], None]) -> Iterator[Record]:
    """Yield the journal's records until the run ends, calling ``tick`` between reads; ``RunError`` if it fails."""
    reader, end_event = Reader(submitted.journal), None
    for run in _poll(control, submitted.run_id):  # polled before the read, so that the last lines are not missed
        for record in reader.more():
            yield record
            if isinstance(record.event, events.RunEnded) and record.seq >= submitted.lines:
                end_event = record.event
        if end_event or (run and run.is_finished):
            break
        tick()
        time.sleep(TICK_S)
    if end_event is None or end_event.status != "completed":
        reason = end_event.reason if end_event else (run.details if run else "") or "its ServerApp ended"
        status = end_event.status if end_event else run.state if run else "failed"
        raise RunError(
            f"run {submitted.journal.name} {status}: {reason}",
            hint=f"fl run resume {shlex.quote(str(submitted.journal))}",
        )


def follow_log(control: Control, run_id: int, write: Callable[[str], object]) -> FlowerRun:
    """Write the ServerApp's output until the run ends, also across a restart of SuperLink."""
    after, states = 0.0, _poll(control, run_id)
    while True:
        try:
            for text, after in control.log(run_id, after=after):  # noqa: B007, B020
                write(text)
        except UnreachableError:
            time.sleep(POLL_INTERVAL_S)
        if (run := next(states)) and run.is_finished:
            return run


def stop(control: Control, run_id: int, journal: Path | None) -> None:
    """Stop a run and record that in its journal; ``BusyError`` if its ServerApp does not exit in time."""
    control.stop(run_id)
    deadline = time.monotonic() + STOP_WITHIN_S
    while journal is not None:
        try:
            with Journal(journal) as opened:
                if opened.state.ended is None:
                    opened.append(events.RunEnded(status="stopped", reason="fl run stop"))
            return
        except BusyError:
            if time.monotonic() > deadline:
                raise
            time.sleep(TICK_S)


def listed(runs: Path, control: Control | None) -> list[Listed]:
    """List all runs with a journal in ``runs`` and all Flower apps in SuperLink, newest first."""
    flower = list(reversed(control.runs())) if control else []
    by_journal = {journal_of(run, runs.resolve().parent): run for run in flower}
    found = [
        Listed(str(run.run_id), run.app, run.state, "", run.pending_at, run.run_id, None)
        for run in flower
        if not run.config.get(JOURNAL_KEY)
    ]
    for entry in journals.listed(runs):
        assert entry.journal
        run = by_journal.get(entry.journal.resolve())
        found.append(
            journals.read(entry.journal, flower_run=run.run_id, is_alive=not run.is_finished) if run else entry
        )
    return sorted(found, key=lambda run: run.started, reverse=True)


def find(reference: str, runs: Path, control: Control | None) -> Listed:
    """Find a run by its name, its directory or Flower's run ID."""
    return journals.find(reference, listed(runs, control))


def _poll(control: Control, run_id: int) -> Iterator[FlowerRun | None]:
    """Yield the run's last known state, asking SuperLink at most every ``POLL_INTERVAL_S``."""
    run, polled_at, responded_at = None, float("-inf"), time.monotonic()
    while True:
        if (now := time.monotonic()) - polled_at >= POLL_INTERVAL_S:
            try:
                run, responded_at = control.run(run_id), now
            except FLError:  # SuperLink is restarting, or its database is locked
                if now - responded_at > UNAVAILABLE_TIMEOUT_S:
                    raise
            polled_at = time.monotonic()
        yield run
