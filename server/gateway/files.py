"""Transfer models, updates and masked vectors as files between a ServerApp and its sites.

Flower's messages carry only the files' digests. Each run has one directory, ``files/<run>/``::

    <digest>                 a model or an object file named by the run's messages; the ServerApp puts it there
    <message id>.<digest>    a site's upload in reply to a message; the ServerApp moves it away
    spare.<number>           an update of the previous round, which the ServerApp returns for an upload to overwrite

A ``.part`` suffix marks an incomplete upload, which can be resumed. A site may download or upload a file only for a
message that is addressed to it and is not answered yet; it may also download the run's latest ``prefetch`` file that it
was sent. ``servicers`` calls this module, and ``router`` does for the small files inside envelopes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection
from pathlib import Path

from fl.errors import FLError, RefusedError, StorageError
from fl.link import link_pb2 as link
from fl.link import stripes
from fl.link.chunks import DataPiece, Piece
from fl.link.files import (
    DAMAGED,
    FORBIDDEN,
    MIN_PIECE_BYTES,
    MIN_SPARE_BYTES,
    PIECE_BYTES,
    SPARE,
    UNAVAILABLE,
    DamagedError,
    PartialFile,
    SupersededError,
    part_of,
    reuse,
    size_of,
)
from fl.system.files import storage_error
from fl.system.files.hashes import FILE_DIGEST
from server.gateway.counters import Counters
from server.gateway.nodes import Node, NotReadyError
from server.gateway.routing.mailboxes import DirectMessage
from server.settings.gateway import MIB, GatewayConfig

RETENTION_S = 3600.0
"""How long a run's files are kept after its ServerApp has disconnected."""
MAX_UPLOADS = 2
"""The files of one reply: its attachment and its object file."""


class Files:
    """The gateway's file store for all runs.

    Args:
        config: Provides the size limit.
        directory: Root directory; created if needed.
        counters: Counts the transferred bytes.
    """

    def __init__(self, config: GatewayConfig, directory: Path, counters: Counters) -> None:
        self.directory = directory
        self.most_bytes = config.reply_mib * MIB
        """Maximum size of an uploaded file."""
        self._config, self._counters = config, counters
        self._growing: dict[Path, PartialFile] = {}
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    async def stream_download(self, node: Node, ask: link.FileAsk) -> AsyncIterator[Piece]:
        """Stream the file that a message names, starting at the requested offset.

        Raises:
            RefusedError: If no message of the site names the file, or the file no longer exists.
        """
        run_id = node.run_of_file(ask.message_id, ask.digest)
        path = self.directory / str(run_id) / ask.digest
        async with contextlib.aclosing(self.stream(path, ask, node.site, run_id)) as pieces:
            async for piece in pieces:
                node.check_not_quarantined()
                yield piece

    async def stream(self, path: Path, ask: link.FileAsk, site: str, run_id: int) -> AsyncGenerator[Piece]:
        """Stream a file that the site may download, and count its bytes for a run; run 0 means outside any run.

        Raises:
            RefusedError: If the file no longer exists, or the stripe is invalid.
        """
        stripes.check(ask)
        piece_bytes = min(max(ask.piece_bytes, MIN_PIECE_BYTES), PIECE_BYTES)
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise RefusedError(f"the model {ask.digest[:16]} is no longer needed") from None
        try:
            size, offset = os.fstat(descriptor).st_size, ask.offset
            state = link.FileState(offset=offset, size_bytes=size, status=200)
            yield link.FilePiece(state=state)
            end = min(size, ask.size_bytes or size)
            offset += ask.stripe * piece_bytes
            while offset < end and (data := await _read(descriptor, min(piece_bytes, end - offset), offset)):
                offset += len(data) + max(0, ask.stripes - 1) * piece_bytes
                self._counters.add(site, run_id, down=len(data))
                yield DataPiece(data)
        finally:
            os.close(descriptor)

    def find(self, node: Node, ask: link.FileAsk) -> link.FileState:
        """Return how much of a site's upload has been received.

        Any call that is still writing the file is stopped, so that the offset stays valid until the site resumes.

        Raises:
            RefusedError: If the site may not upload the file.
        """
        if _is_in_accepted_reply(node, ask):
            return link.FileState(offset=ask.size_bytes, is_whole=True, status=200)
        path = self._upload_path(self._check_upload(node, ask), ask.digest)
        if (partial := self._growing.pop(path, None)) is not None:
            partial.close()
        size, is_whole = size_of(path)
        return link.FileState(offset=size, is_whole=is_whole, status=200)

    async def receive_upload(self, node: Node, ask: link.FileAsk, pieces: AsyncIterator[bytes]) -> link.FileState:
        """Receive an upload, starting at the requested offset.

        Raises:
            RefusedError: If the site may not upload the file, or sends more bytes than it declared.
        """
        if _is_in_accepted_reply(node, ask):
            return link.FileState(offset=ask.size_bytes, is_whole=True, status=200)
        message = self._check_upload(node, ask)
        path = self._upload_path(message, ask.digest)
        received_bytes, is_whole = size_of(path)
        if is_whole:
            return link.FileState(offset=ask.size_bytes, is_whole=True, status=200)
        if received_bytes != ask.offset:
            refusal = f"the centre has {received_bytes} bytes of this file, not {ask.offset}"
            return link.FileState(offset=received_bytes, status=UNAVAILABLE, refusal=refusal)
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            self._register_upload(message, ask.digest)
            if not received_bytes and ask.size_bytes >= MIN_SPARE_BYTES:
                for spare in itertools.islice(path.parent.glob(f"{SPARE}*"), 1):
                    reuse(spare, path)
            partial = await asyncio.to_thread(PartialFile, path, ask.digest, writes_behind=_is_journaled(message))
            if (before := self._growing.get(path)) is not None:
                before.close()
            self._growing[path] = partial
            try:
                if ask.digest not in message.uploads:  # discarded while the thread opened it
                    self._delete(path)
                await self._append_chunks(node, message, partial, ask, pieces)
            finally:
                partial.close()
                if self._growing.get(path) is partial:
                    del self._growing[path]
        except SupersededError:
            return link.FileState(status=UNAVAILABLE, refusal="another call is uploading this file")
        except DamagedError as err:
            return link.FileState(status=DAMAGED, refusal=err.message)
        except OSError as err:
            raise storage_error(path, err) from err
        return link.FileState(offset=partial.size_bytes, is_whole=partial.size_bytes == ask.size_bytes, status=200)

    def read_inline(self, run_id: int, digest: str, max_bytes: int) -> bytes | None:
        """Return the content of a run's file if it is small and readable; otherwise the site has to download it."""
        with contextlib.suppress(OSError), (self.directory / str(run_id) / digest).open("rb", buffering=0) as file:
            if os.fstat(file.fileno()).st_size <= max_bytes:
                return file.readall()
        return None

    def write_inline(self, message: DirectMessage, digest: str, content: bytes) -> None:
        """Store a verified file that arrived inside a reply. It is not synced, because the journal does that.

        Raises:
            StorageError: If the write fails.
        """
        path = self._upload_path(message, digest)
        if digest in message.uploads:
            self._delete(path)
        else:
            message.uploads.append(digest)
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            with open(os.open(part_of(path), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(content)
            part_of(path).rename(path)
        except OSError as err:
            self._delete(path)
            message.uploads.remove(digest)
            raise storage_error(path, err) from err

    def uploaded_bytes(self, message: DirectMessage, digest: str) -> int | None:
        """Return the size of a file of a message's reply; ``None`` if it is not complete."""
        size_bytes, is_whole = size_of(self._upload_path(message, digest))
        return size_bytes if is_whole else None

    def discard(self, message: DirectMessage, keep: Collection[str] = ()) -> None:
        """Stop and delete the uploads for a message, except those with the given digests."""
        for digest in set(message.uploads).difference(keep):
            self._delete(self._upload_path(message, digest))
        message.uploads = list(keep)

    def _register_upload(self, message: DirectMessage, digest: str) -> None:
        """Keep only a message's latest uploads, so that ``reply_mib`` bounds the disk space that a site can use."""
        latest = [*(other for other in message.uploads if other != digest), digest]
        self.discard(message, keep=latest[-MAX_UPLOADS:])

    def _delete(self, path: Path) -> None:
        if (partial := self._growing.pop(path, None)) is not None:
            partial.close()
        for name in (path, part_of(path)):
            with contextlib.suppress(OSError):  # ``sweep`` removes what is left
                name.unlink()

    async def _append_chunks(
        self,
        node: Node,
        message: DirectMessage,
        partial: PartialFile,
        ask: link.FileAsk,
        pieces: AsyncIterator[bytes],
    ) -> None:
        if partial.size_bytes != ask.offset:
            raise SupersededError
        received_bytes = ask.offset
        async with partial.appending(lambda size: self._counters.add(node.site, message.run_id, up=size)) as append:
            async for piece in pieces:
                if (received_bytes := received_bytes + len(piece)) > ask.size_bytes:
                    raise RefusedError(f"the file exceeds its declared size of {ask.size_bytes} bytes")
                node.check_not_quarantined()
                await append(piece)
        if partial.size_bytes == ask.size_bytes:
            await asyncio.to_thread(partial.finish, durable=_is_journaled(message))

    def _check_upload(self, node: Node, ask: link.FileAsk) -> DirectMessage:
        """Validate an upload request and return the message that it replies to.

        Raises:
            RefusedError: If the site has no such message, or the digest or size is not acceptable.
        """
        if not FILE_DIGEST.fullmatch(ask.digest):
            raise RefusedError("the file's digest is not a SHA-256 or a BLAKE3")
        if ask.size_bytes > self.most_bytes:
            raise RefusedError(f"the file has {ask.size_bytes >> 20} MiB; the limit is {self._config.reply_mib} MiB")
        return node.unanswered(ask.message_id)

    def _upload_path(self, message: DirectMessage, digest: str) -> Path:
        return self.directory / str(message.run_id) / f"{message.message_id}.{digest}"

    def sweep(self, is_alive: Callable[[int], bool]) -> None:
        """Remove the files of abandoned runs.

        Args:
            is_alive: Returns whether a run's ServerApp is connected.
        """
        for directory in self.directory.iterdir():
            if directory.name.isdigit() and is_alive(int(directory.name)):
                os.utime(directory)
            elif directory.stat().st_mtime < time.time() - RETENTION_S:
                shutil.rmtree(directory, ignore_errors=True)


def _is_journaled(message: DirectMessage) -> bool:
    """Return whether a reply's file must reach the disk. A masked vector is only added, and no restart reads it."""
    return message.stage != "mask"


def _is_in_accepted_reply(node: Node, ask: link.FileAsk) -> bool:
    """Return whether a link that resends its reply asks about a file that the ServerApp may already have moved."""
    message = node.mailbox.answered.get(ask.message_id)
    return message is not None and ask.digest in message.uploads


async def _read(descriptor: int, size_bytes: int, offset: int) -> bytes:
    """Read a chunk directly if its last byte is in the page cache, and otherwise in a worker thread."""
    try:
        os.preadv(descriptor, [bytearray(1)], offset + size_bytes - 1, os.RWF_NOWAIT)
    except (OSError, AttributeError):  # conda-forge's Python 3.11 has no RWF_NOWAIT
        return await asyncio.to_thread(os.pread, descriptor, size_bytes, offset)
    return os.pread(descriptor, size_bytes, offset)


def refused(err: FLError) -> link.FileState:
    """Convert an error to a transfer status: temporary for a full disk or during recovery, otherwise permanent."""
    if isinstance(err, NotReadyError):
        return link.FileState(status=UNAVAILABLE, refusal=err.message)
    if isinstance(err, StorageError):
        return link.FileState(status=UNAVAILABLE, refusal="the centre cannot store the file at the moment")
    return link.FileState(status=FORBIDDEN, refusal=err.message)
