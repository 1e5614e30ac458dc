"""Storage for what a site keeps between requests: the ``StateStore`` protocol and its backends.

A store is a flat set of files, each replaced atomically, for one site and one dataset. A key is ``<run>/<file>``.
``fl.worker.state_versions`` and ``fl.worker.error_feedback`` decide what the files contain.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import mmap
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Protocol

from fl.arrays import SMALL_BYTES
from fl.errors import StorageError
from fl.system._file_errors import reading, writing
from fl.system.files import open_atomic, sync_directory

Content = bytes | memoryview | mmap.mmap
Changes = Mapping[str, bytes | memoryview | None]
"""Files that were written, in order, or deleted (``None``)."""

KEY = re.compile(r"[0-9a-f]{32}/[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")

ANSWER = "private-answer"
"""The file with a run's last unmasked private answer. It has no versions, because it spends budget even if its round is
never aggregated."""


def run_key(run: str) -> str:
    """Return the first part of a run's keys. The centre chooses the id, so it is hashed against path traversal."""
    return hashlib.sha256(run.encode(errors="replace")).hexdigest()[:32]


class StateStore(Protocol):
    """The stored files of one site and dataset. Every method may raise ``StorageError``."""

    def keys(self, prefix: str) -> list[str]:
        """Return the sorted keys of the run whose ``run_key`` is ``prefix``."""
        ...

    def read(self, key: str) -> Content | None:
        """Return a file's content, which later writes do not change; ``None`` if there is no such file."""
        ...

    def write(self, key: str, chunks: Iterable[bytes | memoryview]) -> None:
        """Create or replace a file atomically."""
        ...

    def delete(self, key: str) -> None:
        """Delete a file if it exists."""
        ...


@dataclasses.dataclass(frozen=True, slots=True)
class DirectoryStore:
    """Files with mode 0600 in a directory, which is created by the first write. One process writes a run at a time.

    Attributes:
        path: The directory.
        durable: Whether writes are synced. Without that they survive a crash of the process, but not a power failure.
    """

    path: Path
    durable: bool = True

    def keys(self, prefix: str) -> list[str]:  # noqa: D102
        with reading(self.path / prefix, StorageError), contextlib.suppress(FileNotFoundError):
            return sorted(key for name in os.listdir(self.path / prefix) if KEY.fullmatch(key := f"{prefix}/{name}"))
        return []

    def read(self, key: str) -> Content | None:  # noqa: D102
        path = self._file(key)
        with reading(path, StorageError), contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            if os.fstat(file.fileno()).st_size <= SMALL_BYTES:
                return file.readall()
            return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return None

    def write(self, key: str, chunks: Iterable[bytes | memoryview]) -> None:  # noqa: D102
        path = self._file(key)
        with writing(path):
            self._make_directory(path.parent)
            for name in os.listdir(path.parent):
                if name.endswith(".part") and name.startswith("."):  # left by a process that was killed
                    (path.parent / name).unlink(missing_ok=True)
        with open_atomic(path, mode=0o600, sync=self.durable) as file:
            for chunk in chunks:
                file.write(chunk)

    def delete(self, key: str) -> None:  # noqa: D102
        with writing(self._file(key)):
            self._file(key).unlink(missing_ok=True)

    def _file(self, key: str) -> Path:
        return self.path / _checked(key)

    def _make_directory(self, path: Path) -> None:
        if not path.is_dir():
            self._make_directory(path.parent)
            with contextlib.suppress(FileExistsError):
                path.mkdir(mode=0o700)
            if self.durable:
                sync_directory(path.parent)


@dataclasses.dataclass(slots=True)
class MemoryStore:
    """Files as bytes, for a process that has no access to the site's store. It can be pickled.

    Attributes:
        files: The content by key. ``None`` stands for a file that exists but was not copied.
        changes: What was written and deleted; pass it to ``apply_changes``.
    """

    files: dict[str, bytes | None] = dataclasses.field(default_factory=dict)
    changes: dict[str, bytes | None] = dataclasses.field(default_factory=dict)

    def keys(self, prefix: str) -> list[str]:  # noqa: D102
        return sorted(key for key in self.files if key.startswith(f"{prefix}/"))

    def read(self, key: str) -> Content | None:  # noqa: D102
        return self.files.get(_checked(key))

    def write(self, key: str, chunks: Iterable[bytes | memoryview]) -> None:  # noqa: D102
        self.files[_checked(key)] = self.changes[key] = b"".join(map(bytes, chunks))  # a chunk may be reused

    def delete(self, key: str) -> None:  # noqa: D102
        if _checked(key) in self.files:
            del self.files[key]
            self.changes[key] = None


@dataclasses.dataclass(frozen=True, slots=True)
class StoredAnswers:
    """A privacy ledger's ``AnswerCache`` in a store."""

    store: StateStore

    def read(self, run: str) -> bytes | None:  # noqa: D102
        content = self.store.read(f"{run_key(run)}/{ANSWER}")
        return None if content is None else bytes(content)

    def write(self, run: str, content: bytes) -> None:  # noqa: D102
        self.store.write(f"{run_key(run)}/{ANSWER}", [content])


def apply_changes(store: StateStore, changes: Changes) -> None:
    """Repeat the changes of a ``MemoryStore`` in another store. Deletions come last, so a crash loses nothing."""
    for key, content in changes.items():
        if content is not None:
            store.write(key, [content])
    for key, content in changes.items():
        if content is None:
            store.delete(key)


def _checked(key: str) -> str:
    if not KEY.fullmatch(key):
        raise StorageError(f"invalid site state key {key!r:.80}")
    return key
