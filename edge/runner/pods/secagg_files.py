"""Copies the site's secure aggregation state to a task pod and back. Used by the pod executor and the pod's agent.

A task reads the keys, the owner's policy and the ledgers from a directory (``fl.worker.secagg``), which in a pod is an
in-memory volume. The pod receives the files with its message, and the runner stores the changed files before the reply
leaves the site. As without pods, the ledgers are thus durable before the centre sees a reply, and a lost pod has
revealed nothing. A pod can only append to the privacy ledger, so spent budget stays spent.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path

from edge.runner import task_file
from fl.errors import StorageError
from fl.privacy.ledger import FILE as PRIVACY_LEDGER
from fl.privacy.ledger import HEAD as PRIVACY_HEAD
from fl.system.files import write_atomic

LEDGER = "ledger.json"
LEDGERS = (LEDGER, PRIVACY_LEDGER, PRIVACY_HEAD)
_RECEIPT = re.compile(r"receipts/[0-9]{1,20}-round-[0-9]{1,9}\.json")
RECEIPTS_KEPT = 100
MAX_BYTES = 16 * 1024 * 1024


def pack(directory: Path, path: Path) -> None:
    """Write a directory's files to a task file, except the receipts, which a pod does not need.

    Raises:
        StorageError: If the write fails.
    """
    writer = task_file.Writer(path)
    for file in sorted(directory.iterdir()) if directory.is_dir() else ():
        if file.is_file() and not file.name.startswith("."):
            writer.add(file.name, file.read_bytes())
    writer.finish()


def unpack(path: Path, directory: Path) -> dict[str, bytes]:
    """Replace a directory's files with those from a task file, readable by the owner only.

    Returns:
        Their digests, for ``changed``.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for old in directory.rglob("*"):
        if old.is_file():
            old.unlink()
    digests = {}
    for name, content in task_file.read(path):
        write_atomic(directory / Path(name).name, content, mode=0o600, sync=False)
        digests[Path(name).name] = hashlib.sha256(content).digest()
    return digests


def changed(directory: Path, before: Mapping[str, bytes], path: Path) -> bool:
    """Write the ledgers and receipts that a task has changed to a task file, for the runner to store.

    Returns:
        Whether any file has changed.
    """
    found = {}
    for file in sorted(directory.rglob("*")) if directory.is_dir() else ():
        name = file.relative_to(directory).as_posix()
        if file.is_file() and (name in LEDGERS or _RECEIPT.fullmatch(name)):
            content = file.read_bytes()
            if before.get(name) != hashlib.sha256(content).digest():
                found[name] = content
    if not found:
        return False
    writer = task_file.Writer(path)
    for name, content in found.items():
        writer.add(name, content)
    writer.finish()
    return True


def keep(path: Path, directory: Path) -> None:
    """Durably store the ledgers and receipts that a pod uploaded.

    Raises:
        StorageError: If the write fails, or the upload is too large, has other files, or drops privacy ledger entries.
    """
    if path.stat().st_size > MAX_BYTES:
        raise StorageError(f"a pod uploaded {path.stat().st_size} bytes of secure aggregation state, which is too much")
    # Write the ledger before the head that counts its entries, so that a crash does not look like truncation.
    for name, content in sorted(task_file.read(path), key=lambda file: file[0] == PRIVACY_HEAD):
        if name not in LEDGERS and not _RECEIPT.fullmatch(name):
            raise StorageError(f"a pod uploaded the file {name[:80]!r}, which it may not change")
        if (
            name == PRIVACY_LEDGER
            and (directory / PRIVACY_LEDGER).exists()
            and not content.startswith((directory / PRIVACY_LEDGER).read_bytes())
        ):
            raise StorageError("a pod uploaded a privacy ledger in which entries are missing")
        (directory / name).parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(directory / name, content, mode=0o600)
    for old in sorted((directory / "receipts").glob("*.json"))[:-RECEIPTS_KEPT]:
        old.unlink()
