"""Copies one run's site state to a task pod and back. Used by the pod executor and the pod's agent.

The pod has the files that its request can read, and empty placeholders for the run's other files, on its scratch disk.
It uploads each file that the task wrote, and then the list of changes. The runner stores them durably before the reply
leaves the site, so a lost pod has changed nothing. A pod never receives or changes the state of another run or dataset.

A pod keeps large files for the run's next task. It uses one only if its size and time equal those of the runner's file:
a download gets the runner's time, and both sides give an upload the time in the order.
"""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from edge.runner.task.task_state import TaskState
from fl.arrays import SMALL_BYTES
from fl.errors import StorageError
from fl.system.files import disk
from fl.system.files.file_errors import reading, writing
from fl.system.handles import open_descriptor
from fl.worker import error_feedback, state_space
from fl.worker.state_file import Verifier
from fl.worker.state_space import PodSpace
from fl.worker.state_store import ANSWER, KEY, DirectoryStore
from fl.worker.state_versions import is_version
from fl.worker.update_slot import PREFIX

NAME = "state"
"""The key in an order, and the name of the list of changes in the endpoint's paths. Files have ``state-…``."""
MAX_FILES = 1000
_MAX_LIST_BYTES = 1 << 20

Stream = Callable[[str], Iterable[bytes]]
"""Downloads an input by its name."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """A run's files at the runner, as an order describes them."""

    prefixes: list[str]
    stamps: dict[str, list[int]]
    """The size and the time in nanoseconds of each file."""
    needed: list[str]
    upload_time_ns: int
    free_bytes: int
    scratch_bytes: int


def offer(state: TaskState, inputs: dict[str, Path], scratch_mib: int) -> dict[str, Any]:
    """Add the files that a task may read to its job's inputs, and return the entry for its order."""
    store = state.store
    stamps = {}
    for prefix in sorted(state.prefixes):
        for key in store.keys(prefix):
            with reading(store.path / key, StorageError):
                stamps[key] = _stamp((store.path / key).stat())
    listing = Listing(
        prefixes=sorted(state.prefixes),
        stamps=stamps,
        needed=[key for key in state.needed_keys() if key in stamps],
        upload_time_ns=time.time_ns(),
        free_bytes=state_space.free_bytes(store.path),
        scratch_bytes=scratch_mib * state_space.MIB,
    )
    inputs.update({_input_name(key): store.path / key for key in listing.needed})
    return dataclasses.asdict(listing)


def keep(changes: Path, uploads: Path, state: TaskState, entry: Mapping[str, Any]) -> None:
    """Durably store the changes that a pod uploaded. Deletions come last, so a crash loses nothing.

    Args:
        changes: The list of changes.
        uploads: The directory with the written files, each named by its position in the list.
        state: The task's state.
        entry: The result of ``offer``.

    Raises:
        StorageError: If a write fails, or the upload is malformed or has files of another run.
    """
    written, linked, deleted = _read_changes(changes, state)
    files = {key: uploads / str(number) for number, key in enumerate(written)}
    files |= {key: state.store.path / source for key, source in linked.items()}
    if not all(path.is_file() for path in files.values()):
        raise StorageError("a pod's upload of site state is incomplete")
    time_ns = entry["upload_time_ns"]
    for key, path in files.items():
        with writing(path), open_descriptor(path, os.O_RDONLY) as descriptor:
            os.fsync(descriptor)
        state.store.write_file(key, path)
        with writing(state.store.path / key):
            os.utime(state.store.path / key, ns=(time_ns, time_ns))
    for key in deleted:
        state.store.delete(key)


def _read_changes(path: Path, state: TaskState) -> tuple[list[str], dict[str, str], list[str]]:
    """Return the written keys, the new keys of unchanged files with their old ones, and the deleted keys."""
    try:
        with reading(path, StorageError), path.open("rb") as file:
            changes = json.loads(file.read(_MAX_LIST_BYTES))
        written = list(changes["written"])
        linked = dict(changes["linked"])
        deleted = list(changes["deleted"])
    except (ValueError, TypeError, KeyError, RecursionError) as err:
        raise StorageError("a pod uploaded site state that cannot be read") from err
    if len(written) + len(linked) + len(deleted) > MAX_FILES:
        raise StorageError(f"a pod uploaded more than {MAX_FILES} files of site state")
    for key in (*written, *linked, *linked.values(), *deleted):
        if not (isinstance(key, str) and KEY.fullmatch(key) and key.partition("/")[0] in state.prefixes):
            raise StorageError(f"a pod uploaded the file {key!r:.80}, which it may not change")
    return written, linked, deleted


class PodCopy:
    """In a pod: the site state of the latest run.

    Args:
        scratch: The pod's scratch directory.
    """

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch.absolute()
        self.store = DirectoryStore(scratch / "site-state", durable=False)
        self._run = ""
        self._held: dict[str, list[int]] = {}
        """The stamps of the files that may stay, because the runner has the same."""
        self._before: dict[str, tuple[int, ...]] = {}
        """The identity of each file when the task started."""

    def receive(self, entry: Mapping[str, Any] | None, run: str, stream: Stream) -> None:
        """Prepare the store for a task. Another run's files are deleted, even if this task has no state.

        Raises:
            StorageError: If a write fails, or the scratch space is too small.
        """
        if run != self._run:
            self.delete(self._run)
            self._run = run
        if entry is None:
            return
        listing = Listing(**entry)
        self._held = {key: stamp for key, stamp in self._held.items() if _is_useful(key, stamp, listing)}
        self.tidy()
        for key in listing.needed:
            self._fetch(key, listing, stream)
        for key in listing.stamps:
            if not (self.store.path / key).exists():
                self._write_unheld(key, [])
        sizes = {key: size_bytes for key, (size_bytes, _) in listing.stamps.items()}
        space = PodSpace(
            site_free_bytes=listing.free_bytes,
            site_sizes=sizes,
            scratch=str(self._scratch),
            scratch_bytes=listing.scratch_bytes,
        )
        space.write(self.store)
        self._before = self._identities()

    def send(self, entry: Mapping[str, Any], upload: Callable[[str, Path], None]) -> None:
        """Upload what the task has written and deleted, if anything."""
        now = self._identities()
        sources = {self._before[key]: key for key in self._held if key in self._before}
        changed = [key for key in now if now[key] != self._before.get(key)]
        linked = {key: sources[now[key]] for key in changed if now[key] in sources}
        written = [key for key in changed if key not in linked]
        deleted = sorted(self._before.keys() - now.keys())
        if not (changed or deleted):
            return
        for number, key in enumerate(written):
            upload(f"{NAME}-{number}", self.store.path / key)
        changes = self.store.path / "changes.json"
        changes.write_text(json.dumps({"written": written, "linked": linked, "deleted": deleted}))
        upload(NAME, changes)
        for key in changed:
            self._hold(key, entry["upload_time_ns"])

    def tidy(self) -> None:
        """After a task, delete all but the files that may stay."""
        for path in sorted(self.store.path.rglob("*")):
            if path.is_dir() and not path.is_symlink():
                continue
            key = path.relative_to(self.store.path).as_posix()
            if self._held.get(key) != _stamp(path.lstat()):
                path.unlink()
        self._held = {key: stamp for key, stamp in self._held.items() if (self.store.path / key).exists()}

    def delete(self, run: str) -> None:
        """Delete the files if they are this run's."""
        if run == self._run:
            self._held = {}
            shutil.rmtree(self.store.path, ignore_errors=True)

    def _fetch(self, key: str, listing: Listing, stream: Stream) -> None:
        """Download a file unless it is here. A damaged version is left empty."""
        if key in self._held:
            return
        size_bytes, time_ns = listing.stamps[key]
        if size_bytes > SMALL_BYTES:
            state_space.check_scratch(disk.size_bytes(self._scratch) + size_bytes, listing.scratch_bytes)
        verifier = Verifier()
        chunks = stream(_input_name(key))
        self._write_unheld(key, verifier.passing(chunks) if is_version(key) else chunks)
        if is_version(key) and verifier.is_damaged:
            self._write_unheld(key, [])
        else:
            self._hold(key, time_ns)

    def _write_unheld(self, key: str, chunks: Iterable[bytes]) -> None:
        self.store.write(key, chunks)
        os.utime(self.store.path / key, (0, 0))  # so that a file that the task writes has another time

    def _hold(self, key: str, time_ns: int) -> None:
        path = self.store.path / key
        if _may_stay(key, path.stat().st_size):
            os.utime(path, ns=(time_ns, time_ns))
            self._held[key] = _stamp(path.stat())

    def _identities(self) -> dict[str, tuple[int, ...]]:
        identities = {}
        for run in sorted(self.store.path.glob("*/")):
            for key in self.store.keys(run.name):
                status = (self.store.path / key).stat()
                identities[key] = (status.st_ino, *_stamp(status))
        return identities


def _is_useful(key: str, stamp: list[int], listing: Listing) -> bool:
    """Return whether a pod's file is current, and is not one that a later round's has replaced."""
    if key.partition("/")[0] not in listing.prefixes:
        return True
    if listing.stamps.get(key) != stamp:
        return False
    if key in listing.needed:
        return True
    for is_of_kind in (is_version, error_feedback.round_of):
        if is_of_kind(key) and any(map(is_of_kind, listing.needed)):
            return False
    return True


def _may_stay(key: str, size_bytes: int) -> bool:
    """A small file is cheap to fetch, and may be rewritten within a coarse clock's tick. The others must be erased."""
    prefix, _, name = key.partition("/")
    return size_bytes > SMALL_BYTES and prefix != PREFIX and name != ANSWER


def _stamp(status: os.stat_result) -> list[int]:
    return [status.st_size, status.st_mtime_ns]


def _input_name(key: str) -> str:
    return f"{NAME}-{key.replace('/', '-')}"
