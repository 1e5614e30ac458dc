"""Caches the replay of a long privacy ledger, because each task is a new process.

A checkpoint applies only to the ledger with the same ``fingerprint``. Any other write, whether by an editor, a restore
or another program, changes the fingerprint, and the ledger is then replayed. Damage that leaves no trace in the file
system's metadata is found only by a replay; until then the checkpoint counts every charge that the ledger had.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from fl.errors import StorageError
from fl.system.files import write_atomic

VERSION = 1
"""Increase it when the encoding of the state or the meaning of a ledger's line changes."""

TAIL_BYTES = 16 * 1024
"""How much of a ledger's end a fingerprint covers. A shorter ledger needs no checkpoint."""


def fingerprint(ledger: Path) -> bytes:
    """Identify the present version of a ledger and its head, in constant time."""
    parts: list[object] = [VERSION]
    for path in (ledger, ledger.with_suffix(".head")):
        try:
            with path.open("rb") as file:
                status = os.fstat(file.fileno())
                file.seek(max(0, status.st_size - TAIL_BYTES))
                tail = hashlib.sha256(file.read()).hexdigest()
        except FileNotFoundError:
            parts.append(None)
        else:
            parts.append((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, tail))
    return repr(parts).encode()


def load(ledger: Path, version: bytes) -> bytes | None:
    """Return the state that was saved for a fingerprint; ``None`` if it is missing, outdated or damaged."""
    try:
        checksum, _, state = _path(ledger).read_bytes().partition(b"\n")
    except OSError:
        return None
    return state if checksum == _checksum(version, state) else None


def save(ledger: Path, version: bytes, state: bytes) -> None:
    """Save the state for a fingerprint. A failure only costs a replay."""
    with contextlib.suppress(StorageError):
        write_atomic(_path(ledger), _checksum(version, state) + b"\n" + state, mode=0o600, sync=False)


def discard(ledger: Path) -> None:
    """Make the next task replay the ledger."""
    with contextlib.suppress(OSError):
        _path(ledger).unlink()


def _path(ledger: Path) -> Path:
    return ledger.with_name(f".{ledger.stem}.checkpoint")  # hidden, so that no release copies it to a pod


def _checksum(version: bytes, state: bytes) -> bytes:
    return hashlib.sha256(version + state).hexdigest().encode()
