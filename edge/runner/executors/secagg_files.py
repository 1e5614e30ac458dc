"""Copies the site's secure aggregation state to a task pod and back. A sandbox counts as a pod here.

A task reads the keys, the owner's policy and the ledgers from a directory (``fl.worker.secagg``), which in a pod is an
in-memory volume. The pod receives the files with its message, and the runner stores the changed files before the reply
leaves the site. As without pods, the ledgers are thus durable before the centre sees a reply, and a lost pod has
revealed nothing. A pod can only add charges to the privacy ledgers, so spent budget stays spent. The policy is a copy,
and the approvals and the egress log never reach a pod.

A pod receives excerpts of the privacy ledgers (``fl.privacy.excerpts``), and uploads only its new lines. It uploads a
whole ledger only if it has begun that ledger, for a new population.
"""

from __future__ import annotations

import fcntl
import hashlib
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from fl.errors import RefusedError, StorageError
from fl.link import task_file
from fl.policy import loader, loss
from fl.privacy.excerpts import UNREADABLE, PodLedger, check_budget_stays_spent
from fl.privacy.ledger import FILE, HEAD, LOCK, Ledger, is_ledger_file, ledger_paths
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

LEDGER = "ledger.json"
LEDGERS = (LEDGER, FILE, HEAD)
"""The ledgers that every site has. Each population adds a privacy ledger and its head."""
_RECEIPT = re.compile(r"receipts/[0-9]{1,20}-round-[0-9]{1,9}\.json")
RECEIPTS_RETAINED = 100
MAX_BYTES = 16 * 1024 * 1024
_ADDED = ".added"
"""Follows a privacy ledger's name in an upload that has only its new lines."""


def pack(directory: Path, path: Path) -> None:
    """Write a directory's files to a task file, except the receipts, which a pod does not need.

    The privacy ledgers are replaced by their totals.

    Raises:
        StorageError: If the write fails.
    """
    excerpts: dict[str, bytes] = {}
    for ledger in ledger_paths(directory).values():
        excerpts |= PodLedger(ledger).excerpt()
    writer = task_file.Writer(path)
    for name, content in excerpts.items():
        writer.add(name, content)
    for file in sorted(directory.iterdir()) if directory.is_dir() else ():
        is_set_aside = file.match("privacy-*.jsonl")
        if is_set_aside or is_ledger_file(file.name):
            continue
        if file.is_file() and not file.name.startswith("."):
            writer.add(file.name, loader.copy_for_pod(file) if file.name == loader.FILE else file.read_bytes())
    if loss.is_required(directory / loader.FILE):  # the policy may have been lost since the task's admission
        writer.add(loss.MARKER, b"\n")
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
        if file.is_file() and _may_change(name):
            content = file.read_bytes()
            if before.get(name) != hashlib.sha256(content).digest():
                found[name] = content
    for ledger in ledger_paths(directory).values():
        if PodLedger(ledger).is_excerpt:
            found.pop(ledger.with_suffix(".head").name, None)
            if lines := found.pop(ledger.name, b""):
                found[ledger.name + _ADDED] = lines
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
    if path.stat().st_size > MAX_BYTES + _ledger_bytes(directory):
        raise StorageError(f"a pod uploaded {path.stat().st_size} bytes of secure aggregation state, which is too much")
    uploaded = dict(task_file.read(path))
    additions = _take_additions(uploaded, directory)
    if (name := next((name for name in uploaded if not _may_change(name)), None)) is not None:
        raise StorageError(f"a pod uploaded the file {name[:80]!r}, which it may not change")
    with writing(directory), (directory / LOCK).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the owner's commands write the ledgers too
        for ledger in {(directory / name).with_suffix(".jsonl") for name in uploaded if is_ledger_file(name)}:
            _check_appended(ledger, uploaded, path.parent)
        for extended, lines in additions:
            extended.check_lines(lines)
        for extended, lines in additions:
            extended.add_lines(lines)
        # Write a ledger before the head that counts its entries, so that a crash does not look like truncation.
        for name in sorted(uploaded, key=lambda name: name.endswith(".head")):
            (directory / name).parent.mkdir(mode=0o700, exist_ok=True)
            write_atomic(directory / name, uploaded[name], mode=0o600)
    for old in sorted((directory / "receipts").glob("*.json"))[:-RECEIPTS_RETAINED]:
        old.unlink()


def volume_mib(directory: Path) -> int:
    """Return the size of a pod's volume for these files. The ledger grows with each run, and is replaced by a copy."""
    return (MAX_BYTES + 2 * _ledger_bytes(directory)) // 2**20


def _ledger_bytes(directory: Path) -> int:
    ledger = directory / LEDGER
    return ledger.stat().st_size if ledger.exists() else 0


def _take_additions(uploaded: dict[str, bytes], directory: Path) -> list[tuple[PodLedger, bytes]]:
    """Remove each ledger's new lines from an upload. They stay, to be refused, if it also replaces that ledger."""
    additions = []
    for ledger in ledger_paths(directory).values():
        is_replaced = ledger.name in uploaded or ledger.with_suffix(".head").name in uploaded
        if ledger.name + _ADDED in uploaded and not is_replaced:
            additions.append((PodLedger(ledger), uploaded.pop(ledger.name + _ADDED)))
    return additions


def _may_change(name: str) -> bool:
    return name in LEDGERS or is_ledger_file(name) or _RECEIPT.fullmatch(name) is not None


def _check_appended(ledger: Path, uploaded: Mapping[str, bytes], scratch: Path) -> None:
    """Replay a privacy ledger without and with the upload, because an appended line could also start a new budget."""
    current = {file.name: file.read_bytes() for file in (ledger, ledger.with_suffix(".head")) if file.exists()}
    content = current.get(ledger.name, b"")
    if not uploaded.get(ledger.name, content).startswith(content[: content.rfind(b"\n") + 1]):
        raise StorageError("a pod uploaded a privacy ledger in which entries are missing")
    states = []
    with tempfile.TemporaryDirectory(dir=scratch) as folder:
        for files in (current, uploaded):
            for name in files.keys() & {ledger.name, ledger.with_suffix(".head").name}:
                Path(folder, name).write_bytes(files[name])
            try:
                states.append(Ledger(Path(folder, ledger.name)).read())
            except (RefusedError, KeyError, TypeError, ValueError, OverflowError) as err:
                raise StorageError(UNREADABLE) from err
    check_budget_stays_spent(*states)
