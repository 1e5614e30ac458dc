"""Spools sites' updates to the journal's directory as they arrive, and memory-maps them again for aggregation.

This keeps the server's memory independent of the number of sites. ``fl.aggregation`` stores updates here, and
``checkpoint`` reads them. Updates with wrong shapes or non-finite values are rejected before they are stored.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from fl.arrays import F32, ArrayFile, Arrays, FileArrays, Layout, named_blocks, vector_of, write_arrays
from fl.errors import FLError, JournalError
from fl.journal.event_log import Journal, round_directory
from fl.protocol.port import EVALUATION, Failure
from fl.strategies.base import Update
from fl.system.files.digests import Algorithm, is_intact
from fl.updates.half_precision import HalfArrays

SMALL_VECTOR = 1 << 14
"""Up to this many elements, testing each is faster than setting up a sum."""

CHECK_BLOCK = 1 << 18
"""Elements checked for NaN and infinity at a time; a block stays in the CPU cache until it is written."""


SUMS = "sums"
"""The directory of the sums from which a workflow resumes."""

SUM = "_sum"
"""Placeholder site name for the single update that secure aggregation yields; no site id begins with ``_``."""


class UnusableError(FLError):
    """An update that cannot be aggregated.

    Attributes:
        failure: The failure to record in the journal.
    """

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(reason, code=code)
        self.failure = Failure(code=code, reason=reason)


def spool(
    path: Path,
    arrays: Arrays,
    layout: Layout | None,
    *,
    algorithm: Algorithm = "sha256",
    durable: bool = True,
    metadata: Mapping[str, str] | None = None,
) -> tuple[Layout, str]:
    """Validate arrays while writing them to a file.

    Args:
        path: The destination.
        arrays: The arrays that a site sent.
        layout: The required layout; ``None`` accepts any.
        algorithm: Digest algorithm. An update is stored for one round, so a checksum that detects corruption is enough.
        durable: Whether to sync the file to disk.
        metadata: String metadata for the file's header.

    Returns:
        The layout and the file's digest.

    Raises:
        UnusableError: If a parameter is missing, unexpected, of the wrong shape, or not finite.
        StorageError: If the disk is full or a write fails.
    """
    found = Layout.of(arrays)
    if layout is not None and (difference := layout.difference(found)):
        raise UnusableError("wrong_shape", difference)
    if not found.size:
        raise UnusableError("no_parameters", "there are no parameters in it")
    return found, write_arrays(
        path, found, _finite_blocks(arrays), metadata=metadata, algorithm=algorithm, durable=durable
    )


def store_update(journal: Journal, number: int, site: str, arrays: Arrays, layout: Layout) -> str:
    """Store a site's update until its round is committed: on disk, or in memory within ``held_limit_bytes``.

    The journal syncs the file before it writes the next event.

    Returns:
        The file's digest, or an empty string if the update is held in memory.

    Raises:
        UnusableError: As ``spool`` does.
        StorageError: If the disk is full or a write fails.
    """
    opened = journal.state.round(number).opened  # empty if a late update is stored before the round opens
    if not opened or layout.size_bytes * len(opened[-1].cohort) > journal.held_limit_bytes:
        journal.round_directory(number)
        path = update_path(journal.directory, number, site)
        if isinstance(arrays, FileArrays):
            digest = _adopt_file(path, arrays, layout)
        else:
            _, digest = spool(path, arrays, layout, algorithm="crc32", durable=False)
        journal.defer_sync(path)
        return digest
    found = Layout.of(arrays)
    if found != layout and (difference := layout.difference(found)):
        raise UnusableError("wrong_shape", difference)
    vector_P = vector_of(arrays)
    if not is_finite(vector_P):
        list(_finite_blocks(arrays))  # raises with the name of the offending array
    journal.held[site] = vector_P
    return ""


def sent_bytes(arrays: Arrays | None, layout: Layout) -> int:
    """Return the size of an update as it was uploaded."""
    return arrays.bits_P.nbytes if isinstance(arrays, HalfArrays) else layout.size_bytes


def _adopt_file(path: Path, arrays: FileArrays, layout: Layout) -> str:
    """Validate an update that arrived as a complete file, and move it into place."""
    if difference := layout.difference(arrays.layout):
        raise UnusableError("wrong_shape", difference)
    for _ in _finite_blocks(arrays):
        pass
    arrays.move_to(path, durable=False)
    return arrays.digest


def discard_sums(journal: Journal) -> None:
    """Delete the raw sums of workflows, which can reveal more than their results."""
    if (directory := journal.directory / SUMS).exists():
        shutil.rmtree(directory)


def remove_orphans(journal: Journal) -> None:
    """Delete partial files, and updates that no event refers to, after a crash."""
    for path in (*(journal.directory / "rounds").rglob("*.part"), *journal.directory.glob(".measured.json.*.part")):
        path.unlink()
    number = journal.state.committed_rounds + 1
    named = {update.site for update in _updates(journal, number)}
    for path in update_files(journal.directory, number):
        if site_of(path) not in named:
            path.unlink()


def damaged(journal: Journal, number: int) -> Iterator[tuple[StoredUpdate, str]]:
    """Yield each received update of a round whose file is missing or corrupt, with the reason."""
    for update in _updates(journal, number):
        path = update_path(journal.directory, number, update.site)
        if journal.held_limit_bytes and not path.exists():
            yield update, "it was in memory when the process ended"
            continue
        try:
            if not is_intact(path, update.digest):
                yield update, "its digest does not match"
        except JournalError as err:
            yield update, err.message


def survivors(journal: Journal, number: int) -> list[StoredUpdate]:
    """Return the updates that a closed round aggregates, in site order, or the single securely aggregated sum."""
    entry = journal.state.round(number)
    assert entry.closed is not None
    sites = {*entry.closed.survivors, SUM}
    return [update for update in _updates(journal, number) if update.site in sites]


def open_updates(
    journal: Journal, number: int, updates: Sequence[StoredUpdate], stack: contextlib.ExitStack
) -> list[Update]:
    """Open updates for aggregation: memory-mapped files, which ``stack`` closes, or arrays held in memory."""
    opened = []
    for update in updates:
        create = functools.partial(Update, site=update.site, num_examples=update.num_examples, metrics=update.metrics)
        if (held := journal.held.get(update.site)) is not None:
            opened.append(create(vector_P=held))
            continue
        file = ArrayFile(update_path(journal.directory, number, update.site))
        stack.callback(file.close)
        opened.append(create(vector_P=file.vector_P, release=file.release))
    return opened


@dataclasses.dataclass(frozen=True, slots=True)
class StoredUpdate:
    """A stored update: one site's, or the securely aggregated mean of all survivors."""

    site: str
    digest: str
    num_examples: int
    metrics: Mapping[str, float]


def _updates(journal: Journal, number: int) -> list[StoredUpdate]:
    entry = journal.state.round(number)
    found = [
        StoredUpdate(site, landed.digest, landed.num_examples, landed.metrics)
        for site, landed in sorted(entry.landed.items())
    ]
    if entry.sum:
        metrics = {name: value for name, value in entry.sum.metrics.items() if not name.startswith(EVALUATION)}
        found.append(StoredUpdate(SUM, entry.sum.digest, entry.sum.num_examples, metrics))
    return found


def update_path(directory: Path, number: int, site: str) -> Path:
    """Return the path of a site's update in a round."""
    return round_directory(directory, number) / f"update-{site}.safetensors"


def update_files(directory: Path, number: int) -> list[Path]:
    """Return the paths of all updates of a round that are on disk."""
    return sorted(path for path in round_directory(directory, number).glob("*") if is_update(path.name))


def is_update(name: str) -> bool:
    """Whether a file of this name is an update."""
    return name.startswith("update-") and name.endswith(".safetensors")


def site_of(path: Path) -> str:
    """Return the site that an update file belongs to."""
    return path.name.removeprefix("update-").removesuffix(".safetensors")


def _finite_blocks(arrays: Arrays) -> Iterator[F32]:
    for name, vector in named_blocks(arrays):
        if not is_finite(vector):
            raise UnusableError("not_finite", f"{name} contains NaN or infinity")
        yield vector


def is_finite(vector: F32) -> bool:
    """Whether all values are finite. Testing the sum is faster; elements are tested only if it is not finite."""
    if len(vector) <= SMALL_VECTOR:
        return bool(np.isfinite(vector).all())
    blocks = (vector[start : start + CHECK_BLOCK] for start in range(0, len(vector), CHECK_BLOCK))
    # ``einsum`` rather than ``sum``, which would warn about the non-finite values.
    return all(math.isfinite(np.einsum("i->", block)) or np.isfinite(block).all() for block in blocks)
