"""Keeps the rows of the latest fit in memory, because reading a table takes longer than most sums.

The rows are read again if the fit, the task, the owner's settings or a file of the site's data differs. A change that
the file system does not show leaves the fit valid, because all of its sums then still cover the same rows.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import itertools
import logging
from pathlib import Path

from fl.analyses import row_files
from fl.analyses.base import Analysis
from fl.analyses.rows import Rows
from fl.config import to_dict
from fl.system.current_task import task_process
from fl.system.machine import cgroup, memory
from fl.tasks.base import Site

log = logging.getLogger(__name__)

MEMORY_FRACTION = 0.25
MIN_BOUND_BYTES = 256 * cgroup.MIB

MAPPED_BOUND_FACTOR = 1.5
"""The bins and scores of rows in files stay in memory, and may take the cache to this multiple of its bound."""

MAX_MAPPED_FILES = 128
"""Each holds a file descriptor."""

_MAX_CHECKED_FILES = 1000
"""A directory with more entries is not checked for changes, so its table is read for each sum."""


def bound_bytes() -> int:
    """Return the cache's limit for all sites together, of which a simulation has many in one process."""
    limit_bytes = memory.limit_bytes(task_process.current().memory_mib)
    return max(MIN_BOUND_BYTES, int(MEMORY_FRACTION * limit_bytes))


@dataclasses.dataclass(frozen=True, slots=True)
class _Entry:
    version: str
    rows: Rows
    size_bytes: int
    is_mapped: bool = False


class RowCache:
    """The rows of one fit, by site and analysis."""

    def __init__(self) -> None:
        self._start("")

    def _start(self, fit: str) -> None:
        self._fit = fit
        self._entries: dict[tuple[str, str], _Entry] = {}
        self._size_bytes = 0
        self._has_warned = False

    def read(self, fit: str, analysis: Analysis, site: Site) -> Rows:
        """Return ``analysis.read(site)``, or its earlier result.

        A built-in analysis gets the same read-only rows for each sum, and with them the results of ``Rows._memoise``.
        Any other analysis gets a copy, which it may modify.
        """
        if fit != self._fit:
            self._start(fit)
        key = site.id, repr(to_dict(analysis))
        version = _rows_version(analysis, site)
        if key in self._entries and self._entries[key].version != version:
            self._size_bytes -= self._entries.pop(key).size_bytes
        is_built_in = type(analysis).__module__.startswith("fl.analyses.")
        if key not in self._entries:
            rows = analysis.read(site)
            entry = self._admit(version, rows, is_built_in=is_built_in) if version else None
            if entry is None:
                return rows
            for values_N in entry.rows.values.values():
                values_N.flags.writeable = False
            self._entries[key] = entry
            self._size_bytes += entry.size_bytes
        rows = self._entries[key].rows
        return rows if is_built_in else copy.deepcopy(rows)

    def _admit(self, version: str, rows: Rows, *, is_built_in: bool) -> _Entry | None:
        """Return an entry in memory or in a file. If there is room for neither, warn once in a fit."""
        total_bytes = self._size_bytes + _size_bytes(rows)
        if total_bytes <= MIN_BOUND_BYTES or total_bytes <= bound_bytes():
            return _Entry(version, rows if is_built_in else copy.deepcopy(rows), _size_bytes(rows))
        memo_bytes = _size_bytes(rows) - sum(values_N.nbytes for values_N in rows.values.values())
        has_room = self._size_bytes + memo_bytes <= MAPPED_BOUND_FACTOR * bound_bytes()
        num_files = sum(entry.is_mapped for entry in self._entries.values())
        if has_room and num_files < MAX_MAPPED_FILES and (mapped := row_files.mapped(rows)) is not None:
            return _Entry(version, mapped, memo_bytes, is_mapped=True)
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "the rows of the analysis exceed the %d MiB that may stay in memory, so a table is read again for each "
                "sum; use fewer columns, or provide more memory",
                bound_bytes() // cgroup.MIB,
            )
        return None


ROWS = RowCache()


def _size_bytes(rows: Rows) -> int:
    """Estimate the memory of rows, with room for the bins, scores and nodes that boosted trees memoise."""
    return len(rows) * (10 * len(rows.values) + 64) + 1024


def _rows_version(analysis: Analysis, site: Site) -> str:
    """Return a digest of everything that selects a site's rows; empty if its files cannot be checked."""
    source = site.data_dir or analysis.path
    if source is None:
        return ""
    try:
        paths = [Path(source), *itertools.islice(Path(source).rglob("*"), _MAX_CHECKED_FILES)]
        files = sorted((str(path), (it := path.stat()).st_ino, it.st_size, it.st_ctime_ns) for path in paths)
    except OSError:
        return ""
    if len(files) > _MAX_CHECKED_FILES:
        return ""
    task = type(analysis).__qualname__, to_dict(analysis)
    settings = task, site.partition_id, site.num_partitions, site.split, site.task, site.access, site.secret
    examples = b"" if site.examples is None else site.examples.tobytes()
    return hashlib.sha256(repr((settings, files)).encode() + examples).hexdigest()
