"""Downloads models and uploads updates as files, outside Flower's messages. Used by the intake and the outbox.

::

    files/<digest>                  a downloaded model; the newest are cached, so that a model downloaded for
                                    evaluation is not downloaded again for training
    files/<digest>.part             a partial download, which resumes after a restart
    files/up/<reply id>.<digest>    a reply's attachment; the runner writes it before it stores the reply, and it is
                                    uploaded first, so that the server has the file when the reply arrives

If a thin run offers a model's difference from a cached one, the link downloads that instead, and computes the model.
The result is verified like a download. If anything fails, the whole model is downloaded.

The owner's windows, rate limits and daily budget apply to each chunk. A paused transfer resumes at the next byte, so a
file that is larger than the budget takes several days.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from pathlib import Path

from edge.connection.centre import STALLED_S, CentreClient
from edge.connection.channel import JITTER, LostError
from edge.connection.differences import apply_difference
from edge.connection.limits import Bucket
from edge.connection.striping import Striping
from edge.spool import datagrams
from fl.causes import Cause, Reason
from fl.console import human_bytes
from fl.errors import FLError, RefusedError, StorageError
from fl.flower.wire import deadlines, messages
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.chunks import DataPiece, Piece
from fl.link.files import (
    DAMAGED,
    FORBIDDEN,
    PIECE_BYTES,
    UNAVAILABLE,
    DamagedError,
    PartialFile,
    part_of,
    reuse,
    size_of,
)
from fl.system.files.digests import content_digest, is_intact
from fl.system.files.file_errors import lacks_space, writing
from fl.system.files.hashes import FILE_DIGEST, algorithm_of

log = logging.getLogger(__name__)

CACHED_MODELS = 2
"""Number of cached models."""
TRIES = 3
REFUSED_S = 5.0
UNAVAILABLE_S = 0.5


class Files:
    """The link's file transfers and model cache.

    Args:
        directory: The ``files`` directory; created if needed.
        centre: Client for the gateway.
        runner: The runner's socket, which is notified when a download completes or fails.
    """

    def __init__(self, directory: Path, centre: CentreClient, *, runner: Path) -> None:
        self.directory, self._centre, self._runner = directory, centre, runner
        centre.channel.max_download_window_bytes = centre.limits.download_window_bytes
        self._downloads: dict[str, asyncio.Task[None]] = {}
        self._named_by: dict[str, str] = {}
        """The newest message that refers to each download, because an earlier message's run may have finished."""
        self._required: set[str] = set()
        """The downloads for which the runner waits, as opposed to those for a later message."""
        self._protected: frozenset[str] = frozenset()
        self._sizes: dict[str, tuple[int, int]] = {}
        """For each file of the current message: its size, and that of the upload that will follow it."""
        self._difference = link.Difference()
        """The difference that a message offered last."""
        self._in_use: list[str] = []
        """The differences that are being downloaded or applied, and their old models."""
        (directory / "up").mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in directory.iterdir():  # a power failure may have damaged them, so verify them on next use
            if FILE_DIGEST.fullmatch(path.name):
                path.rename(part_of(path))

    # ---- downloads ----

    def admit(self, envelope: link.Envelope) -> None:
        """Check a new message's attachment and object file; see ``check_capacity``."""
        objects = envelope.object_file
        transfer = envelope.transfer
        offset_s = self._centre.channel.clock_offset_s
        due_s = deadlines.due_s(envelope.head, transfer, received_s=self._centre.limits.clock() + offset_s) - offset_s
        if digest := messages.attachment_digest(envelope.head):
            other = {objects.digest: objects.size_bytes} if objects.digest else {}
            self.check_capacity(digest, transfer.down_bytes, transfer.up_bytes, other=other, due_s=due_s)
        elif objects.digest:
            self.check_capacity(objects.digest, objects.size_bytes, 0, due_s=due_s)

    def note_difference(self, difference: link.Difference) -> None:
        """Remember the difference that a message offers, if it offers one."""
        if all(map(FILE_DIGEST.fullmatch, (difference.file.digest, difference.old_model, difference.new_model))):
            self._difference = link.Difference()
            self._difference.CopyFrom(difference)

    def _difference_for(self, digest: str) -> link.Difference | None:
        """Return the offered difference for a model, if its old model is cached and less is left to download."""
        difference = self._difference
        old_path = self.directory / difference.old_model
        if difference.new_model != digest or not old_path.is_file():
            return None
        is_smaller = difference.file.size_bytes < self._missing_bytes(digest, old_path.stat().st_size)
        return difference if is_smaller or difference.file.digest in self._in_use else None

    def may_prefetch(self, digest: str, size_bytes: int) -> bool:
        """Return whether a later message's model may be downloaded now: it and its update must fit on the disk.

        A daily budget is not spent on a message that the site has not accepted yet.
        """
        self._sizes.setdefault(digest, (size_bytes, 0))
        needed = self._missing_bytes(digest, size_bytes) + size_bytes
        return self._centre.limits.bytes_left() is None and needed <= shutil.disk_usage(self.directory).free

    def _missing_bytes(self, digest: str, size_bytes: int) -> int:
        return max(0, size_bytes - size_of(self.directory / digest)[0]) if FILE_DIGEST.fullmatch(digest) else size_bytes

    def check_capacity(
        self,
        digest: str,
        model_bytes: int,
        reply_bytes: int,
        *,
        other: Mapping[str, int] | None = None,
        due_s: float = math.inf,
    ) -> None:
        """Refuse a message whose files do not fit on the disk after eviction, or cannot be transferred in time.

        Args:
            digest: The model's digest.
            model_bytes: The model's size.
            reply_bytes: The size of the reply's attachment.
            other: The sizes of the message's other files, by digest.
            due_s: The Unix time, on the site's clock, by which the centre needs the reply.

        Raises:
            RefusedError: With the required and the available size or time.
        """
        path = self.directory / digest
        sizes = {name: (size, 0) for name, size in (other or {}).items()} | {digest: (model_bytes, reply_bytes)}
        down_bytes = sum(self._missing_bytes(name, size) for name, (size, _) in sizes.items())
        needed = down_bytes + reply_bytes
        if difference := self._difference_for(digest):
            difference_bytes = self._missing_bytes(difference.file.digest, difference.file.size_bytes)
            needed += difference_bytes
            down_bytes += difference_bytes - self._missing_bytes(digest, model_bytes)
        if 0 < reply_bytes < model_bytes:  # a rounded update, whose rounding error is stored as float32
            needed += model_bytes
        if shutil.disk_usage(self.directory).free < needed:
            self._evict(path, max_cached=1)
        if (free := shutil.disk_usage(self.directory).free) < needed:
            reason = f"the round needs {human_bytes(needed)} of disk, and {human_bytes(free)} are free"
            raise RefusedError(reason, cause=Cause.DISK_FULL)
        self._centre.limits.check_transfer(down_bytes, reply_bytes, due_s)
        self._sizes = sizes

    def protect(self, digests: Iterable[str]) -> None:
        """Exempt the current message's files from eviction, complete or partial, instead of the previous message's."""
        self._protected = frozenset(digests)
        if (obsolete := self._downloads.keys() - self._protected) and self._centre.limits.closed():
            for digest in obsolete:  # otherwise the gateway would refuse them only when the limits allow a request
                self._downloads[digest].cancel()

    def store(self, digest: str, content: bytes) -> None:
        """Store a file that arrived inside an envelope, and count it as traffic.

        Raises:
            DamagedError: If the content does not match the digest.
            StorageError: If the write fails.
        """
        self._centre.limits.count(down=len(content))
        if content_digest(content, algorithm_of(digest)) != digest:
            raise DamagedError(f"a file in the message does not match its digest {digest[:16]!r}")
        path, temporary = self.directory / digest, self.directory / f"{digest}.inline"
        if path.exists():
            return
        self._evict(path)
        with writing(path):  # not synced: the link verifies it again after a restart
            with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(content)
            temporary.rename(path)
        if download := self._downloads.get(digest):
            download.cancel()
        datagrams.send(self._runner, {"here": digest})

    def prefetch(self, message_id: str, digest: str, *, is_required: bool = True) -> None:
        """Start downloading a file, unless it is cached. A download in progress continues under the new message.

        Args:
            message_id: The message that authorises the download.
            digest: The file's digest.
            is_required: Whether this message needs the file. If only a later one does, a failure is not reported to
                the runner, and the next call resumes the download.
        """
        if not FILE_DIGEST.fullmatch(digest) or (self.directory / digest).exists():
            return
        self._named_by[digest] = message_id
        if is_required:
            self._required.add(digest)
        if digest not in self._downloads or self._downloads[digest].done():
            task = self._downloads[digest] = asyncio.create_task(self._fetch(digest))
            task.add_done_callback(lambda done: self._forget_download(digest, done))

    def _forget_download(self, digest: str, task: asyncio.Task[None]) -> None:
        if self._downloads.get(digest) is task:
            del self._downloads[digest], self._named_by[digest]
            self._required.discard(digest)

    async def _fetch(self, digest: str) -> None:
        path = self.directory / digest
        if (difference := self._difference_for(digest)) and await self._fetch_difference(difference):
            return
        self._evict(path, reuses=True)  # first, so that disk and page cache never hold three
        for tries_left in reversed(range(TRIES)):
            try:
                await self._download_file(digest, digest)
                datagrams.send(self._runner, {"here": digest})
                self._evict(path)
            except FLError as err:
                if isinstance(err, DamagedError) and tries_left:  # a power failure may have damaged the partial file
                    continue
                self._report_missing(digest, err)
            return

    def _report_missing(self, digest: str, err: FLError) -> None:
        if digest not in self._required:
            log.info("stopped prefetching the model %s: %s", digest[:16], err.message)
            return
        log.warning("cannot download the model %s: %s", digest[:16], err.message)
        reason = Reason(
            "the site cannot store it; see the site's log" if isinstance(err, StorageError) else err.message
        )
        if lacks_space(err):
            reason = Reason("it cannot be written to the site's disk", Cause.DISK_FULL)
        datagrams.send(self._runner, {"missing": digest, "reason": reason.text, **reason.details()})

    async def _fetch_difference(self, difference: link.Difference) -> bool:
        """Compute a model from its difference. Return ``False`` if the whole model has to be downloaded instead."""
        digest = difference.new_model
        path, old_path, difference_path = (
            self.directory / name for name in (digest, difference.old_model, difference.file.digest)
        )
        in_use = [difference.old_model, difference.file.digest]
        self._in_use += in_use
        try:
            self._sizes[difference.file.digest] = difference.file.size_bytes, self._sizes.get(digest, (0, 0))[1]
            if not difference_path.exists():
                await self._download_file(difference.file.digest, digest)
            await apply_difference(old_path, difference_path, path)
        except (FLError, OSError, ValueError) as err:
            log.warning("cannot use the difference of the model %s: %s", digest[:16], err)
            return False
        finally:
            for name in in_use:
                self._in_use.remove(name)
            difference_path.unlink(missing_ok=True)
        datagrams.send(self._runner, {"here": digest})
        with contextlib.suppress(OSError):
            os.utime(old_path, (0, 0))  # evicted first, because another run may still need its own last model
        self._evict(path)
        return True

    async def _download_file(self, digest: str, model: str) -> None:
        """Download a file with the authority of the message that names ``model``."""
        file = await asyncio.to_thread(PartialFile, self.directory / digest, digest)
        try:
            while not await self._resume_download(file, model):
                await asyncio.sleep(JITTER.uniform(0.05, 0.2))
            await asyncio.to_thread(file.finish, durable=False)  # the link verifies it again after a restart
        finally:
            self._centre.limits.remaining.pop(digest, None)
            file.close()
        kind = "model" if digest == model else "difference of the model"
        log.info("downloaded the %s %s, %d bytes", kind, model[:16], file.size_bytes)

    async def _resume_download(self, file: PartialFile, model: str) -> bool:
        """Download the rest of a file. Return ``False`` if a lost connection or the owner's limits interrupted it.

        Raises:
            RefusedError: If the centre refuses the download.
            StorageError: If the write fails.
        """
        self._note_progress(file.digest, file.size_bytes)
        async with self._centre.limits.transferring() as allowed_bytes:
            return await self._download(file, model, allowed_bytes)

    def _note_progress(self, digest: str, received_bytes: int) -> None:
        size, reply_bytes = self._sizes.get(digest, (0, 0))
        self._centre.limits.remaining[digest] = max(0, size - received_bytes), reply_bytes

    async def _download(self, file: PartialFile, model: str, allowed_bytes: int | None) -> bool:
        limits = self._centre.limits
        if allowed_bytes == 0:
            return False
        file_request = link.FileAsk(
            message_id=self._named_by[model],
            digest=file.digest,
            offset=file.size_bytes,
            size_bytes=0 if allowed_bytes is None else file.size_bytes + allowed_bytes,  # where the gateway stops
            piece_bytes=limits.down.piece_bytes(PIECE_BYTES),
        )
        size, received_bytes, is_striped_now = None, file.size_bytes, False
        left_bytes = self._sizes.get(file.digest, (0, 0))[0] - received_bytes
        try:
            async with (
                self._centre.channel.downloading() as single,
                self._striped(single, left_bytes, limits.down) as (stub, is_limited),
                contextlib.aclosing(file_pieces(stub, file_request)) as pieces,
                file.appending() as append,
            ):
                async for piece in pieces:
                    if piece.HasField("state"):
                        if piece.state.status == UNAVAILABLE:  # the gateway is waiting for the run's ServerApp
                            await asyncio.sleep(UNAVAILABLE_S)
                            return False
                        if piece.state.refusal:
                            raise RefusedError(piece.state.refusal)
                        size = piece.state.size_bytes
                        self._sizes[file.digest] = size, self._sizes.get(file.digest, (0, 0))[1]
                    if data := piece.data:
                        await append(data)
                        limits.count(down=len(data))
                        received_bytes += len(data)  # the file lags behind by one chunk
                        self._note_progress(file.digest, received_bytes)
                        await limits.down.acquire(len(data))
                        if limits.closed() or (is_striped_now := is_limited((size or 0) - received_bytes)):
                            break
        except LostError:
            return False
        except RefusedError:
            if self._named_by[model] != file_request.message_id:
                return False  # a later message has named the file meanwhile
            if not self._centre.channel.refused:
                raise
            await asyncio.sleep(REFUSED_S)  # the site is refused, not the file, and may be approved again
            return False
        if is_striped_now:  # without the pause that follows a lost connection
            return await self._download(file, model, allowed_bytes)
        return size is not None and file.size_bytes >= size

    @contextlib.asynccontextmanager
    async def _striped(
        self, single: link_pb2_grpc.LinkAsyncStub, left_bytes: int, bucket: Bucket
    ) -> AsyncIterator[tuple[link_pb2_grpc.LinkAsyncStub, Callable[[int], bool]]]:
        """Yield the stub for the rest of a file, and a function that says when to resume it on several connections."""
        channel, max_bytes_per_s = self._centre.channel, bucket.rate() or math.inf
        # A download that changes connections discards what is in transit, which a daily budget could not count.
        has_budget = self._centre.limits.bytes_left() is not None
        striping = Striping() if has_budget or channel.connection is None else channel.connection.striping
        if striping.is_useful(left_bytes, max_bytes_per_s):
            async with striping.connect(channel.max_download_window_bytes) as stub:
                yield stub, striping.watch_gain()
        else:
            yield single, striping.watch(max_bytes_per_s)

    def _evict(self, newest: Path, max_cached: int = CACHED_MODELS, *, reuses: bool = False) -> None:
        """Remove all but the protected and the newest files, and abandoned partial downloads.

        With ``reuses``, the download of ``newest`` overwrites one of them.
        """
        retained = {*self._protected, newest.name}
        exempt = {*retained, *self._in_use}
        found = [path for path in self.directory.iterdir() if FILE_DIGEST.match(path.name) and path.stem not in exempt]
        complete = sorted(
            (path for path in found if FILE_DIGEST.fullmatch(path.name)), key=lambda path: path.stat().st_mtime
        )
        downloading = {f"{digest}.part" for digest in self._downloads}
        parts = [path for path in found if path not in complete and path.name not in downloading]
        for path in (*complete[: max(0, len(complete) + len(retained) - max_cached)], *parts):
            if reuses and path in complete:
                reuse(path, newest)
            path.unlink(missing_ok=True)

    # ---- uploads ----

    def forget_others(self, reply_ids: Collection[str]) -> None:
        """Remove the files of all other replies."""
        for path in (self.directory / "up").iterdir():
            if path.name.partition(".")[0] not in reply_ids:
                with contextlib.suppress(OSError):  # one stuck file must not keep the others
                    path.unlink()

    async def send(
        self,
        message_id: str,
        path: Path,
        *,
        is_first_attempt: bool = False,
        before_sending: Callable[[], Awaitable[None]] | None = None,
    ) -> bool:
        """Upload a reply's file, resuming at the centre's offset. The file stays, because the centre may need it again.

        Args:
            message_id: The message that the reply answers.
            path: The attachment or object file.
            is_first_attempt: Whether the centre cannot have any of the file, which saves a round trip to ask it.
            before_sending: Awaited whenever the upload can start or continue after a wait.

        Returns:
            Whether the upload is complete. If not, the caller should retry later.

        Raises:
            LostError: If the connection was lost.
            RefusedError: If the centre refuses the file permanently.
            OSError: If the file cannot be read.
        """
        limits, size = self._centre.limits, path.stat().st_size
        digest = path.name.rpartition(".")[2]
        file_request = link.FileAsk(message_id=message_id, digest=digest, size_bytes=size)
        state = link.FileState()
        if not is_first_attempt:
            async with self._centre.channel.calling() as stub:
                state = await stub.FindFile(file_request, timeout=STALLED_S)
        try:
            while not state.is_whole and not state.refusal:
                file_request.offset = state.offset
                limits.remaining[path.name] = 0, size - state.offset
                async with (
                    limits.transferring(),
                    self._centre.channel.calling() as single,
                    self._striped(single, size - state.offset, limits.up) as (stub, is_limited),
                ):
                    if before_sending:
                        await before_sending()
                    state = await stub.PutFile(self._read(path, file_request, is_limited), timeout=STALLED_S)  # type: ignore[arg-type]
                if state.offset <= file_request.offset:  # otherwise it has paused, or continues on several connections
                    break
        finally:
            limits.remaining.pop(path.name, None)
        if state.status == DAMAGED and not await asyncio.to_thread(is_intact, path, digest):
            raise RefusedError("its file was damaged on this site's disk")
        if state.status == FORBIDDEN:
            raise RefusedError(state.refusal)
        if state.refusal:
            log.info("an upload was deferred: %s", state.refusal)
        return state.is_whole

    async def _read(
        self, path: Path, file_request: link.FileAsk, is_limited: Callable[[int], bool]
    ) -> AsyncIterator[Piece]:
        """Yield the remaining chunks of a file while the owner's limits allow, and until ``is_limited``."""
        limits = self._centre.limits
        yield link.FilePiece(ask=file_request)
        with path.open("rb", buffering=0) as file:
            file.seek(file_request.offset)
            while not (limits.closed() or is_limited(file_request.size_bytes - file.tell())):
                left = limits.bytes_left()
                data = file.read(min(limits.up.piece_bytes(PIECE_BYTES), PIECE_BYTES if left is None else left))
                if not data:
                    break
                limits.count(up=len(data))
                limits.remaining[path.name] = 0, file_request.size_bytes - file.tell()
                await limits.up.acquire(len(data))
                yield DataPiece(data)

    def stop(self) -> None:
        """Cancel all downloads."""
        for task in self._downloads.values():
            task.cancel()


def discard(path: Path) -> None:
    """Unlink a file now and close it in a thread, because freeing its blocks takes up to a second per gigabyte."""
    with contextlib.suppress(FileNotFoundError):
        file = path.open("rb")
        path.unlink()
        asyncio.get_running_loop().run_in_executor(None, file.close)


async def file_pieces(stub: link_pb2_grpc.LinkAsyncStub, file_request: link.FileAsk) -> AsyncGenerator[link.FilePiece]:
    """Yield a file's chunks, and cancel the call when the generator is closed."""
    call = stub.GetFile(file_request, timeout=STALLED_S)
    try:
        async for piece in call:
            yield piece
    finally:
        call.cancel()
