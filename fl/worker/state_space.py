"""Checks, before a training, that the site's disk and a task pod's scratch space can hold the run's state.

A size may follow from the records, so only the site's log has the numbers, and the centre gets the keys to raise.
"""

from __future__ import annotations

import dataclasses
import json
import math
import shutil
from pathlib import Path

from fl.causes import Cause
from fl.console import human_bytes
from fl.errors import StorageError
from fl.system.files import disk
from fl.worker.state_store import StateStore
from fl.worker.update_slot import PREFIX

MIB = 1 << 20

DISK_TOO_SMALL = "disk_too_small"
SCRATCH_TOO_SMALL = "scratch_too_small"
"""The codes of the errors."""

POD_SPACE = f"{PREFIX}/pod-space.json"

HISTORY_VERSIONS = 100
HISTORY_BYTES = 256 << 20
HISTORY_SHARE = 0.01
"""For older backups, a site keeps earlier rounds' files within this number, size and share of its free space."""

_SEE_LOG = "the site's log has the size"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PodSpace:
    """What a task cannot measure in its pod. The pod's agent writes it to the pod's store."""

    site_free_bytes: int
    """The free space in the site's own store."""
    site_sizes: dict[str, int]
    """The size of each of the run's files there, by key."""
    scratch: str
    """The pod's scratch directory."""
    scratch_bytes: int
    """The size beyond which the kubelet evicts the pod."""

    @classmethod
    def read(cls, store: StateStore) -> PodSpace | None:
        """Return the facts of the current task; ``None`` outside a pod."""
        content = store.read(POD_SPACE)
        return cls(**json.loads(bytes(content))) if content else None

    def write(self, store: StateStore) -> None:
        """Store the facts for the next task."""
        store.write(POD_SPACE, [json.dumps(dataclasses.asdict(self)).encode()])


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """The space that a training will take."""

    peak_bytes: int
    """The most that its kind of file will take in the site's store, in this or a later request."""
    key_start: str
    """The start of the keys of that kind. The present ones are part of the peak, or are replaced."""
    request_bytes: int
    """The state that this request writes."""
    other_bytes: int
    """Its other files, such as the update."""


def check(store: StateStore, need: Need) -> None:
    """Raise a ``StorageError`` if a disk or the scratch space is too small."""
    if store.directory is None:
        return
    pod = PodSpace.read(store)
    if pod is None:
        keys = store.keys(need.key_start.partition("/")[0])
        sizes = {key: len(store.read(key) or b"") for key in keys if key.startswith(need.key_start)}
        _check_site(need, free_bytes(store.directory), sizes)
        return
    _check_site(need, pod.site_free_bytes, pod.site_sizes)
    added_bytes = need.request_bytes + need.other_bytes
    check_scratch(disk.size_bytes(Path(pod.scratch)) + added_bytes, pod.scratch_bytes)
    if (node_free_bytes := free_bytes(store.directory)) < added_bytes:
        problem = "the disk of the task pod's node is too small for the run's site state"
        raise _disk_error(problem, added_bytes, node_free_bytes, "free space on that node, or select another")


def check_scratch(needed_bytes: int, scratch_bytes: int) -> None:
    """Raise a ``StorageError`` if a pod needs more than its scratch space."""
    if needed_bytes <= scratch_bytes:
        return
    problem = "the task pod's scratch space is too small for the run's site state"
    fix = "raise scratch_mib in pods.toml, or tasks.scratchMiB in the site's chart"
    raise StorageError(
        f"{problem}: it needs {math.ceil(needed_bytes / MIB)} MiB, and has {scratch_bytes // MIB} MiB",
        hint=fix,
        public=f"{problem}; its owner can {fix}; {_SEE_LOG}",
        code=SCRATCH_TOO_SMALL,
        key="scratch_mib",
    )


def free_bytes(directory: Path) -> int:
    """Return the free space of a directory that may not exist yet."""
    existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
    return shutil.disk_usage(existing).free


def site_free_bytes(store: StateStore) -> int:
    """Return the free space of the site's own store, also in a pod; 0 if it is unknown."""
    if pod := PodSpace.read(store):
        return pod.site_free_bytes
    return free_bytes(store.directory) if store.directory else 0


def history_length(store: StateStore, size_bytes: int) -> int:
    """Return how many earlier rounds' files of this size may stay for a restored centre."""
    budget_bytes = min(HISTORY_BYTES, int(HISTORY_SHARE * site_free_bytes(store)))
    return min(HISTORY_VERSIONS, budget_bytes // max(1, size_bytes))


def _check_site(need: Need, site_free_bytes: int, sizes: dict[str, int]) -> None:
    stored_bytes = sum(size_bytes for key, size_bytes in sizes.items() if key.startswith(need.key_start))
    needed_bytes = max(need.peak_bytes - stored_bytes, need.request_bytes) + need.other_bytes
    if needed_bytes > site_free_bytes:
        problem = "the site's disk is too small for the run's site state"
        fix = "free or add space for the state directory, or raise storage.size in the site's chart"
        raise _disk_error(problem, needed_bytes, site_free_bytes, fix)


def _disk_error(problem: str, needed_bytes: int, available_bytes: int, fix: str) -> StorageError:
    return StorageError(
        f"{problem}: it needs {human_bytes(needed_bytes)} more, and has {human_bytes(available_bytes)} free",
        hint=fix,
        public=f"{problem}; its owner can {fix}; {_SEE_LOG}",
        code=DISK_TOO_SMALL,
        cause=Cause.DISK_FULL,
    )
