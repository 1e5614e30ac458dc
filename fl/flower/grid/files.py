"""Blob stores for models, updates and masked vectors that are transferred as files, outside Flower's messages.

The ServerApp uses ``ServerBlobStore`` and the ClientApp uses ``SiteBlobStore``. A message names its attachment by
digest in its ``group_id``, which Flower forwards unchanged. The gateway and the links transfer the bytes, so SuperLink
and the SuperNodes handle only a few kilobytes. Sites whose link does not support files get packs (``records``) instead.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import functools
import os
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np

from fl.arrays import ITEM_BYTES, ArrayFile, Arrays, ArrayWriter, FileArrays, Layout, flat_blocks, write_arrays
from fl.errors import JournalError
from fl.link import link_pb2 as link
from fl.link.files import MIN_SPARE_BYTES, SPARE
from fl.protocol.port import Reply
from fl.protocol.rounding import Rounding
from fl.secagg.profiles import Vector
from fl.secagg.vector_file import VectorFile
from fl.system.files.digests import Algorithm, file_digest
from fl.system.files.file_errors import writing
from fl.system.files.hashes import algorithm_of
from fl.tasks.weights import sent_base
from fl.updates import difference
from fl.updates.half_precision import DTYPES, HalfArrays
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.state_store import DirectoryStore

UPDATE, VECTOR = "update", "vector"
"""The kinds of reply attachment."""


class ServerBlobStore:
    """The models that a ServerApp has published in its run's directory at the gateway."""

    def __init__(self) -> None:
        self._directory: Path | None = None
        self._digests: dict[Path, str] = {}
        self._published: set[str] = set()
        self._differences: dict[str, link.Difference] = {}

    def offer(self, directory: Path, model: ArrayFile, in_use: Collection[str], digest: str = "") -> str:
        """Publish a model for download, by hard link if possible.

        Args:
            directory: The run's directory.
            model: The model.
            in_use: Digests of earlier models that sites may still need; all other models are removed.
            digest: The model's digest, if already known.

        Returns:
            The model's digest.

        Raises:
            StorageError: If the write fails.
        """
        if not digest:
            digest = self._digests.get(model.path) or file_digest(model.path)
            self._digests = {model.path: digest}
        self._directory = directory
        destination = directory / digest
        with writing(destination):
            directory.mkdir(mode=0o700, exist_ok=True)
            for old in self._published.difference(in_use, [digest]):
                (directory / old).unlink(missing_ok=True)
                self._published.remove(old)
                if old_difference := self._differences.pop(old, None):
                    (directory / old_difference.file.digest).unlink(missing_ok=True)
            if not destination.exists():
                link_or_copy(model.path, destination)
        self._published.add(digest)
        return digest

    def offer_difference(self, directory: Path, path: Path, model_digest: str) -> link.Difference | None:
        """Publish a model's difference for as long as the model; ``None`` if the file is missing or for another model.

        Raises:
            StorageError: If the write fails.
        """
        if model_digest not in self._differences:
            digests = difference.digests_in(path)
            if digests is None or digests[1] != model_digest:
                return None
            file = link.FileRef(digest=file_digest(path, algorithm_of(model_digest)), size_bytes=path.stat().st_size)
            with writing(directory / file.digest):
                if not (directory / file.digest).exists():
                    link_or_copy(path, directory / file.digest)
            self._differences[model_digest] = link.Difference(file=file, old_model=digests[0], new_model=model_digest)
        return self._differences[model_digest]

    def offer_base(self, directory: Path, archive: Path, digest: str) -> None:
        """Publish a sent base until ``close``; raises ``StorageError`` if the write fails."""
        self._directory = directory
        with writing(directory / digest):
            directory.mkdir(mode=0o700, exist_ok=True)
            if not (directory / digest).exists():
                link_or_copy(archive, directory / digest)

    def recycle(self, updates: Sequence[Path]) -> None:
        """Move large updates that are no longer needed to where the next round's uploads overwrite them.

        That saves the gateway from allocating pages, and the ServerApp from freeing them. Unused ones are replaced.
        """
        with contextlib.suppress(OSError):  # for example, the gateway's directory is on another disk
            large = [path for path in updates if path.stat().st_size >= MIN_SPARE_BYTES]
            if large and self._directory is not None:
                for unused in self._directory.glob(f"{SPARE}*"):
                    unused.unlink(missing_ok=True)
                for number, path in enumerate(large):
                    path.rename(self._directory / f"{SPARE}{number}")

    def spare_bytes(self) -> int:
        """Return the disk space of the recycled updates, which is available to the next round."""
        size_bytes = 0
        for path in self._directory.glob(f"{SPARE}*") if self._directory else ():
            with contextlib.suppress(FileNotFoundError):
                size_bytes += path.stat().st_size
        return size_bytes

    def close(self) -> None:
        """Remove the run's files."""
        if self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)


def link_or_copy(path: Path, destination: Path) -> None:
    """Hard-link a file, or copy it if linking is not possible."""
    try:
        os.link(path, destination)
    except OSError as err:
        if err.errno not in (errno.EXDEV, errno.EPERM, errno.EMLINK, errno.ENOTSUP):
            raise
        part = destination.with_name(f"{destination.name}.part")
        shutil.copyfile(path, part)
        part.rename(destination)


def read_update(path: Path, digest: str) -> Arrays:
    """Memory-map an update that a site uploaded.

    Raises:
        ValueError: If the file is not a valid update.
    """
    try:
        file = ArrayFile(path, dtypes=tuple(ITEM_BYTES))
        for kind, dtype in DTYPES.items():
            if file.dtype == dtype:
                return HalfArrays(file.layout, file.vector_P.view(np.uint16), kind, file.release)
        return FileArrays(path, digest)
    except (JournalError, RecursionError) as err:
        path.unlink(missing_ok=True)
        raise ValueError("its file is not an update") from err


@dataclasses.dataclass(frozen=True, slots=True)
class SiteBlobStore:
    """The paths at which a task execution reads its message's model and writes its reply's attachment."""

    model: Path
    reply: Path
    state: Path | None = None
    """The directory of the site's state store for the task's dataset."""


_store: SiteBlobStore | None = None


@contextlib.contextmanager
def use_blob_store(store: SiteBlobStore) -> Iterator[None]:
    """Make ``store`` the current blob store while the ClientApp handles a message."""
    global _store
    previous, _store = _store, store
    try:
        yield
    finally:
        _store = previous


def attached_model() -> Arrays:
    """Memory-map the model attached to the current message.

    Raises:
        JournalError: If there is no such model.
    """
    if _store is None:
        raise JournalError("no model came with the message")
    return FileArrays(_store.model, "")


def attached_base() -> Path | None:
    """Return the folder of the current message's sent base, if the runner has provided one."""
    link = sent_base.link_beside(_store.model) if _store else None
    return link.resolve() if link and link.is_dir() else None


def state_store() -> DirectoryStore | None:
    """Return the site's state store for the current message, if the runner has provided one."""
    return DirectoryStore(_store.state) if _store and _store.state else None


def rounder(rounding: Rounding | None) -> ErrorFeedback | None:
    """Return the encoder for the requested format, with this site's stored error feedback."""
    store = state_store()
    return ErrorFeedback(rounding, store, keeps_history=True) if rounding and store else None


def _vector_path() -> Path:
    assert _store
    return _store.reply.with_name(f"{_store.reply.name}.part")


def vector_writer() -> Callable[[Iterable[Vector], Algorithm], VectorFile] | None:
    """Return the function that stores a masked vector until ``write_attachment`` attaches or deletes it."""
    return functools.partial(VectorFile.write, _vector_path()) if _store else None


def write_attachment(reply: Reply, *, algorithm: Algorithm = "sha256") -> tuple[str, str]:
    """Write a reply's update or masked vector as its attachment.

    Args:
        reply: The reply.
        algorithm: That of the message's attachment, which the link and the gateway therefore support.

    Returns:
        The attachment's digest and kind; both are empty if there is none.

    Raises:
        StorageError: If the write fails.
    """
    if _store is None:
        return "", ""
    if isinstance(reply.vector, VectorFile):
        is_supported = algorithm_of(reply.vector.digest) in ("sha256", algorithm)
        digest = reply.vector.digest if is_supported else reply.vector.digest_with(algorithm)
        with writing(_store.reply):
            reply.vector.path.rename(_store.reply)
        return digest, VECTOR
    _vector_path().unlink(missing_ok=True)
    if isinstance(half_arrays := reply.arrays, HalfArrays):
        dtype = DTYPES[half_arrays.kind]
        with ArrayWriter(_store.reply, half_arrays.layout, durable=False, algorithm=algorithm, dtype=dtype) as writer:
            writer.write(half_arrays.bits_P.data)
            return writer.finish(), UPDATE
    if reply.arrays is not None:
        layout = Layout.of(reply.arrays)
        return write_arrays(_store.reply, layout, flat_blocks(reply.arrays), durable=False, algorithm=algorithm), UPDATE
    if isinstance(reply.vector, np.ndarray):
        vector = np.ascontiguousarray(reply.vector, reply.vector.dtype.newbyteorder("<"))
        return VectorFile.write(_store.reply, [vector], algorithm).digest, VECTOR
    return "", ""
