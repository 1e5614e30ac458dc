"""The centre's free disk space, compared with what its unfinished runs still have to write.

The status, the dashboard, notifications and ``/metrics`` all show the result of ``disk_space``.
"""

from __future__ import annotations

import dataclasses
import itertools
import shutil
from pathlib import Path

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.console import human_bytes
from fl.errors import FLError
from fl.journal.app_run import REPLAY, AppRun, output_directory
from fl.journal.checkpoint import model_path
from fl.journal.event_log import EVENTS
from fl.runfile.sections import JournalConfig
from fl.system.files import disk
from server.home import Home
from server.scheduler.states import ACTIVE
from server.store.tables import Round, Run
from server.views.run import app_files
from server.views.site.condition import Level

MAX_RUNS = 256
"""The most runs whose needs are summed; also the highest ``control.max_concurrent_runs``."""
RECENT_ROUNDS = 5
_MAX_FILES = 20_000


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DiskSpace:
    """One file system of the state directory."""

    name: str
    """``state``, or the subdirectory that is on a file system of its own: ``runs``, ``models``, ``superlink``…"""
    free_bytes: int
    total_bytes: int
    needed_bytes: int
    """An estimate of what the runs that have started still have to write there."""
    level: Level
    words: str
    advice: str
    """Empty if there is enough space."""


def disk_space(session: Session, home: Home) -> tuple[DiskSpace, ...]:
    """Return the space of each file system that holds a part of the state directory."""
    volumes: dict[int, tuple[str, Path]] = {}
    runs_device = None
    for path in (home.path, home.runs, home.models, home.superlink, home.path / "files"):
        try:
            device = path.stat().st_dev
        except OSError:
            continue
        volumes.setdefault(device, ("state" if path == home.path else path.name, path))
        runs_device = device if path in (home.path, home.runs) else runs_device
    has_started = Run.state.in_(sorted(ACTIVE)) | ((Run.state == "queued") & (Run.lives > 0))
    runs = session.scalars(select(Run).where(has_started).order_by(Run.number).limit(MAX_RUNS)).all()
    needed_bytes = sum(remaining_bytes(session, run, home.runs / run.name) for run in runs)
    return tuple(
        _describe(name, path, needed_bytes if device == runs_device else 0) for device, (name, path) in volumes.items()
    )


def remaining_bytes(session: Session, run: Run, journal: Path) -> int:
    """Estimate how much a run's directory still grows at its peak, from the sizes of its recent rounds."""
    is_recent = (Round.run == run.number) & (Round.number >= run.rounds_done - RECENT_ROUNDS)
    received, cohort = session.execute(
        select(func.max(Round.received_bytes), func.max(Round.cohort)).where(is_recent)
    ).one()
    model = model_path(journal, run.rounds_done)
    model_bytes = disk.size_bytes(model)
    # Until a round is complete, assume that each site of its cohort uploads as much as the model.
    updates_bytes = int(received or 0) if run.rounds_done else max(int(received or 0), model_bytes * (cohort or 1))
    rounds = max(run.rounds_wanted - run.rounds_done, 1)
    events_bytes = rounds * disk.size_bytes(journal / EVENTS) // max(run.rounds_done, 1)
    if run.is_app:
        replay_bytes = min(rounds * updates_bytes, _replay_limit_bytes(journal, updates_bytes))
        return events_bytes + model_bytes + replay_bytes + rounds * _output_bytes_per_round(session, run, journal)
    settings = JournalConfig(**run.run_file.get("journal", {}))
    # A new checkpoint is written before the oldest one and the strategy's previous state are removed.
    checkpoints = min(rounds, max(settings.keep_models - run.rounds_done, 0) + 1)
    state_bytes = sum(map(disk.size_bytes, model.parent.glob("state-*")))
    return (
        events_bytes
        + checkpoints * model_bytes
        + state_bytes
        + updates_bytes * (rounds if settings.keep_updates else 1)
    )


def _output_bytes_per_round(session: Session, run: Run, journal: Path) -> int:
    """Estimate the growth of an app's files from those that remain of the first half of its rounds.

    Later files may be checkpoints that the app overwrites, and those of round 1 may be written only once.
    """
    end = run.rounds_done // 2 + 1
    query = select(Round.opened_s).where(Round.run == run.number, Round.number.in_((2, end))).order_by(Round.number)
    if end <= 2 or len(times_s := session.scalars(query).all()) < 2:
        return 0
    try:
        files = itertools.islice(app_files.walk(output_directory(journal)), _MAX_FILES)
        return sum(file.size_bytes for file in files if times_s[0] <= file.modified_s < times_s[1]) // (end - 2)
    except OSError:
        return 0


def _replay_limit_bytes(journal: Path, updates_bytes: int) -> int:
    """The room in an app's recording; at least one round's replies, which pass through the disk in any case."""
    try:
        app = AppRun.load(journal)
    except (FLError, OSError):
        app = None
    return max(app.replay_limit_bytes if app and (journal / REPLAY).is_dir() else 0, updates_bytes)


def _describe(name: str, path: Path, needed_bytes: int) -> DiskSpace:
    total_bytes, _, free_bytes = shutil.disk_usage(path)
    level = disk.level(free_bytes, total_bytes, needed_bytes)
    volume = "the state directory" if name == "state" else f"{name}/ in the state directory"
    words = f"{human_bytes(free_bytes)} of {human_bytes(total_bytes)} free for {volume}"
    if needed_bytes:
        words += f", and unfinished runs still need about {human_bytes(needed_bytes)}"
    return DiskSpace(
        name=name,
        free_bytes=free_bytes,
        total_bytes=total_bytes,
        needed_bytes=needed_bytes,
        level=level,
        words=words
        if level == "good"
        else f"{'the disk is full' if disk.is_full(path) else 'disk space is low'}: {words}",
        advice="" if level == "good" else "enlarge the volume, or delete finished runs: fl run delete RUN",
    )
