"""The files in which a site keeps the ``context.state`` and the last replies of resumable Flower apps.

``app-state/`` has one directory per run, and everything in it is readable by the site's user only::

    head.json         names the files below; replacing it commits a state and a reply together
    state-<sha256>    the current state and, if the last request may be redone, the state before it
    reply-<request>   the replies to the last requests

A file that the head does not name is ignored. The head outlives the other files, so that a run whose state has expired
is refused instead of continuing with an empty state.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from fl.errors import RefusedError, StorageError
from fl.system.files import storage_error, sync_directory, write_atomic

HEAD, STATE, REPLY = "head.json", "state-", "reply-"
MIB = 1 << 20
MAX_REPLIES = 32
"""Number of replies that are stored per run."""
REPLY_SHARE = 0.25
"""The share of the disk limit that one run's replies may take. Its newest reply is always stored."""
RETAINED_S = 30 * 86400
"""How long a run's state and replies are stored after its last request."""
EVICTABLE_AFTER_S = 86400
"""How long a run must have been idle before its state makes room for another run."""
RECENT_REPLIES = 2
"""Number of an active run's replies that are deleted last, even after the state of idle runs."""
SWEEP_INTERVAL_S = 3600


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """The committed state of one run."""

    binding: str
    """Digest of the dataset and the run config with which the state was computed."""
    folder: str
    """The name of the run's working directory in ``runs/``: its first Flower run id."""
    origin: str = ""
    """The digest of the first request. The centre notices a lost head by its change."""
    state: str = ""
    """The SHA-256 of the state; empty if the state is empty."""
    step: str = ""
    """The secure round or the failed request that produced the state, either of which may be redone."""
    attempt: int = 0
    """The attempt at that step."""
    previous: str = ""
    """The SHA-256 of the state before that step."""
    replies: tuple[tuple[str, float, int], ...] = ()
    """The request's digest, its creation time and the reply's size in bytes, oldest first."""
    forgotten_s: float = 0.0
    """The latest creation time of an answered request that is no longer in ``replies``."""

    def with_reply(self, request: str, created_s: float, size_bytes: int, limit_bytes: float) -> Head:
        """Add a reply, and drop the oldest ones beyond the limits."""
        replies = [*(entry for entry in self.replies if entry[0] != request), (request, created_s, size_bytes)]
        forgotten_s = self.forgotten_s
        while len(replies) > 1 and (len(replies) > MAX_REPLIES or sum(entry[2] for entry in replies) > limit_bytes):
            forgotten_s = max(forgotten_s, replies.pop(0)[1])
        return dataclasses.replace(self, replies=tuple(replies), forgotten_s=forgotten_s)

    def files(self) -> set[str]:
        """Return the names of the files that belong to this head."""
        states = {STATE + digest for digest in (self.state, self.previous) if digest}
        return {HEAD, *states, *(REPLY + entry[0] for entry in self.replies)}


@dataclasses.dataclass(frozen=True, slots=True)
class Content:
    """The content of a file, in pieces that may be produced while it is written."""

    size_bytes: int
    pieces: Iterable[bytes]


class Store:
    """The directory ``app-state/``. Only the runner uses it, one task at a time.

    Args:
        directory: The directory; it is created for the first run.
        limit_bytes: The owner's limit for all runs together. A commit exceeds it briefly by the files that it replaces.
    """

    def __init__(self, directory: Path, limit_bytes: int) -> None:
        self.directory, self.limit_bytes = directory, limit_bytes
        self._used_bytes = 0
        self._sweep_at = 0.0

    def head(self, key: str) -> Head | None:
        """Return a run's head, or ``None`` if the run is new, and postpone the run's expiry.

        Raises:
            RefusedError: If the head is damaged.
        """
        path = self.directory / key / HEAD
        try:
            fields = json.loads(path.read_bytes())
            head = Head(**fields | {"replies": tuple(map(tuple, fields["replies"]))})
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as err:
            raise RefusedError("the site cannot read the run's context.state", hint="start a new run") from err
        with contextlib.suppress(OSError):
            os.utime(path)
        return head

    def commit(self, key: str, head: Head, files: Mapping[str, Content]) -> None:
        """Write new files, then replace the head, and delete the files that it no longer names.

        Raises:
            StorageError: If the disk is full or the limit is reached. The previous head then still applies.
        """
        run = self.directory / key
        self.sweep_if_due()
        sizes = _sizes(run)
        new_sizes = {name: content.size_bytes for name, content in files.items()}
        encoded = json.dumps(dataclasses.asdict(head))
        named = head.files() - {HEAD}
        after_bytes = sum(size for name, size in (sizes | new_sizes).items() if name in named)
        growth_bytes = after_bytes + len(encoded) - sum(sizes.values())
        if self._used_bytes + growth_bytes > self.limit_bytes:
            self._make_room(key, head, growth_bytes)
        try:
            if HEAD not in sizes:
                self.directory.mkdir(mode=0o700, exist_ok=True)
                run.mkdir(mode=0o700, exist_ok=True)
                sync_directory(self.directory)
                sync_directory(self.directory.parent)
            for name, content in files.items():
                _write(run / name, content.pieces)
            write_atomic(run / HEAD, encoded, mode=0o600)
        except (OSError, StorageError) as err:
            self._discard_uncommitted(key)
            raise err if isinstance(err, StorageError) else storage_error(run, err) from None
        _delete(run, keep=head.files())
        self._used_bytes += growth_bytes

    def sweep_if_due(self) -> None:
        """Once an hour, delete the state and the replies of expired runs."""
        if time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL_S
            for idle_s, run in self._runs():
                if idle_s > RETAINED_S:
                    _delete(run, keep={HEAD})
            self._measure()

    def _make_room(self, key: str, head: Head, growth_bytes: int) -> None:
        """Delete the files that are least likely to be needed, until a commit fits; none if it cannot fit."""
        self._measure()
        candidates = []
        for idle_s, run in self._runs():
            sizes, is_idle = _sizes(run), idle_s > EVICTABLE_AFTER_S and run.name != key
            if run.name == key:
                sizes = {name: size for name, size in sizes.items() if name in head.files()}
            replies = sorted(
                (name for name in sizes if name.startswith(REPLY)), key=lambda name: _written_s(run / name)
            )
            ranks = dict.fromkeys(replies, 0 if is_idle else 1)
            if is_idle:
                ranks |= {name: 2 for name in sizes if name.startswith(STATE)}
            else:
                ranks |= dict.fromkeys(replies[-RECENT_REPLIES:], 3)
            candidates += [(rank, run / name, sizes[name]) for name, rank in ranks.items()]
        if self._used_bytes + growth_bytes - sum(size for _, _, size in candidates) <= self.limit_bytes:
            for _, path, size in sorted(candidates, key=lambda candidate: candidate[0]):
                if self._used_bytes + growth_bytes <= self.limit_bytes:
                    break
                with contextlib.suppress(OSError):
                    path.unlink()
                    self._used_bytes -= size
        if self._used_bytes + growth_bytes > self.limit_bytes:
            raise StorageError(
                f"its limit app_state_mib = {self.limit_bytes // MIB} is reached",
                hint="ask the site's owner to raise it",
                public=True,
            )

    def _discard_uncommitted(self, key: str) -> None:
        with contextlib.suppress(RefusedError):
            head = self.head(key)
            _delete(self.directory / key, keep=head.files() if head else set())
        self._measure()

    def _measure(self) -> None:
        self._used_bytes = sum(sum(_sizes(run).values()) for _, run in self._runs())

    def _runs(self) -> list[tuple[float, Path]]:
        """Return each run's directory with the time since its last request, longest first."""
        return sorted(((time.time() - _written_s(run / HEAD), run) for run in self.directory.glob("*/")), reverse=True)


def _sizes(run: Path) -> dict[str, int]:
    try:
        return {entry.name: entry.stat().st_size for entry in os.scandir(run)}
    except OSError:
        return {}


def _written_s(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0


def _delete(run: Path, *, keep: set[str]) -> None:
    for name in _sizes(run).keys() - keep:
        with contextlib.suppress(OSError):
            (run / name).unlink()


def _write(path: Path, pieces: Iterable[bytes]) -> None:
    """Write and sync a file. The head's commit syncs the directory."""
    part = path.with_name(f".{path.name}.part")
    with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.writelines(pieces)
        file.flush()
        os.fsync(file.fileno())
    part.replace(path)
