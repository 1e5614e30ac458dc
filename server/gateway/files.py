"""Transfer models, updates and masked vectors as files between a ServerApp and its sites, bypassing SuperLink.

Flower's messages carry only the files' digests. Each run has one directory, ``files/<run>/``::

    <digest>                 a model named by the run's messages; the ServerApp links it there (fl.flower.files)
    <message id>.<digest>    a site's upload in reply to a message; the ServerApp moves it away

A ``.part`` suffix marks an incomplete upload, which can be resumed. A site may download or upload a file only for a
message that was delivered to it and is not answered yet. ``servicers`` calls this module.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from pathlib import Path

from fl.errors import FLError, RefusedError, StorageError
from fl.flower.wire import messages
from fl.link import link_pb2 as link
from fl.link.chunks import DataPiece, Piece
from fl.link.files import (
    DAMAGED,
    DIGEST,
    FORBIDDEN,
    PIECE_BYTES,
    UNAVAILABLE,
    DamagedError,
    PartialFile,
    SupersededError,
    part_of,
    size_of,
)
from fl.system.files import storage_error
from server.gateway.counters import Counters
from server.gateway.ledger import Delivery
from server.gateway.nodes import Node
from server.settings.gateway import MIB, GatewayConfig

SMALLEST_PIECE = 4096
RETENTION_S = 3600.0
"""How long a run's files are kept after its ServerApp has disconnected."""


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

    async def give(self, node: Node, ask: link.FileAsk) -> AsyncIterator[Piece]:
        """Stream the file that a message names, starting at the requested offset.

        Raises:
            RefusedError: If no message of the site names the file, or the file no longer exists.
        """
        delivery = node.delivery(ask.message_id)
        if not ask.digest or messages.attachment_digest(delivery.head) != ask.digest:
            raise RefusedError(f"file {ask.digest[:16]} belongs to no message of site {node.site}")
        path = self.directory / str(delivery.run_id) / ask.digest
        async with contextlib.aclosing(self.stream(path, ask, node.site, delivery.run_id)) as pieces:
            async for piece in pieces:
                yield piece

    async def stream(self, path: Path, ask: link.FileAsk, site: str, run_id: int) -> AsyncGenerator[Piece]:
        """Stream a file that the site may download, and count its bytes for a run; run 0 means outside any run.

        Raises:
            RefusedError: If the file no longer exists.
        """
        piece_bytes = min(max(ask.piece_bytes, SMALLEST_PIECE), PIECE_BYTES)
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise RefusedError(f"the model {ask.digest[:16]} is no longer needed") from None
        try:
            size, offset = os.fstat(descriptor).st_size, ask.offset
            state = link.FileState(offset=offset, size_bytes=size, status=200)
            yield link.FilePiece(state=state)
            while offset < size and (data := await _read(descriptor, piece_bytes, offset)):
                offset += len(data)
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
        path = self._upload_path(self._check_upload(node, ask), ask.digest)
        if (partial := self._growing.pop(path, None)) is not None:
            partial.close()
        size, is_whole = size_of(path)
        return link.FileState(offset=size, is_whole=is_whole, status=200)

    async def take(self, node: Node, ask: link.FileAsk, pieces: AsyncIterator[bytes]) -> link.FileState:
        """Receive an upload, starting at the requested offset.

        Raises:
            RefusedError: If the site may not upload the file, or sends more bytes than it declared.
        """
        delivery = self._check_upload(node, ask)
        path = self._upload_path(delivery, ask.digest)
        if size_of(path)[1]:
            return link.FileState(offset=ask.size_bytes, is_whole=True, status=200)
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            self._drop_others(delivery, path)
            partial = await asyncio.to_thread(PartialFile, path, ask.digest, writes_behind=True)
            if (before := self._growing.get(path)) is not None:
                before.close()
            self._growing[path] = partial
            try:
                await self._append_chunks(node, delivery, partial, ask, pieces)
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

    def _drop_others(self, delivery: Delivery, path: Path) -> None:
        """Keep only a message's latest upload, so that ``reply_mib`` bounds the disk space that a site can use."""
        for other in set(path.parent.glob(f"{delivery.message_id}.*")) - {part_of(path)}:
            if (partial := self._growing.pop(other.with_suffix(""), None)) is not None:
                partial.close()
            other.unlink(missing_ok=True)

    async def _append_chunks(
        self,
        node: Node,
        delivery: Delivery,
        partial: PartialFile,
        file_request: link.FileAsk,
        pieces: AsyncIterator[bytes],
    ) -> None:
        if partial.size_bytes != file_request.offset:
            raise SupersededError
        received_bytes = file_request.offset
        async with partial.appending(lambda size: self._counters.add(node.site, delivery.run_id, up=size)) as append:
            async for piece in pieces:
                if (received_bytes := received_bytes + len(piece)) > file_request.size_bytes:
                    raise RefusedError(f"the file exceeds its declared size of {file_request.size_bytes} bytes")
                await append(piece)
        if partial.size_bytes == file_request.size_bytes:
            await asyncio.to_thread(partial.finish)

    def _check_upload(self, node: Node, file_request: link.FileAsk) -> Delivery:
        """Validate an upload request and return the message that it replies to.

        Raises:
            RefusedError: If the site has no such message, or the digest or size is not acceptable.
        """
        if not DIGEST.fullmatch(file_request.digest):
            raise RefusedError("the file's digest is not a SHA-256")
        if file_request.size_bytes > self.most_bytes:
            raise RefusedError(
                f"the file has {file_request.size_bytes >> 20} MiB; the limit is {self._config.reply_mib} MiB"
            )
        return node.delivery(file_request.message_id)

    def _upload_path(self, delivery: Delivery, digest: str) -> Path:
        return self.directory / str(delivery.run_id) / f"{delivery.message_id}.{digest}"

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


async def _read(descriptor: int, size_bytes: int, offset: int) -> bytes:
    """Read a chunk directly if its last byte is in the page cache, and otherwise in a worker thread."""
    try:
        os.preadv(descriptor, [bytearray(1)], offset + size_bytes - 1, os.RWF_NOWAIT)
    except OSError:
        return await asyncio.to_thread(os.pread, descriptor, size_bytes, offset)
    return os.pread(descriptor, size_bytes, offset)


def refused(err: FLError) -> link.FileState:
    """Convert an error to a transfer status: temporary for a storage error such as a full disk, otherwise permanent."""
    if isinstance(err, StorageError):
        return link.FileState(status=UNAVAILABLE, refusal="the centre cannot store the file at the moment")
    return link.FileState(status=FORBIDDEN, refusal=err.message)
