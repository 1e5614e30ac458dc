"""A run's journal: a self-contained directory with an append-only write-ahead log that survives any crash.

::

    DIR/config.json            the resolved run file
    DIR/logs/serverapp.log     at a centre, the ServerApp's output (``fl.journal.run_log``)
    DIR/environment.json       versions and machine of the server
    DIR/events.jsonl           one event per line, each with a checksum chained to the previous line
    DIR/lock                   held by the single writer
    DIR/rounds/0007/           update-<site>.safetensors; then model.safetensors and state-<name>.safetensors

The server's workflows write through ``Journal``; reports and the control plane read through ``Reader``.

Files are on disk before the event that refers to them: each is written under a temporary name, synced and renamed,
and then the event is appended and synced. A crash can therefore leave unreferenced files, which are removed on resume,
but never an event without its files. Appending ``round_committed`` is the one atomic step that commits a round.

The events of replies that arrive together are *deferred*, and then committed with one write and one sync (group
commit). A crash before that loses only those replies, which the resumed run requests again.

A last line with a wrong checksum is a torn write. It is truncated, ``tail_dropped`` is recorded, and its step is
repeated. The same applies to unwritten blocks in the last group commit. A wrong checksum in any other line is
corruption, and the journal is rejected.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import hashlib
import json
import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, get_args

import numpy as np
import numpy.typing as npt

from fl import __version__
from fl.arrays import ArrayFile
from fl.config import to_dict
from fl.config.fields import is_required
from fl.config.run_kinds import APP, kind_of
from fl.errors import ConfigError, JournalError, StorageError
from fl.journal import events, stored_paths
from fl.journal.environment import environment
from fl.journal.events import Event
from fl.journal.state import Record, RunState
from fl.metrics.diagnostic import Tables
from fl.metrics.estimates import Evidence, ExternalResult
from fl.metrics.operating_point import OperatingPoint
from fl.protocol.contributors import Count
from fl.system.files import Lock, state_directory, storage_error, sync_directory, write_atomic
from fl.system.files.file_errors import reading, writing
from fl.system.files.hash_chain import decode_line, encode_line
from fl.system.handles import Closing, open_descriptor, write_all

EVENTS = "events.jsonl"
SUBMITTING = "submitting"
"""The mark that a centre writes before it creates a journal; see ``server.submitting``."""
APP_TABLE = APP.table
"""The table of ``config.json`` that only a Flower app's journal has."""
_TEXT_FIELDS = ("reason", "source")
"""The fields of events that may name a file."""

OPTIONAL_FIELDS = (
    "sums", "open_until_s", "late_from", "work", "effort", "each_s", "agreed", "base", "base_bytes",
    "split", "guarantee", "undefined", "phase", "sent_bytes", "received_bytes", "origin", "num_parameters", "tables",
    "local_tensors", "next_clips", "weight_cap", "transfer_s", "evaluation_rows", "failed_evaluations", "is_idle",
    "count", "study", "studies", "operating_point", "thin",
)  # fmt: skip
"""Event fields that are omitted from a line when they are empty or zero."""

Deferrable = events.UpdateLanded | events.EvaluationLanded
"""Events that a resumed run can obtain again, by repeating the request."""
MAX_DEFERRED = 256
"""Maximum number of events in one group commit."""


@dataclasses.dataclass(frozen=True, slots=True)
class Clock:
    """The time source, replaceable in simulations. Durations use only ``monotonic``, so the wall clock may jump.

    Attributes:
        monotonic: Returns monotonic seconds from an arbitrary origin.
        wall: Returns Unix time in seconds.
        sleep: Sleeps for a number of seconds.
        poll_s: Poll interval while waiting for replies or for sites to come online.
        origin_s: The value of ``monotonic`` at the start of the run; ``None`` for when the journal was opened.
        hours: Returns simulated Unix time for the sites' training windows; ``None`` to use ``wall``.
    """

    monotonic: Callable[[], float] = time.monotonic
    wall: Callable[[], float] = time.time
    sleep: Callable[[float], None] = time.sleep
    poll_s: float = 1.0
    origin_s: float | None = None
    hours: Callable[[], float] | None = None

    def unix_time(self) -> float:
        """Return the Unix time against which training windows are checked."""
        return (self.hours or self.wall)()


class Journal(Closing):
    """A journal opened for writing. A file lock ensures a single writer.

    Attributes:
        directory: The journal's directory.
        state: The run state derived from all events so far; ``append`` updates it.
        durable: Whether writes are synced to disk.
        held: The open round's in-memory updates, by site; see ``fl.journal.spool``.
        held_limit_bytes: The maximum total size of these updates.
        model: The latest committed model, if it is small and has been opened; see ``fl.journal.checkpoint``.
        listener: Called with each record after it has been written.
    """

    def __init__(
        self, directory: Path, *, clock: Clock | None = None, durable: bool = True, held_limit_bytes: int = 0
    ) -> None:
        """Open an existing journal, truncating a torn last line.

        Args:
            directory: The journal's directory.
            clock: The time source.
            durable: Sync each line and file to disk. Without it, killing the process still loses nothing, but a power
                failure can lose the last few seconds.
            held_limit_bytes: Keep a cohort's updates in memory instead of on disk if they total at most this size. A
                resumed run requests them again.

        Raises:
            BusyError: If another process is writing it.
            JournalError: If it is not a journal, damaged, or of a newer format.
        """
        self.directory = directory
        self.clock = clock or Clock()
        self.durable, self.held_limit_bytes = durable, held_limit_bytes
        self.listener: Callable[[Record], None] = lambda record: None
        self.recycle: Callable[[Sequence[Path]], None] = lambda updates: None
        """Called with a committed round's updates before they are deleted. It may move them away."""
        self.held: dict[str, npt.NDArray[np.float32]] = {}
        self.model: ArrayFile | None = None
        self.blake3_of: dict[str, str] = {}
        """The BLAKE3 of the model that this process has committed last, by its SHA-256."""
        self._events_path = directory / EVENTS
        self._deferred: list[tuple[Record, bytes]] = []
        self._unsynced: dict[Path, None] = {}
        if not self._events_path.is_file():
            raise _not_a_journal(directory, f"it has no {EVENTS}")
        self._lock = Lock(directory / "lock")
        self._lock.acquire()
        try:
            reader = Reader(directory)
            self.state = RunState.of(reader.more())
            if self.state.created is None:
                raise JournalError(
                    f"{self._events_path} does not begin with a complete line",
                    hint="start a new run",
                    code="journal_truncated",
                )
            self._seq, self._check = reader.seq, reader.check
            self._started = self.clock.monotonic() if self.clock.origin_s is None else self.clock.origin_s
            self._file = self._events_path.open("r+b", buffering=0)
            self._file.seek(reader.offset)
            self._end = reader.offset
            if reader.torn_bytes:
                self._file.truncate()
                self.append(events.TailDropped(line=self._seq + 1, size_bytes=reader.torn_bytes))
        except BaseException:
            self._lock.release()
            raise

    @classmethod
    def create(
        cls,
        directory: Path,
        config: dict[str, Any],
        *,
        clock: Clock | None = None,
        durable: bool = True,
        held_limit_bytes: int = 0,
    ) -> Journal:
        """Create the journal of a new run.

        Args:
            directory: Must not exist, or be empty.
            config: The resolved configuration, with ``run.name``, ``run.rounds`` and ``run.seed``.
            clock: The time source.
            durable: See ``Journal``.
            held_limit_bytes: See ``Journal``.

        Raises:
            JournalError: If the directory is not empty.
            StorageError: If a write fails.
        """
        if directory.exists() and any(path.name != SUBMITTING for path in directory.iterdir()):
            raise JournalError(
                f"{directory} is not empty", hint="a new run needs a directory of its own", code="not_empty"
            )
        text = json.dumps(config, indent=2, sort_keys=True) + "\n"
        created = events.RunCreated(
            format=events.FORMAT if APP_TABLE in config else events.RUN_FILE_FORMAT,
            run=config["run"]["name"],
            rounds=config["run"]["rounds"] if kind_of(config).has_rounds else 0,
            seed=config["run"]["seed"],
            config_digest=hashlib.sha256(text.encode()).hexdigest(),
            fedfleet=__version__,
        )
        now = datetime.datetime.fromtimestamp((clock or Clock()).wall(), datetime.UTC)
        with writing(directory):
            (directory / "rounds").mkdir(parents=True)
        write_atomic(directory / "config.json", text)
        write_atomic(directory / "environment.json", json.dumps(environment(), indent=2) + "\n")
        # Written last, because the journal exists only once its first line does.
        write_atomic(directory / EVENTS, encode(Record(0, now, 0.0, created), "")[0])
        return cls(directory, clock=clock, durable=durable, held_limit_bytes=held_limit_bytes)

    def append(self, event: Event) -> None:
        """Append an event after the deferred ones, and sync it to disk if the journal is durable.

        Raises:
            StorageError: If the disk is full or the write fails; the partial line is removed.
        """
        self.flush()
        record = self._next_record(event)
        line, check = encode(record, self._check)
        self._write(line)
        self._seq, self._check = self._seq + 1, check
        self.state.apply(record)
        self.listener(record)

    def defer(self, event: Deferrable) -> None:
        """Apply a reply's event to ``state`` now, and write it with the next ``flush``, ``append`` or ``close``.

        Raises:
            StorageError: If the disk is full or a write fails.
        """
        if not self.durable:  # there is no sync to save
            self.append(event)
            return
        record = self._next_record(event)
        line, self._check = encode(record, self._check)
        self._seq += 1
        self._deferred.append((record, line))
        self.state.apply(record)
        if len(self._deferred) >= MAX_DEFERRED:
            self.flush()

    def defer_sync(self, path: Path) -> None:
        """Sync a file and its directory before the next event is written."""
        if self.durable:
            self._unsynced[path] = None

    def flush(self) -> None:
        """Write and sync the deferred events.

        Raises:
            StorageError: If the disk is full or a write fails; the events then stay deferred.
        """
        if self._deferred:
            self._write(b"".join(line for _, line in self._deferred))
            written, self._deferred = self._deferred, []
            for record, _ in written:
                self.listener(record)

    def _next_record(self, event: Event) -> Record:
        now = datetime.datetime.fromtimestamp(self.clock.wall(), datetime.UTC)
        return Record(self._seq, now, round(self.clock.monotonic() - self._started, 3), event)

    def _write(self, lines: bytes) -> None:
        if self._unsynced:
            _sync_files(self._unsynced)
            self._unsynced.clear()
        try:
            write_all(self._file.fileno(), lines, sync=self.durable)
        except OSError as err:
            self._file.seek(self._end)
            self._file.truncate()
            raise storage_error(self._events_path, err) from err
        self._end += len(lines)

    def round_directory(self, number: int) -> Path:
        """Return the directory of a round's files, creating it if necessary."""
        path = round_directory(self.directory, number)
        if not path.is_dir():
            with writing(path):
                path.mkdir(parents=True)
                if self.durable:
                    sync_directory(path.parent)
        return path

    def close(self) -> None:
        """Write the deferred events if possible, close the file and release the writer's lock."""
        try:
            with contextlib.suppress(StorageError):  # a resumed run requests those replies again
                self.flush()
        finally:
            self._deferred = []
            self._file.close()
            self._lock.release()


class Reader:
    """Incremental reader of a journal's complete lines, safe to use while another process writes.

    Attributes:
        seq: The sequence number of the next line.
        check: The checksum of the last line read.
        offset: The byte offset at which that line ends.
        torn_bytes: The number of incomplete or damaged bytes after it.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / EVENTS
        self.seq, self.check, self.offset, self.torn_bytes = 0, "", 0, 0

    def more(self) -> list[Record]:
        """Return the records that were appended since the last call.

        Raises:
            JournalError: If it is not a journal, damaged before its last line, or of a newer format.
        """
        try:
            with self.path.open("rb") as file:
                file.seek(self.offset)
                content = file.read()
        except OSError as err:
            raise _not_a_journal(self.path.parent, f"cannot read {self.path.name}: {err.strerror}") from err
        records: list[Record] = []
        start, seq, check = 0, self.seq, self.check  # an error leaves the reader where it was, so no line is skipped
        while (end := content.find(b"\n", start)) >= 0:
            line = content[start:end]
            if seq == 0:
                _refuse_newer(self.path, line)
            fields = decode_line(line, seq, check)
            if fields is None:
                if content.find(b"\n", end + 1) >= 0 and not _is_torn_group(content[start:]):
                    raise JournalError(
                        f"{self.path} line {seq + 1} is damaged: its checksum does not match",
                        hint="restore the journal from a backup; a crash cannot cause this damage",
                        code="journal_damaged",
                    )
                break
            check = fields.pop("check")
            seq += 1
            try:
                records.append(_record(fields))
            except ConfigError as err:
                problem = f"{self.path} line {seq} is invalid: {err.message}"
                raise JournalError(problem, hint="it may be from a newer version of fedfleet") from err
            start = end + 1
        self.seq, self.check = seq, check
        self.offset += start
        self.torn_bytes = len(content) - start
        return records


def read(directory: Path | str) -> list[Record]:
    """Return all complete records of a journal, even while another process writes it.

    Raises:
        JournalError: If it is not a journal, damaged, or of a newer format.
    """
    return Reader(Path(directory)).more()


def load_state(directory: Path | str) -> RunState:
    """Replay a journal's events into a ``RunState``."""
    return RunState.of(read(directory))


def load_config(directory: Path) -> dict[str, Any]:
    """Load a journal's resolved configuration, and check it against the digest in the first event.

    Paths in a centre's state directory are resolved against the journal's current location, because both may be moved.

    Raises:
        JournalError: If it is missing or was changed after the run was created.
    """
    path = directory / "config.json"
    with reading(path, JournalError):
        if not directory.exists():
            raise _not_a_journal(directory, "no such directory")
        text = path.read_text(encoding="utf-8")
    first = read(directory)[0].event
    assert isinstance(first, events.RunCreated)
    if hashlib.sha256(text.encode()).hexdigest() != first.config_digest:
        raise JournalError(
            f"{path} was changed after the run began", hint="restore it, or start a new run", code="config_changed"
        )
    return stored_paths.from_journal(json.loads(text), directory)


def follow(directory: Path, *, poll_s: float = 0.2, until: Callable[[], bool] = lambda: False) -> Iterator[Record]:
    """Yield each record of a journal, then poll for new ones until the run ends or ``until`` returns true."""
    reader = Reader(directory)
    while True:
        for record in reader.more():
            yield record
            if isinstance(record.event, events.RunEnded):
                return
        if until():
            return
        time.sleep(poll_s)


@functools.lru_cache(maxsize=16)
def round_directory(directory: Path, number: int) -> Path:
    """Return the directory of a round's files; cached, because it is needed many times per round."""
    return directory / "rounds" / f"{number:04d}"


def _sync_files(paths: Collection[Path]) -> None:
    for path in (*paths, *{path.parent for path in paths}):
        with writing(path), open_descriptor(path, os.O_RDONLY) as descriptor:
            os.fsync(descriptor)


def _is_torn_group(tail: bytes) -> bool:
    """Return whether a tail is a group commit of which a power failure left some blocks unwritten, that is, zero."""
    first, *others, _ = tail.split(b"\n")
    kinds = [f'"event":"{events.kind_of(cls)}"'.encode() for cls in get_args(Deferrable)]
    return (
        b"\0" in first
        and len(others) < MAX_DEFERRED
        and all(b"\0" in line or any(kind in line for kind in kinds) for line in others)
    )


def _not_a_journal(directory: Path, cause: str) -> JournalError:
    message = f"{directory} is not a journal: {cause if directory.exists() else 'no such directory'}"
    return JournalError(message, hint="fl run list shows the existing journals", code="not_a_journal")


def encode(record: Record, previous: str) -> tuple[bytes, str]:
    event = record.event
    cls: type = type(event)
    kind, names, optional, texts = _line_format(cls)
    fields = {"seq": record.seq, "time": record.time.isoformat(), "clock_s": record.clock_s, "event": kind}
    for name in names:
        value = getattr(event, name)
        if name not in optional or value:
            fields[name] = value
        if isinstance(value, Evidence | ExternalResult | OperatingPoint | Count | events.ThinSum) or (
            isinstance(value, Tables) and name in fields
        ):
            fields[name] = to_dict(value)
    for name in texts:
        if isinstance(text := fields.get(name), str):
            # A file name that is not UTF-8 has lone surrogates, which neither a journal nor the store can hold.
            encodable = text.encode(errors="backslashreplace").decode()
            fields[name] = state_directory.abbreviate(encodable)
    return encode_line(fields, previous)


@functools.cache
def _line_format(cls: type[Event]) -> tuple[str, tuple[str, ...], frozenset[str], tuple[str, ...]]:
    """Return an event class's kind, its fields, those that are omitted when empty, and those that may name a file."""
    fields = dataclasses.fields(cls)
    names = tuple(field.name for field in fields)
    defaulted = frozenset(field.name for field in fields if not is_required(field))
    texts = tuple(name for name in _TEXT_FIELDS if name in names)
    return events.kind_of(cls), names, defaulted.intersection(OPTIONAL_FIELDS), texts


def _record(fields: dict[str, Any]) -> Record:
    seq, time_text, clock_s, kind = (fields.pop(key) for key in ("seq", "time", "clock_s", "event"))
    return Record(seq, datetime.datetime.fromisoformat(time_text), clock_s, events.from_dict(kind, fields))


def _refuse_newer(path: Path, first_line: bytes) -> None:
    """Raise a specific error for a journal of a newer format, whose checksums may be computed differently."""
    try:
        fields = json.loads(first_line)
        newer = fields["format"] > events.FORMAT
    except (ValueError, KeyError, TypeError):
        return
    if newer:
        raise JournalError(
            f"{path.parent} is a journal of format {fields['format']}, "
            f"fedfleet {__version__} reads up to {events.FORMAT}",
            hint=f"install fedfleet {fields.get('fedfleet', 'of that format')} or newer",
            code="newer_format",
        )
