"""Downloads the model file of a verified release, within the owner's limits.

The partial file is on the model volume. It survives a lost connection and a restart, so no byte is fetched twice. The
transfer pauses outside the owner's hours, when its share of the daily budget is spent, and while the volume is too
small. It shares the download rate limit with runs, and gives way to their transfers.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from edge.connection.centre import CentreClient
from edge.connection.channel import JITTER, LostError
from edge.connection.files import file_pieces
from edge.connection.limits import Limits
from fl.console import human_bytes
from fl.errors import RefusedError, StorageError
from fl.link import link_pb2
from fl.link.files import DamagedError, PartialFile, part_of
from fl.serving.directory import MODEL_FILE
from fl.serving.release import Release

POLL_S = 1.0
PIECE_BYTES = 256 * 1024
RESERVE_BYTES = 16 * 1024 * 1024
"""Space that stays free on the model volume, so that a rollback can still be recorded."""
LONGEST_YIELD_S = 5.0
"""How long each chunk waits for the transfers of runs. Without a bound, a busy site would never get a release."""

OnState = Callable[[str, str], Awaitable[None]]


class CentreRefusedError(RefusedError):
    """The centre does not serve the file now, for example because the site is in quarantine. Retry later."""


async def download(centre: CentreClient, release: Release, directory: Path, on_state: OnState) -> Path:
    """Download a release's model, and return its path once it is on disk and matches the signed digest.

    Args:
        centre: Client for the gateway.
        release: The verified release.
        directory: A directory on the model volume for this release alone.
        on_state: Receives ``waiting`` with a reason, or ``downloading``.

    Raises:
        CentreRefusedError: If the centre refuses the download. The partial file is kept.
        RefusedError: If the file's size or digest is not the signed one. The partial file is deleted.
        StorageError, OSError: If the volume cannot be written.
    """
    path = directory / MODEL_FILE
    with contextlib.suppress(FileNotFoundError):  # the link stopped before the installation; verify the file again
        path.rename(part_of(path))
    is_resumed = part_of(path).exists()
    while True:
        try:
            await _download(centre, release, path, on_state)
        except DamagedError as err:
            if not is_resumed:
                raise RefusedError(f"the model file does not match the signed release: {err.message}") from err
            is_resumed = False  # a power failure may have damaged the partial file, so start again, once
        except StorageError:
            if shutil.disk_usage(directory).free < RESERVE_BYTES:
                part_of(path).unlink(missing_ok=True)
            raise
        else:
            return path


async def _download(centre: CentreClient, release: Release, path: Path, on_state: OnState) -> None:
    file = await asyncio.to_thread(PartialFile, path, release.digest, writes_behind=True)
    try:
        while file.size_bytes < release.size_bytes:
            if reason := _pause_reason(centre.limits, release, file):
                await on_state("waiting", reason)
                await asyncio.sleep(POLL_S)
                continue
            await on_state("downloading", "")
            try:
                await _resume(centre, release, file)
            except LostError:
                await asyncio.sleep(POLL_S * JITTER.uniform(0.2, 1))
        await asyncio.to_thread(file.finish)
    finally:
        file.close()


def _pause_reason(limits: Limits, release: Release, file: PartialFile) -> str:
    """Return why the download must wait, or an empty string. The text is constant, so that it is reported once."""
    needed = release.size_bytes - file.size_bytes
    if shutil.disk_usage(file.path.parent).free < needed + RESERVE_BYTES:
        total = human_bytes(release.size_bytes + RESERVE_BYTES)
        return f"the model volume is full: this release needs {total} of free space"
    return limits.closed_for_release(needed)


async def _resume(centre: CentreClient, release: Release, file: PartialFile) -> None:
    """Download until the file is complete or the transfer has to pause.

    Raises:
        LostError: If the connection was lost.
        CentreRefusedError, RefusedError, StorageError: As ``download``.
    """
    limits, received = centre.limits, file.size_bytes
    request = link_pb2.FileAsk(digest=release.digest, offset=received, piece_bytes=limits.down.piece_bytes(PIECE_BYTES))
    mismatch = ""
    try:
        async with (
            centre.channel.downloading() as stub,
            contextlib.aclosing(file_pieces(stub, request)) as pieces,
        ):
            async for piece in pieces:
                limits.count(down=len(piece.data), is_release=True)
                received += len(piece.data)
                size = release.size_bytes
                if piece.HasField("state"):
                    if piece.state.refusal:
                        raise RefusedError(piece.state.refusal)
                    size = piece.state.size_bytes
                if (size := max(size, received)) != release.size_bytes:
                    mismatch = f"the centre sends {size} bytes, but the signed release has {release.size_bytes}"
                    break
                await asyncio.to_thread(file.write, piece.data)
                await limits.down.acquire(len(piece.data))
                if received == release.size_bytes or _pause_reason(limits, release, file):
                    return
                await _yield_to_runs(limits)
    except RefusedError as err:
        raise CentreRefusedError(f"the centre refuses the download: {err.message}") from err
    finally:
        limits.flush()
    if mismatch:
        part_of(file.path).unlink(missing_ok=True)
        raise RefusedError(f"the model file does not match the signed release: {mismatch}")
    raise CentreRefusedError("the centre ended the download early")


async def _yield_to_runs(limits: Limits) -> None:
    """Wait while a run transfers data. Flow control then stops this stream, and only this one."""
    deadline = time.monotonic() + LONGEST_YIELD_S
    while limits.is_run_transferring and time.monotonic() < deadline:
        await asyncio.sleep(POLL_S / 10)
