"""Remove the data of a run that is marked as deleted, in short transactions. Any step can be repeated after a crash.

What remains is the run's row, and the metrics and rounds of its registered models. Nothing here touches ``secagg/`` or
a site, so privacy ledgers and secure aggregation ledgers are unaffected.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from sqlalchemy import delete, select, tuple_
from sqlalchemy.orm import Session

from fl.journal.event_log import EVENTS
from fl.system.files import Lock, storage_error
from server.flower.runs import JOURNAL_KEY
from server.home import Home
from server.retention import erased_files, retained_files
from server.retention.references import initial_model_of
from server.scheduler import journal_lock
from server.scheduler.app_submissions import submissions_of
from server.scheduler.states import ACTIVE, DELETED
from server.store import Store, round_history, usage_totals
from server.store.tables import Counter, DeletedModel, Metric, MetricSummary, Model, Round, RoundReply, Run

BATCH_ROWS = 2000
PAUSE_S = 0.02
"""Between two full batches, so that other writers get the store's lock."""

_lock = threading.Lock()


def purge(store: Store, home: Home, name: str, now_s: float, should_stop: Callable[[], bool] = lambda: False) -> bool:
    """Remove a deleted run's files, derived rows and Flower runs, and the files of its deleted or erased models.

    Only the process next to SuperLink may call this, because SQLite is unsafe on a network file system.

    Args:
        store: The centre's database.
        home: The centre's state directory.
        name: The run. Nothing happens unless it is deleted and not yet purged.
        now_s: Unix time in seconds.
        should_stop: Asked between two steps whether to leave the rest for a later call.

    Returns:
        Whether nothing is left to remove. False also while the run's ServerApp is exiting, or during a backup.

    Raises:
        StorageError: If a file cannot be removed, or a database is unavailable.
    """
    while not _lock.acquire(timeout=0.1):
        if should_stop():
            return False
    try:
        return _purge(store, home, name, now_s, should_stop)
    except OSError as err:
        raise storage_error(Path(err.filename or home.runs / name), err) from err
    finally:
        _lock.release()


def _purge(store: Store, home: Home, name: str, now_s: float, should_stop: Callable[[], bool]) -> bool:
    with store.read() as session:
        run = session.scalars(select(Run).where(Run.name == name)).one()
        if run.state != DELETED or run.is_purged:
            return True
        rounds = list(session.scalars(select(Model.round).where(Model.run == run.number)))
        deleted_models = list(session.scalars(select(DeletedModel.number).where(DeletedModel.run == run.number)))
        erased_files = _erased_files_of(session, home, run)
    # A backup that started before the deletion needs the files. One that starts after this check has the deletion.
    if home.backup_lock.exists() and Lock(home.backup_lock).is_held():
        return False
    for path in erased_files:
        _remove(path)
    if (home.runs / name / "lock").exists() and journal_lock.is_held(home.runs / name):
        return False
    # Files first, because the following transactions need disk space.
    _remove_directories(home, name)
    for path in (path for number in deleted_models for path in retained_files.model_files(home, number)):
        _remove(path)
    if not rounds:
        _remove(retained_files.retained_code(home, name))
    while _remove_rows(store, run.number, rounds, now_s):
        if should_stop():
            return False
        time.sleep(PAUSE_S)
    if not _remove_flower_runs(store, home, run):
        return False
    _remove_directories(home, name)  # an exiting ServerApp may have written its log since
    with store.write() as session:
        run = session.get_one(Run, run.number)
        if len(session.scalars(select(Model.number).where(Model.run == run.number)).all()) != len(rounds):
            return False
        if _erased_files_of(session, home, run):  # a model was erased meanwhile
            return False
        if not rounds:  # the path of its initial model keeps the chain of ancestors intact
            parent = initial_model_of(run)
            run.config, run.summary = json.dumps({"run": {"initial_model": parent}} if parent else {}), ""
        run.reason, run.wait, run.is_purged = "", "", True
    return True


def _erased_files_of(session: Session, home: Home, run: Run) -> list[Path]:
    models = session.scalars(select(Model).where(Model.run == run.number)).all()
    return [path for model in models for path in erased_files.to_remove(session, home, model)]


def _remove_directories(home: Home, name: str) -> None:
    journal = home.runs / name
    # A new run would get the same name if it were submitted within the same second as this one.
    if name.startswith(time.strftime("%Y%m%d-%H%M%S", time.gmtime())):
        time.sleep(1 - time.time() % 1)
    if not journal.is_symlink():
        _remove(journal / EVENTS)  # first, so that a partly removed directory is never taken for a journal
    _remove(journal)
    _remove(home.restored_logs / name)


def _remove(path: Path) -> None:
    """Remove a file, a link or a tree, even if a Flower app has made some of its directories read-only."""
    if path.is_symlink() or not path.is_dir():
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            path.unlink()
        return
    path.chmod(0o700)
    for parent, directories, _ in os.walk(path):
        for directory in (Path(parent, name) for name in directories):
            if not directory.is_symlink():
                directory.chmod(0o700)
    shutil.rmtree(path)


def _remove_rows(store: Store, run: int, retained_rounds: Collection[int], now_s: float) -> bool:
    """Remove one batch of a run's derived rows, and return whether more may be left."""
    with store.write() as session:
        if round_history.collect_batch(session, now_s, run=run):
            return True
        usage_totals.discard(session, run)
        return (
            _delete_batch(session, RoundReply, RoundReply.run == run)
            or _delete_batch(session, Metric, (Metric.run == run) & Metric.round.not_in(retained_rounds))
            or _delete_batch(session, Round, (Round.run == run) & Round.number.not_in(retained_rounds))
            or _delete_batch(session, MetricSummary, MetricSummary.run == run)
        )


def _delete_batch(session: Session, table: Any, condition: Any) -> bool:
    """Delete at most ``BATCH_ROWS`` rows, and return whether it was that many."""
    key = list(table.__table__.primary_key)
    batch = select(*key).where(condition).limit(BATCH_ROWS).correlate(None)
    return session.connection().execute(delete(table).where(tuple_(*key).in_(batch))).rowcount >= BATCH_ROWS


def _remove_flower_runs(store: Store, home: Home, run: Run) -> bool:
    """Remove what each of a run's submissions left. Return False if that must be tried again later."""
    from fl.flower.wire import leftovers

    linked = {run_id for _, run_id in submissions_of(home.run_folders, run.name)}
    stored = leftovers.stored_runs(home.superlink_database)
    run_ids = linked | ({int(run.flower_run)} if run.flower_run else set())
    run_ids |= {
        found.run_id
        for found in stored
        # An app's run config is its submitter's, and may name any journal.
        if Path(str(found.config.get(JOURNAL_KEY, ""))).name == run.name
        and not (home.run_folders / str(found.run_id)).is_symlink()
    }
    if any(found.run_id in run_ids and not found.is_finished for found in stored):
        return False
    for run_id in run_ids:
        _remove(home.path / "files" / str(run_id))
        _merge_counters(store, str(run_id))

    def is_submitting() -> bool:
        with store.read() as session:
            query = select(Run.number).where(Run.state.in_(sorted(ACTIVE)), Run.flower_run.is_(None))
            return session.scalar(query.limit(1)) is not None

    if not leftovers.remove_runs(home.superlink_database, home.superlink / "flower", run_ids, is_submitting):
        return False
    for run_id in linked:
        _remove(home.run_folders / str(run_id))
    return True


def _merge_counters(store: Store, run_id: str) -> None:
    """Move a Flower run's traffic to run 0, so that no site's total decreases."""
    while True:
        with store.write() as session:
            batch = session.scalars(select(Counter).where(Counter.run_id == run_id).limit(BATCH_ROWS // 4)).all()
            others = select(Counter).where(Counter.run_id == "0", Counter.site.in_([row.site for row in batch]))
            totals = {row.site: row for row in session.scalars(others)}
            for row in batch:
                total = totals.get(row.site) or Counter(site=row.site, run_id="0", up_bytes=0, down_bytes=0, calls=0)
                total.up_bytes += row.up_bytes
                total.down_bytes += row.down_bytes
                total.calls += row.calls
                session.add(total)
                session.delete(row)
        if len(batch) < BATCH_ROWS // 4:
            return
        time.sleep(PAUSE_S)
