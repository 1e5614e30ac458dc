"""The versions of one run's state at one site.

Each training request writes a complete version, named by its round and attempt, before the update leaves the site. The
site never decides that a version counts: each request names the version to start from (``StateRef``), which the centre
derives from its journal. A repeated, late, rejected or dropped update therefore changes nothing.

The files of a run are::

    state-<round>-<attempt>.safetensors   a version
    result-<name>.safetensors             see ``SiteState.save_result``
    index.json                            the run's id, and the versions that the centre named last
    histories.json                        for each version that was written after a restore, ``StateRef.history``
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.tasks.interface.state import SiteState, StateArrays
from fl.worker import error_feedback, state_file, state_space
from fl.worker.state_draft import LARGE_BYTES, Draft
from fl.worker.state_store import DirectoryStore, MemoryStore, StateStore, reset_warning, run_key

INDEX = "index.json"
HISTORIES = "histories.json"

AGGREGATED_RETAINED = 3
"""The number of aggregated versions that are always retained, so that a centre can be restored from a recent backup."""

Version = tuple[int, int]
"""A round and an attempt."""

_VERSION_FILE = re.compile(r".*/state-(\d+)-(\d+)\.safetensors")
_RESULT_FILE = re.compile(r".*/result-(.+)\.safetensors")

_BASELINE_COPIES = 3
"""A baseline has its stored progress, and the states before and after the round that it trains."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """What a request and the rest of its run will store, for ``SiteState.reserve``."""

    version: Version | None = None
    """The version that the request writes; ``None`` if it can store only results."""
    later_rounds: int = 0
    other_bytes: int = 0
    """The size of the request's files that are not state."""


class StoredState(SiteState):
    """A request's state that is backed by a store.

    Attributes:
        outlook: Set by the worker.
        fingerprint: Identifies the content that the request starts from; empty if there is none.
        resumed: A version of an earlier attempt that takes the place of the staged values.
    """

    def __init__(
        self, versions: StateVersions, values: Mapping[str, StateArrays] | None = None, round: int = 0
    ) -> None:
        super().__init__(values, round, versions.result)
        self.versions = versions
        self.outlook = Outlook()
        self.fingerprint = ""
        self.resumed: Version | None = None
        self._draft: Draft | None = None
        self._reserved_bytes = [-1]
        """The largest size that has passed, shared with the branches, whose drafts already take some of it."""

    def reserve(self, size_bytes: int) -> None:
        if size_bytes > self._reserved_bytes[0]:
            self.versions.make_room(size_bytes, self.outlook)
            self._reserved_bytes[0] = size_bytes

    def allocate(self, size_bytes: int) -> npt.NDArray[np.uint8]:
        if size_bytes < LARGE_BYTES:
            return super().allocate(size_bytes)
        if self._draft is None or self._draft.is_complete:
            self._draft = self.versions.store.new_draft(state_file.header_room(size_bytes))
        return self._draft.allocate(size_bytes) if self._draft else super().allocate(size_bytes)

    def branch(self, values: Mapping[str, StateArrays], round: int) -> SiteState:
        state = StoredState(self.versions, values, round)
        state.outlook = self.outlook
        state._read_result = None
        state._reserved_bytes = self._reserved_bytes
        return state


@dataclasses.dataclass(frozen=True, slots=True)
class StateVersions:
    """One run's state in a store.

    Attributes:
        store: The site's store for the run's dataset.
        run: The run's id, as in ``StateRef``.
        keeps_history: Whether more than ``AGGREGATED_RETAINED`` versions stay if they are small.
        history: That of the versions which ``save`` writes; see ``StateRef.present_history``.
    """

    store: StateStore
    run: str
    keeps_history: bool = False
    history: int = 0

    def open(self, ref: StateRef) -> tuple[StoredState, str]:
        """Load the version that the centre names, and record that it was aggregated.

        No other version ever takes its place, because a schedule or an optimiser would then belong to another round.

        Returns:
            The state, and a warning for the centre if it is empty because of ``StateRef.may_reset``.

        Raises:
            TaskError: If that version is missing or damaged, and may not be reset.
        """
        if not ref.round:
            self._write_index([])
            return StoredState(self), ""
        version = ref.round, ref.attempt
        is_replaced = self._histories().get(self._version_key(version), ref.history) != ref.history
        values = None if is_replaced else self._read(version)
        warning = reset_warning(ref) if values is None else ""
        others = [other for other in self.aggregated() if other != version]
        self._write_index([*others, version][-self._num_retained(version) :])
        if values is None:
            return StoredState(self), warning
        state = StoredState(self, values, ref.round)
        state.fingerprint = self.fingerprint(version)
        return state, ""

    def save(self, state: SiteState, version: Version | None) -> None:
        """Store a request's results and, if it produced an update, its version; delete outdated versions."""
        for name, arrays in state.results.items():
            state_file.write(self.store, self._key(f"result-{name}.safetensors"), {name: arrays})
        if version is None:
            return
        self._note_history(version)  # first, so that a crash leaves no version under a wrong one
        if isinstance(state, StoredState) and state.resumed:
            self.store.link(self._version_key(version), self._version_key(state.resumed))
            self._delete_outdated(version)
        else:
            self._delete_outdated(version)  # first, so that the disk holds one version fewer
            state_file.write(self.store, self._version_key(version), state.next_values())

    def make_room(self, size_bytes: int, outlook: Outlook) -> None:
        """Delete outdated versions, and raise a ``StorageError`` unless the rest of the run has room for this size."""
        size_bytes += state_file.header_room(size_bytes) if size_bytes >= LARGE_BYTES else 0
        if outlook.version:
            self._delete_outdated(outlook.version)
            kind = "state-"
            num_earlier = len(self.aggregated()) + outlook.later_rounds
            # A pod's or a simulated site's deletions take effect only after its new version is stored.
            is_direct = isinstance(self.store, DirectoryStore) and state_space.PodSpace.read(self.store) is None
            most_earlier = AGGREGATED_RETAINED if is_direct else AGGREGATED_RETAINED + 1
            peak_copies = min(num_earlier, most_earlier) + 1
            request_copies = 1
        else:
            kind = "result-"
            peak_copies = _BASELINE_COPIES
            request_copies = _BASELINE_COPIES - 1
        need = state_space.Need(
            peak_bytes=peak_copies * size_bytes,
            key_start=self._key(kind),
            request_bytes=request_copies * size_bytes,
            other_bytes=outlook.other_bytes,
        )
        state_space.check(self.store, need)

    def fingerprint(self, version: Version) -> str:
        """Identify a version's content without reading its data; empty if it is missing."""
        return state_file.fingerprint(self.store.read(self._version_key(version)))

    def find(self, fingerprint: str) -> Version | None:
        """Return the latest intact version with this fingerprint."""
        matching = (version for version in reversed(self.versions()) if self.fingerprint(version) == fingerprint)
        return next((version for version in matching if self._read(version) is not None), None)

    def latest(self) -> SiteState:
        """Return the version that the centre named last, for reading after the run; empty if there is none."""
        for version in self.aggregated()[-1:]:
            if (values := self._read(version)) is not None:
                return SiteState(values, version[0], self.result)
        return SiteState(read_result=self.result)

    def result(self, name: str) -> StateArrays | None:
        """Return what ``SiteState.save_result`` stored; ``None`` if it is missing or damaged."""
        values = state_file.decode(self.store.read(self._key(f"result-{name}.safetensors")))
        return (values or {}).get(name)

    def result_names(self) -> list[str]:
        """Return the names of the stored results."""
        return [match[1] for match in map(_RESULT_FILE.fullmatch, self.store.keys(run_key(self.run))) if match]

    def versions(self) -> list[Version]:
        """Return the stored versions in order, whether or not they were aggregated."""
        matches = map(_VERSION_FILE.fullmatch, self.store.keys(run_key(self.run)))
        return sorted((int(match[1]), int(match[2])) for match in matches if match)

    def aggregated(self) -> list[Version]:
        """Return the versions that the centre named last, the most recently named at the end."""
        try:
            index = json.loads(bytes(self.store.read(self._key(INDEX)) or b""))
            return [(int(number), int(attempt)) for number, attempt in index["aggregated"]]
        except (ValueError, KeyError, TypeError):
            return []

    def start_key(self, ref: StateRef) -> str | None:
        """Return the key of the version that a request starts from; ``None`` if it names none, or that is missing."""
        version = ref.round, ref.attempt
        return self._version_key(version) if version in self.versions() else None

    def later_keys(self, ref: StateRef) -> list[str]:
        """Return the stored versions after the one that a request names, in order."""
        return [self._version_key(version) for version in self.versions() if version > (ref.round, ref.attempt)]

    def resumable_files(self) -> set[str]:
        """Return the file names of the last aggregated version and of later ones, which may have been aggregated."""
        last = (self.aggregated() or [(0, 0)])[-1]
        return {self._version_key(version).partition("/")[2] for version in self.versions() if version >= last}

    def _read(self, version: Version) -> dict[str, StateArrays] | None:
        return state_file.decode(self.store.read(self._version_key(version)))

    def _num_retained(self, version: Version) -> int:
        """Return how many aggregated versions of this one's size stay. The history yields to a disk that fills."""
        if not self.keeps_history:
            return AGGREGATED_RETAINED
        size_bytes = len(self.store.read(self._version_key(version)) or b"")
        num_fitting = state_space.history_length(self.store, size_bytes) if size_bytes else len(self.aggregated())
        return max(AGGREGATED_RETAINED, num_fitting)

    def _delete_outdated(self, version: Version) -> None:
        """Delete what the centre will no longer name. Later versions stay, because the request may be a delayed one."""
        aggregated = self.aggregated()
        for old in self.versions():
            if old < version and old not in aggregated:
                self.store.delete(self._version_key(old))

    def _histories(self) -> dict[str, int]:
        histories: dict[str, int] = json.loads(bytes(self.store.read(self._key(HISTORIES)) or b"{}"))
        return histories

    def _note_history(self, version: Version) -> None:
        earlier = self._histories()
        if self.history or earlier:
            stored = set(map(self._version_key, self.versions()))
            histories = {key: it for key, it in earlier.items() if key in stored}
            histories[self._version_key(version)] = self.history
            self.store.write(self._key(HISTORIES), [json.dumps(histories).encode()])

    def _write_index(self, aggregated: list[Version]) -> None:
        index = json.dumps({"run": self.run, "aggregated": aggregated}).encode()
        if self.store.read(self._key(INDEX)) != index:
            self.store.write(self._key(INDEX), [index])

    def _version_key(self, version: Version) -> str:
        return self._key(f"state-{version[0]}-{version[1]}.safetensors")

    def _key(self, name: str) -> str:
        return f"{run_key(self.run)}/{name}"


def is_version(key: str) -> bool:
    """Return whether a key is that of a version."""
    return bool(_VERSION_FILE.fullmatch(key))


def needed_keys(store: StateStore, ref: StateRef | None, rounding: Rounding | None = None) -> list[str]:
    """Return the keys of the files that a request can read, including the version that it starts from."""
    keys = store.keys(run_key(ref.run)) if ref else []
    needed = [key for key in keys if key.partition("/")[2].startswith(("result-", INDEX, HISTORIES))]
    if ref and (start_key := StateVersions(store, ref.run).start_key(ref)):
        needed.append(start_key)
    if rounding and rounding.previous.round:
        needed.append(error_feedback.previous_key(rounding))
    return needed


def checkout(store: StateStore, ref: StateRef | None, rounding: Rounding | None = None) -> MemoryStore:
    """Copy what one request needs, for a worker on another machine. ``apply_changes`` takes its changes back."""
    needed = needed_keys(store, ref, rounding)
    keys = _keys_of(store, ref, rounding)
    return MemoryStore({key: bytes(store.read(key) or b"") if key in needed else None for key in keys})


def overlay(store: StateStore, ref: StateRef | None, rounding: Rounding | None = None) -> MemoryStore:
    """Like ``checkout``, for a worker on this machine: large files are mapped, and large changes wait on disk."""
    needed = needed_keys(store, ref, rounding)
    keys = _keys_of(store, ref, rounding)
    return MemoryStore({key: store.read(key) if key in needed else None for key in keys}, directory=store.directory)


def _keys_of(store: StateStore, ref: StateRef | None, rounding: Rounding | None) -> list[str]:
    runs = {part.run for part in (ref, rounding) if part}
    return [key for run in runs for key in store.keys(run_key(run))]
