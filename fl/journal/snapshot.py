"""Read a consistent snapshot of a journal while its run continues, and mark a journal that was restored from one.

The snapshot is a prefix of the event log with the files that a resume from there needs. The writer deletes or replaces
those files only after one of the ``CHECKPOINT_EVENTS``. They are therefore opened first, and the attempt is repeated if
such an event was appended meanwhile. An open file stays readable after it is deleted, so the writer is never blocked.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from fl.errors import BusyError
from fl.journal import events, live, spool
from fl.journal.app_run import EARLIER_FILES, FILES, REPLAY, RETAINED_FILES
from fl.journal.best_round import best_round
from fl.journal.checkpoint import BROADCAST, DIFFERENCE
from fl.journal.event_log import EVENTS, Journal, Reader, load_config, round_directory
from fl.journal.state import RunState
from fl.projects import plugins, uploads

log = logging.getLogger(__name__)

_APP_FILES = (EARLIER_FILES, RETAINED_FILES, FILES)
CHECKPOINT_EVENTS = (
    events.ModelInitialised,
    events.SumRecorded,
    events.Measured,
    events.RoundCommitted,
    events.ModelCompleted,
    events.RunEnded,
)
MAX_ATTEMPTS = 100
MAX_OPEN_SUMS = 200
"""Further sums of a long analysis are opened one at a time. A resumed run asks again for one that was deleted."""
OFFSET_PER_S = 100
"""No federation completes this many secure rounds per second, and the offset stays below the protocol's 2**40."""

MAX_DEPTH, MAX_PATH_BYTES = 32, 1024
"""Limits of a path within a journal, so that no Flower app can write a file that prevents a backup or restore."""
RESTORED = "the centre was restored from a backup, which has no recorded Grid calls, and the sites may be ahead of it"
"""Why a Flower app that had started cannot be resumed."""

SnapshotFile = tuple[Path, BinaryIO, int]
"""A file's path relative to the journal, the open file, and the number of its bytes that belong to the snapshot."""


def files(directory: Path) -> Iterator[SnapshotFile]:
    """Yield the files of a snapshot. Each must be read before the next is requested.

    Updates of the open round may be missing; a resumed run requests them again. The state of an open secure aggregation
    session is left out, because the sites have erased its keys by the time of a restore.

    Raises:
        JournalError: If the directory is not a journal, or is damaged.
        BusyError: If rounds are committed faster than their files can be opened.
    """
    evaluation = load_config(directory).get("evaluation", {})
    reader = Reader(directory)
    state = RunState.of(reader.more())
    for _ in range(MAX_ATTEMPTS):
        log_bytes, committed = reader.offset, state.committed_rounds
        best = best_round(state, evaluation.get("best_by"), directions=evaluation.get("directions"))
        rounds = {committed, best.round if best else committed}
        sums = sorted((directory / spool.SUMS).glob("*"))
        folders = [directory, *(round_directory(directory, number) for number in rounds)]
        # Sorted, so that ``complete.safetensors`` is opened before the model that it is about to replace.
        needed = [path for folder in folders for path in sorted(folder.glob("*")) if not spool.is_update(path.name)]
        needed += sums[:MAX_OPEN_SUMS]
        with contextlib.ExitStack() as stack:
            opened = {path: stack.enter_context(file) for path in needed if (file := _open(path))}
            appended = reader.more()
            if not any(isinstance(record.event, CHECKPOINT_EVENTS) for record in appended):
                for path, file in opened.items():
                    size_bytes = log_bytes if path == directory / EVENTS else os.fstat(file.fileno()).st_size
                    yield path.relative_to(directory), file, size_bytes
                yield from plain_files(directory, sums[MAX_OPEN_SUMS:])
                yield from plain_files(directory, _remaining(directory, {*needed}, committed))
                return
        for record in appended:
            state.apply(record)
    raise BusyError(f"the journal {directory} changes too fast to be copied", hint="pause the run, then try again")


def plain_files(directory: Path, paths: Iterable[Path]) -> Iterator[SnapshotFile]:
    """Yield those of a directory's paths that are regular, non-transient files and still exist.

    A Flower app's ``replay/`` is never included, even through a link.
    """
    secret = directory.resolve() / REPLAY
    for path in paths:
        relative = path.relative_to(directory)
        if len(relative.parts) > MAX_DEPTH or len(os.fsencode(relative)) > MAX_PATH_BYTES:
            log.warning("%.200r is left out, because its path is too long", str(path))
        elif relative.parts[0] not in _APP_FILES:
            if not Path(os.path.realpath(path)).is_relative_to(secret) and (file := _open(path)):
                with file:
                    yield relative, file, os.fstat(file.fileno()).st_size
        elif file := _open_app_file(path, directory):
            with file, tempfile.TemporaryFile(dir=directory) as copy:  # the app may truncate its file at any time
                shutil.copyfileobj(file, copy)
                copy.seek(0)
                status = os.fstat(file.fileno())
                os.utime(copy.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))
                yield relative, copy, os.fstat(copy.fileno()).st_size


def code_files(journal: Path) -> list[Path]:
    paths = (journal / uploads.FILE, *(journal / plugins.MODULES_DIRECTORY).rglob("*"))
    return [path for path in paths if path.is_file() and not path.is_symlink() and "__pycache__" not in path.parts]


def all_paths(directory: Path) -> Iterator[Path]:
    """Yield the paths of a directory's files, without following links."""
    for folder, subfolders, names in os.walk(directory):
        subfolders[:] = sorted(subfolders) if len(Path(folder).relative_to(directory).parts) < MAX_DEPTH else []
        yield from (Path(folder, name) for name in sorted(names))


def mark_restored(directory: Path, restored_s: float) -> None:
    """Record in an unfinished journal that it came from a backup. This is idempotent for one restore.

    Sites reveal their secure aggregation shares only once per round number, and refuse earlier rounds. The rounds after
    the backup are unknown, so the numbers continue from the time of the restore, which also exceeds the numbers of any
    earlier restore. The repeated rounds then have new seeds, like any attempt after a sum may have been revealed.

    A Flower app that had started cannot be resumed, and its run fails.

    Raises:
        JournalError: If the directory is not a journal, or is damaged.
        BusyError: If another process is writing it.
    """
    offset = math.floor(restored_s * OFFSET_PER_S)
    with Journal(directory) as journal:
        state = journal.state
        is_older = state.created_at is not None and state.created_at.timestamp() < restored_s
        if is_older and state.status != "completed" and state.round_offset < offset:
            if state.sessions and state.is_app:
                if not state.resume_disabled:
                    journal.append(events.ResumeDisabled(reason=RESTORED))
                if state.ended is None:
                    journal.append(events.RunEnded(status="failed", reason=RESTORED))
            journal.append(events.RunRestored(round_offset=offset))


def _remaining(directory: Path, done: set[Path], committed: int) -> Iterator[Path]:
    """Yield the other paths: earlier rounds, the open round's updates, a custom task's module, and an app's files."""
    for name in _APP_FILES:
        yield from all_paths(directory / name)
    for folder, subfolders, names in os.walk(directory):
        parent = Path(folder)
        if parent == directory:
            subfolders[:], names = [name for name in subfolders if name not in (spool.SUMS, *_APP_FILES, REPLAY)], []
        elif parent == directory / "rounds":
            subfolders[:] = [name for name in subfolders if name.isdecimal() and int(name) <= committed + 1]
        elif parent == round_directory(directory, committed):
            names = [name for name in names if spool.is_update(name)]
        yield from (parent / name for name in sorted(names) if parent / name not in done)


def _open_app_file(path: Path, directory: Path) -> BinaryIO | None:
    """Open a file of a Flower app, whatever its name, unless its path has a link or it cannot be read."""
    try:
        if path.is_symlink() or not path.is_file():
            return None
        if Path(os.path.realpath(path)) != directory.resolve() / path.relative_to(directory):
            return None
        return path.open("rb")
    except PermissionError:
        log.warning("%.200r is left out, because it is not readable", str(path))
    except RecursionError:  # the app has just replaced it with a chain of links
        pass
    except OSError as err:
        if err.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG):
            raise
    return None


def _open(path: Path) -> BinaryIO | None:
    transient = ("lock", BROADCAST, DIFFERENCE, live.STAGE, live.SPACE)
    is_transient = path.name in transient or path.name.startswith("secagg-")
    if is_transient or path.name.endswith(".part") or path.is_symlink() or not path.is_file():
        return None
    try:
        return path.open("rb")
    except FileNotFoundError:  # pruned since it was listed
        return None
