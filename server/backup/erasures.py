"""The erasures that a backup may predate, and the places that outlast a centre's store and name them.

An erasure is identified by its run's name and time of submission and by its model's round and digest, because model
numbers are reused after a restore. What another centre has erased therefore matches nothing.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import logging
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl import config as configs
from fl.errors import ConfigError, FLError
from fl.system.files import write_atomic
from server.backup import archive
from server.backup.writing import copy_store
from server.home import Home
from server.store import Store, erased_mark
from server.store.backends import SqliteFile
from server.store.tables import Run

log = logging.getLogger(__name__)

RECORD = "erasures.json"
"""The list of all erasures, in the state directory and beside the scheduled backups. No entry is ever removed."""
RECORD_FORMAT = 1

RunKey = tuple[str, float]
ModelKey = tuple[RunKey, int, str]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class KnownErasure:
    """What a restore needs to repeat an erasure, even if the backup predates the model's registration."""

    run: str
    submitted_s: float
    round: int
    digest: str
    model: int
    size_bytes: int
    parameters: int
    schema_digest: str
    created_s: float
    at_s: float
    by: str
    reason: str
    files: tuple[str, ...]
    """The copies that were removed. A repeated erasure may add some."""

    @property
    def run_key(self) -> RunKey:
        """The identity of the model's run."""
        return self.run, self.submitted_s

    @property
    def key(self) -> ModelKey:
        """The identity of the model."""
        return self.run_key, self.round, self.digest


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Record:
    format: int
    erasures: tuple[KnownErasure, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Contents:
    """What a store shows about the weights that are kept with it."""

    has_files: Mapping[RunKey, bool]
    """Every run, and whether any of its files may remain."""
    erasures: Mapping[ModelKey, KnownErasure]

    @classmethod
    def of(cls, session: Session) -> Contents:
        """Read the contents of a store."""
        runs = session.execute(select(Run.name, Run.submitted_s, Run.is_purged))
        has_files = {(name, submitted_s): not is_purged for name, submitted_s, is_purged in runs}
        return cls(has_files, {erasure.key: erasure for erasure in in_store(session)})

    def holds(self, erasure: KnownErasure) -> bool:
        """Return whether there may be a copy of the model, or a checkpoint of its run."""
        if erasure.run_key not in self.has_files:
            return False
        done = self.erasures.get(erasure.key)
        return done is None or self.has_files[erasure.run_key] or not set(erasure.files) <= set(done.files)


def in_store(session: Session) -> list[KnownErasure]:
    """Return a store's erasures."""
    erasures = []
    for model in erased_mark.models(session):
        run = session.get_one(Run, model.run)
        mark = erased_mark.read(model.provenance)
        assert mark is not None
        erasure = KnownErasure(
            run=run.name,
            submitted_s=run.submitted_s,
            round=model.round,
            digest=model.digest,
            model=model.number,
            size_bytes=model.size_bytes,
            parameters=model.parameters,
            schema_digest=model.schema_digest,
            created_s=model.created_s,
            at_s=mark.at_s,
            by=mark.by,
            reason=mark.reason,
            files=tuple(erased_mark.files(model)),
        )
        erasures.append(erasure)
    return erasures


def in_backup(file: Path) -> Contents:
    """Return the contents of a backup's store.

    Raises:
        ConfigError: If the file is not a backup, or ends before its store does.
        StorageError: If the store cannot be unpacked or opened.
    """
    status = file.stat()
    return _inspect(file, (status.st_ino, status.st_size, status.st_mtime_ns))


@functools.lru_cache(maxsize=64)  # the control plane checks the same files every few minutes
def _inspect(file: Path, _version: tuple[int, int, int]) -> Contents:
    archive.read(file)
    with archive.inspected(file) as (_, store), store.read() as session:
        return Contents.of(session)


def in_record(directory: Path) -> list[KnownErasure]:
    """Return the erasures in a directory's record, if it has one.

    Raises:
        ConfigError: If the record is damaged or unreadable.
    """
    file = directory / RECORD
    try:
        record = configs.load(_Record, json.loads(file.read_bytes()))
        if record.format != RECORD_FORMAT:
            raise ValueError(f"it has format {record.format}")
    except (FileNotFoundError, NotADirectoryError):
        return []
    except (OSError, ValueError, TypeError, AttributeError, ConfigError) as err:
        raise ConfigError(
            f"cannot read the record of erasures {file}: {err}",
            hint="replace it with a copy; or move it away, and repeat its erasures with fl model erase",
        ) from err
    return list(record.erasures)


def record(directory: Path, erasures: Iterable[KnownErasure]) -> list[KnownErasure]:
    """Add erasures to a directory's record, and return all that it has. A damaged record is kept under another name.

    Raises:
        StorageError: If the record cannot be written.
    """
    try:
        before = in_record(directory)
    except ConfigError as err:
        log.warning("%s; writing it again", err.message)
        before = []
        with contextlib.suppress(OSError):
            (directory / RECORD).replace(directory / f"{RECORD}.damaged")
    merged = list({erasure.key: erasure for erasure in (*before, *erasures)}.values())
    if merged != before:
        text = json.dumps(dataclasses.asdict(_Record(format=RECORD_FORMAT, erasures=tuple(merged))), indent=2)
        write_atomic(directory / RECORD, text, mode=0o600)
    return merged


def since_backup(
    file: Path, home: Home, *, directories: Sequence[Path] = (), old_homes: Sequence[Path] = ()
) -> list[KnownErasure]:
    """Return every erasure that a restore can know of.

    Args:
        file: The backup. The record and the newer backups beside it are read.
        home: The state directory to restore. An old one is often put aside next to it.
        directories: Further directories of backups.
        old_homes: Old state directories that the operator has named, besides the one that the backup names.

    Raises:
        ConfigError: If a record is damaged, or one of ``old_homes`` is not a state directory.
        StorageError: If the store of one of ``old_homes`` cannot be read.
    """
    facts = archive.read(file)
    found: list[KnownErasure] = []
    for directory in dict.fromkeys(path.resolve() for path in (file.parent, file.resolve().parent, *directories)):
        found += _in_directory(directory, file, facts["at_s"])
    for path in old_homes:
        Home(path).config()
        found += _in_state_directory(Home(path))
    neighbours = [path.parent for path in home.path.resolve().parent.glob("*/server.toml")]
    candidates = [path for path in neighbours if not path.name.endswith(".part") and _is_trusted(path, file)]
    if facts["state_directory"]:
        candidates.append(Path(facts["state_directory"]))
    for path in dict.fromkeys(candidates):
        with _skipped_if_unreadable(path):
            found += _in_state_directory(Home(path))
    return found


def _in_directory(directory: Path, file: Path, backup_s: float) -> Iterator[KnownErasure]:
    if _is_trusted(directory / RECORD, file):
        yield from in_record(directory)
    elif os.path.exists(directory / RECORD):
        log.warning("ignored %s, which belongs neither to this user nor to the backup's owner", directory / RECORD)
    for other in sorted(directory.glob("*")):
        if _is_trusted(other, file) and other.is_file() and not other.samefile(file):
            with _skipped_if_unreadable(other):
                if archive.starts_like_backup(other) and archive.read(other)["at_s"] >= backup_s:
                    yield from in_backup(other).erasures.values()


def _in_state_directory(home: Home) -> Iterator[KnownErasure]:
    """A SQLite store is read through a copy, so that it is not migrated. With PostgreSQL, there is only the record."""
    yield from in_record(home.path)
    if home.store.is_file():
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(folder, archive.STORE)
            copy_store(SqliteFile(home.store), copy)
            with contextlib.closing(Store(copy, directories=())) as store, store.read() as session:
                yield from in_store(session)


def _is_trusted(path: Path, file: Path) -> bool:
    """Return whether a path exists and belongs to this user or the backup's, because the directory may be shared."""
    try:
        return path.stat().st_uid in (os.geteuid(), file.stat().st_uid, 0)
    except OSError:
        return False


@contextlib.contextmanager
def _skipped_if_unreadable(path: Path) -> Iterator[None]:
    try:
        yield
    except (FLError, OSError) as err:  # whatever made the restore necessary may have damaged it
        log.warning("could not look for erasures in %s: %s", path, err)
