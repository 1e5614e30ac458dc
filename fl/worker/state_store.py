"""Storage for what a site keeps between requests: the ``StateStore`` protocol and its backends.

A store is a flat set of files, each replaced atomically, for one site and one dataset. A key is ``<run>/<file>``.
``fl.worker.state_versions`` and ``fl.worker.error_feedback`` decide what the files contain.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import io
import mmap
import os
import re
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Protocol

from fl.arrays import SMALL_BYTES
from fl.causes import Cause
from fl.errors import StorageError, TaskError
from fl.protocol.site_state import StateRef
from fl.protocol.tags import Tag, with_tag
from fl.system.files import open_atomic, sync_directory
from fl.system.files.file_errors import reading, writing
from fl.worker.state_draft import LARGE_BYTES, Draft

Content = bytes | memoryview | mmap.mmap
Changes = Mapping[str, bytes | Draft | None]
"""Files that were written, in order, or deleted (``None``)."""

KEY = re.compile(r"[0-9a-f]{32}/[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")

_BLOCK_BYTES = 1 << 20

ANSWER = "private-answer"
"""The file with a run's last unmasked private answer. It has no versions, because it spends budget even if its round is
never aggregated."""


def run_key(run: str) -> str:
    """Return the first part of a run's keys. The centre chooses the id, so it is hashed against path traversal."""
    return hashlib.sha256(run.encode(errors="replace")).hexdigest()[:32]


class StateStore(Protocol):
    """The stored files of one site and dataset. Every method may raise ``StorageError``."""

    @property
    def directory(self) -> Path | None:
        """The directory on whose disk the files will be stored; ``None`` if that is on another machine."""
        ...

    def keys(self, prefix: str) -> list[str]:
        """Return the sorted keys of the run whose ``run_key`` is ``prefix``."""
        ...

    def read(self, key: str) -> Content | None:
        """Return a file's content, which later writes do not change; ``None`` if there is no such file."""
        ...

    def write(self, key: str, chunks: Iterable[bytes | memoryview]) -> None:
        """Create or replace a file atomically."""
        ...

    def new_draft(self, header_bytes: int) -> Draft | None:
        """Return an empty draft on the store's disk; ``None`` without a ``directory``."""
        ...

    def write_draft(self, key: str, draft: Draft) -> None:
        """Like ``write``, and without a copy if the file system allows that."""
        ...

    def link(self, key: str, source: str) -> None:
        """Give a file a second key, without a copy if the file system allows that."""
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

    @property
    def directory(self) -> Path:
        return self.path

    def keys(self, prefix: str) -> list[str]:
        with reading(self.path / prefix, StorageError), contextlib.suppress(FileNotFoundError):
            return sorted(key for name in os.listdir(self.path / prefix) if KEY.fullmatch(key := f"{prefix}/{name}"))
        return []

    def read(self, key: str) -> Content | None:
        path = self._file(key)
        with reading(path, StorageError), contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            if os.fstat(file.fileno()).st_size <= SMALL_BYTES:
                return file.readall()
            return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return None

    def write(self, key: str, chunks: Iterable[bytes | memoryview]) -> None:
        with open_atomic(self._prepare(key), mode=0o600, sync=self.durable) as file:
            for chunk in chunks:
                file.write(chunk)

    def new_draft(self, header_bytes: int) -> Draft:
        with writing(self.path):
            self._make_directory(self.path)
        return Draft(self.path, header_bytes)

    def write_draft(self, key: str, draft: Draft) -> None:
        if not draft.link(self._prepare(key), sync=self.durable):
            self.write(key, [draft.content()])

    def link(self, key: str, source: str) -> None:
        self.write_file(key, self._file(source))

    def write_file(self, key: str, source: Path) -> None:
        """Store a private file that is synced and no longer changes, as a hard link if possible."""
        path = self._prepare(key)
        part = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
        try:
            os.link(source, part)
        except OSError:  # such as another file system
            with reading(source, StorageError), source.open("rb") as file:
                self.write(key, iter(lambda: file.read(_BLOCK_BYTES), b""))
            return
        with writing(path):
            part.replace(path)
            part.unlink(missing_ok=True)  # the rename does nothing if both are one file already
            if self.durable:
                sync_directory(path.parent)

    def delete(self, key: str) -> None:
        with writing(self._file(key)):
            self._file(key).unlink(missing_ok=True)

    def _file(self, key: str) -> Path:
        return self.path / _checked(key)

    def _prepare(self, key: str) -> Path:
        """Return the path of a file that is about to be written."""
        path = self._file(key)
        with writing(path):
            self._make_directory(path.parent)
            for name in os.listdir(path.parent):
                if name.endswith(".part") and name.startswith("."):  # left by a process that was killed
                    (path.parent / name).unlink(missing_ok=True)
        return path

    def _make_directory(self, path: Path) -> None:
        if not path.is_dir():
            self._make_directory(path.parent)
            with contextlib.suppress(FileExistsError):
                path.mkdir(mode=0o700)
            if self.durable:
                sync_directory(path.parent)


@dataclasses.dataclass(slots=True)
class MemoryStore:
    """A view of a store that records changes instead of making them. With only bytes in it, it can be pickled.

    Attributes:
        files: The content by key. ``None`` stands for a file that exists but was not copied.
        changes: What was written and deleted; pass it to ``apply_changes``.
        directory: That store's directory, if it is on this machine. Large files then wait there as drafts.
    """

    files: dict[str, Content | Draft | None] = dataclasses.field(default_factory=dict)
    changes: dict[str, bytes | Draft | None] = dataclasses.field(default_factory=dict)
    directory: Path | None = None

    def keys(self, prefix: str) -> list[str]:
        return sorted(key for key in self.files if key.startswith(f"{prefix}/"))

    def read(self, key: str) -> Content | None:
        content = self.files.get(_checked(key))
        return content.content() if isinstance(content, Draft) else content

    def write(self, key: str, chunks: Iterable[bytes | memoryview]) -> None:
        buffer = io.BytesIO()
        remaining = iter(chunks)
        for chunk in remaining:
            if buffer.tell() + len(chunk) >= LARGE_BYTES and (draft := self.new_draft(0)):
                draft.append([buffer.getvalue(), chunk])
                draft.append(remaining)
                self._record(key, draft)
                return
            buffer.write(chunk)
        self._record(key, buffer.getvalue())

    def new_draft(self, header_bytes: int) -> Draft | None:
        return DirectoryStore(self.directory, durable=False).new_draft(header_bytes) if self.directory else None

    def write_draft(self, key: str, draft: Draft) -> None:
        self._record(key, draft)

    def link(self, key: str, source: str) -> None:
        self.write(key, [memoryview(self.read(source) or b"")])

    def delete(self, key: str) -> None:
        if _checked(key) in self.files:
            del self.files[key]
            self.changes[key] = None

    def _record(self, key: str, content: bytes | Draft) -> None:
        self.files[_checked(key)] = content
        self.changes[key] = content


@dataclasses.dataclass(frozen=True, slots=True)
class StoredAnswers:
    """A privacy ledger's ``AnswerCache`` in a store."""

    store: StateStore

    def read(self, run: str) -> bytes | None:
        content = self.store.read(f"{run_key(run)}/{ANSWER}")
        return None if content is None else bytes(content)

    def write(self, run: str, content: bytes) -> None:
        self.store.write(f"{run_key(run)}/{ANSWER}", [content])


def apply_changes(store: StateStore, changes: Changes) -> None:
    """Repeat the changes of a ``MemoryStore`` in another store. Deletions come last, so a crash loses nothing."""
    for key, content in changes.items():
        if isinstance(content, Draft):
            store.write_draft(key, content)
        elif content is not None:
            store.write(key, [content])
    for key, content in changes.items():
        if content is None:
            store.delete(key)


def _checked(key: str) -> str:
    if not KEY.fullmatch(key):
        raise StorageError(f"invalid site state key {key!r:.80}")
    return key


def reset_warning(ref: StateRef) -> str:
    """Return the warning of a site that continues without the state that a request names.

    Raises:
        TaskError: Unless a user has allowed that.
    """
    problem = f"its state of round {ref.round} is missing or damaged"
    if not ref.may_reset:
        raise TaskError(problem, public=True, code="state_missing", cause=Cause.STATE_MISSING)
    return with_tag(f"{problem}, so it continues with an empty state", Tag.STATE_RESET)
