"""Runs as Flower's CLI shows them: a run's number is its run ID, and its project is its federation.

Flower's own run ID is not used, because a queued run has none and every restart gets a new one.
"""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import TYPE_CHECKING

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.config.names import printable
from fl.errors import InputError
from fl.journal.app_run import BUNDLE
from fl.report.condition import headline
from server.scheduler.states import State
from server.store.tables import Run, Use
from server.views.page import MAX_PAGE_SIZE, NotFoundError, Visible, restrict
from server.views.run.runs import run_row
from server.views.run.waits import waits
from server.views.usage import of_run

if TYPE_CHECKING:
    from fl.flower.wire.control_server import ListedRun

FEDERATION_PREFIX = "@fedfleet/"
MAX_RUN_NUMBER = 2**31 - 1

STATUSES: dict[State, str] = {
    "queued": "pending",
    "starting": "starting",
    "running": "running",
    "interrupted": "starting",
    "pausing": "running",
    "paused": "pending",
    "stopping": "running",
    "stopped": "stopped",
    "failed": "failed",
    "completed": "completed",
}
"""Flower's closest status for each state. A run's details give the exact state."""


def federation_of(project: str) -> str:
    """Return the federation ID of a project."""
    return FEDERATION_PREFIX + project


def project_of(federation: str) -> str:
    """Return the project that a federation ID names.

    Raises:
        InputError: If the ID is not one of the centre's.
    """
    if not federation.startswith(FEDERATION_PREFIX):
        raise InputError(f"no federation {federation[:80]!r}", hint=f"use --federation {federation_of('PROJECT')}")
    return federation.removeprefix(FEDERATION_PREFIX)


def find_by_id(session: Session, run_id: int, visible: Visible) -> Run:
    """Return the run with an ID that ``flwr`` shows.

    Raises:
        NotFoundError: If the run does not exist or is not visible; the two cases are indistinguishable.
    """
    query = restrict(select(Run).where(Run.number == run_id), visible)
    run = session.scalar(query) if run_id <= MAX_RUN_NUMBER else None
    if run is None:
        raise NotFoundError(f"no run {run_id}", hint="flwr list")
    return run


def newest(session: Session, limit: int | None, visible: Visible) -> list[Run]:
    """Return the newest visible runs, at most ``MAX_PAGE_SIZE``.

    Raises:
        InputError: If the limit is out of range.
    """
    if limit is not None and not 1 <= limit <= MAX_PAGE_SIZE:
        raise InputError(f"--limit is {limit}, must be 1 to {MAX_PAGE_SIZE}", hint="show an older run with --run-id")
    query = restrict(select(Run), visible).order_by(Run.number.desc()).limit(limit or MAX_PAGE_SIZE)
    return list(session.scalars(query))


def describe(session: Session, run: Run, runs_directory: Path, now_s: float) -> ListedRun:
    """Describe a run for ``flwr list``."""
    from fl.flower.wire.control_server import ListedRun

    usage, is_app = of_run(session, run), run.is_app
    row = run_row(run, now_s, waits(session, now_s, [run]).get(run.number))
    version = _app_version(runs_directory / run.name / BUNDLE) if is_app else "run-file"
    return ListedRun(
        run_id=run.number,
        federation=federation_of(run.project),
        app=_without_markup(run.title if is_app else f"fedfleet/{run.title}"),
        version=_without_markup(version),
        digest=run.app_digest,
        status=STATUSES[run.state],  # type: ignore[index]
        details=printable(f"{run.name}: {headline(row.label, row.words)}", 2000),
        submitted_by=run.submitted_by,
        submitted_s=run.submitted_s,
        started_s=session.scalar(select(func.min(Use.from_s)).where(Use.run == run.number)),
        finished_s=run.finished_s,
        received_bytes=usage.up_bytes,
        sent_bytes=usage.down_bytes or 0,
        clientapp_s=usage.wall_s,
    )


@functools.lru_cache(maxsize=MAX_PAGE_SIZE)
def _app_version(bundle: Path) -> str:
    from fl.flower.wire.control_server import app_version

    return app_version(bundle)


def _without_markup(text: str) -> str:
    """Replace unusual characters, because ``flwr list`` interprets these cells as Rich markup."""
    return re.sub(r"[^\w./+-]", "_", text)
