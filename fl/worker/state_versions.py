"""The versions of one run's state at one site.

Each training request writes a complete version, named by its round and attempt, before the update leaves the site. The
site never decides that a version counts: each request names the version to start from (``StateRef``), which the centre
derives from its journal. A repeated, late, rejected or dropped update therefore changes nothing.

The files of a run are::

    state-<round>-<attempt>.safetensors   a version
    result-<name>.safetensors             see ``SiteState.save_result``
    index.json                            the run's id, and the versions that the centre named last
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import struct
import zlib
from collections.abc import Mapping

import numpy as np

from fl.errors import StorageError
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.tasks.interface.state import DTYPES, SiteState, StateArrays
from fl.worker import error_feedback
from fl.worker.state_store import Content, MemoryStore, StateStore, run_key

INDEX = "index.json"

AGGREGATED_KEPT = 3
"""The number of aggregated versions that are kept, so that a centre can be restored from a recent backup."""

Version = tuple[int, int]
"""A round and an attempt."""

_VERSION_FILE = re.compile(r".*/state-(\d+)-(\d+)\.safetensors")
_RESULT_FILE = re.compile(r".*/result-(.+)\.safetensors")

FORMAT = 1

_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}


@dataclasses.dataclass(frozen=True, slots=True)
class StateVersions:
    """One run's state in a store.

    Attributes:
        store: The site's store for the run's dataset.
        run: The run's id, as in ``StateRef``.
    """

    store: StateStore
    run: str

    def open(self, ref: StateRef) -> tuple[SiteState, str]:
        """Load the version that the centre names, and record that it was aggregated.

        If that version is missing or damaged, the nearest aggregated one is used, or else an empty state.

        Returns:
            The state, and a warning for the centre if it is not the requested version.
        """
        wanted, aggregated = (ref.round, ref.attempt), self.aggregated()
        if not ref.round:
            self._write_index([])
            return SiteState(read_result=self.result), ""
        problem = f"its state of round {ref.round} is missing or damaged, so it continues with"
        for version in _by_distance(wanted, aggregated):
            if (values := self._read(version)) is not None:
                self._write_index([*(other for other in aggregated if other != version), version][-AGGREGATED_KEPT:])
                warning = "" if version == wanted else f"{problem} that of round {version[0]}"
                return SiteState(values, version[0], self.result), warning
        return SiteState(read_result=self.result), f"{problem} an empty state"

    def save(self, state: SiteState, version: Version | None) -> None:
        """Store a request's results and, if it produced an update, its version; delete outdated versions."""
        for name, arrays in state.results.items():
            self.store.write(self._key(f"result-{name}.safetensors"), encode({name: arrays}))
        if version is not None:
            self.store.write(self._version_key(version), encode(state.next_values()))
            aggregated = self.aggregated()
            # Later versions stay, because this request may be a delayed one.
            for old in self.versions():
                if old < version and old not in aggregated:
                    self.store.delete(self._version_key(old))

    def latest(self) -> SiteState:
        """Return the version that the centre named last, for reading after the run; empty if there is none."""
        for version in self.aggregated()[-1:]:
            if (values := self._read(version)) is not None:
                return SiteState(values, version[0], self.result)
        return SiteState(read_result=self.result)

    def result(self, name: str) -> StateArrays | None:
        """Return what ``SiteState.save_result`` stored; ``None`` if it is missing or damaged."""
        return (decode(self.store.read(self._key(f"result-{name}.safetensors"))) or {}).get(name)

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

    def needed_keys(self, ref: StateRef) -> list[str]:
        """Return the keys of the files that a request with this reference can read."""
        keys = self.store.keys(run_key(self.run))
        candidates = _by_distance((ref.round, ref.attempt), self.aggregated()) if ref.round else []
        base = next((version for version in candidates if self._read(version) is not None), None)
        results = [key for key in keys if key.partition("/")[2].startswith(("result-", INDEX))]
        return [*results, self._version_key(base)] if base else results

    def resumable_files(self) -> set[str]:
        """Return the file names of the last aggregated version and of later ones, which may have been aggregated."""
        last = (self.aggregated() or [(0, 0)])[-1]
        return {self._version_key(version).partition("/")[2] for version in self.versions() if version >= last}

    def _read(self, version: Version) -> dict[str, StateArrays] | None:
        return decode(self.store.read(self._version_key(version)))

    def _write_index(self, aggregated: list[Version]) -> None:
        index = json.dumps({"run": self.run, "aggregated": aggregated}).encode()
        if self.store.read(self._key(INDEX)) != index:
            self.store.write(self._key(INDEX), [index])

    def _version_key(self, version: Version) -> str:
        return self._key(f"state-{version[0]}-{version[1]}.safetensors")

    def _key(self, name: str) -> str:
        return f"{run_key(self.run)}/{name}"


def needed_keys(store: StateStore, ref: StateRef | None, rounding: Rounding | None = None) -> list[str]:
    """Return the keys of the files that a request can read."""
    keys = StateVersions(store, ref.run).needed_keys(ref) if ref else []
    return [*keys, error_feedback.previous_key(rounding)] if rounding and rounding.carries else keys


def checkout(store: StateStore, ref: StateRef | None, rounding: Rounding | None = None) -> MemoryStore:
    """Copy what one request needs, for a worker in another process. ``apply_changes`` takes its changes back."""
    needed, runs = needed_keys(store, ref, rounding), {part.run for part in (ref, rounding) if part}
    keys = [key for run in runs for key in store.keys(run_key(run))]
    return MemoryStore({key: bytes(store.read(key) or b"") if key in needed else None for key in keys})


def _by_distance(wanted: Version, aggregated: list[Version]) -> list[Version]:
    return [wanted, *sorted(aggregated, key=lambda version: abs(version[0] - wanted[0]))]


def encode(values: Mapping[str, StateArrays], *, is_authenticated: bool = False) -> list[bytes | memoryview]:
    """Return the chunks of a file with one tensor ``<name>/<key>`` for each array.

    With ``is_authenticated``, a cipher's tag protects the file, and the checksum covers only the header.
    """
    table: dict[str, object] = {}
    chunks: list[bytes | memoryview] = []
    start = checksum = 0
    for name, arrays in values.items():
        for key, array in arrays.items():
            span = [start, start := start + array.nbytes]
            table[f"{name}/{key}"] = {
                "dtype": _DTYPE_NAMES[array.dtype.str],
                "shape": array.shape,
                "data_offsets": span,
            }
            chunks.append(array.reshape(-1).view(np.uint8).data)
            if not is_authenticated:
                checksum = zlib.crc32(chunks[-1], checksum)
    metadata = {"format": str(FORMAT), "names": " ".join(values)}
    metadata["crc32"] = str(zlib.crc32(json.dumps([metadata["names"], table]).encode(), checksum))
    header = json.dumps({"__metadata__": metadata, **table}, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)
    return [struct.pack("<Q", len(header)) + header, *chunks]


def decode(content: Content | None, *, is_authenticated: bool = False) -> dict[str, StateArrays] | None:
    """Return read-only views of a file's arrays; ``None`` if the file is missing or damaged.

    Raises:
        StorageError: If a later release wrote it.
    """
    if content is None:
        return None
    try:
        (length,) = struct.unpack_from("<Q", content)
        table, data = json.loads(bytes(content[8 : 8 + length])), memoryview(content)[8 + length :]
        metadata = table.pop("__metadata__")
        if int(metadata["format"]) > FORMAT:
            problem = f"the site's state has format {int(metadata['format'])}, but this release reads {FORMAT}"
            raise StorageError(problem, hint="upgrade fedfleet at this site", public=True)
        checksum = 0 if is_authenticated else zlib.crc32(data)
        if zlib.crc32(json.dumps([metadata["names"], table]).encode(), checksum) != int(metadata["crc32"]):
            return None
        values: dict[str, dict[str, np.ndarray]] = {name: {} for name in metadata["names"].split()}
        for tensor, entry in table.items():
            name, _, key = tensor.partition("/")
            flat = np.frombuffer(data, DTYPES[entry["dtype"]], math.prod(entry["shape"]), entry["data_offsets"][0])
            values[name][key] = flat.reshape(entry["shape"])
    except (ValueError, KeyError, TypeError, AttributeError, IndexError, struct.error):
        return None
    return dict(values)
