"""Keeps the rows of the latest fit in the process, because reading a table takes longer than most sums.

The rows are read again if the fit, the task, the owner's settings or a file of the site's data differs. A change that
the file system does not show leaves the fit valid, because all of its sums then still cover the same rows.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
from pathlib import Path

from fl.analyses.base import Analysis
from fl.analyses.rows import Rows
from fl.config import to_dict
from fl.tasks.base import Site

MAX_BYTES = 256 << 20
"""For all sites together, of which a simulation has many in one process."""

MAX_FILES = 1000
"""A directory with more entries is not checked for changes, so its table is read for each sum."""


class RowCache:
    """The rows of one fit, by site and analysis."""

    def __init__(self) -> None:
        self._fit, self._size_bytes = "", 0
        self._entries: dict[tuple[str, str], tuple[str, Rows]] = {}

    def read(self, fit: str, analysis: Analysis, site: Site) -> Rows:
        """Return ``analysis.read(site)``, or a copy of its earlier result."""
        if fit != self._fit:
            self._fit, self._size_bytes, self._entries = fit, 0, {}
        key = site.id, repr(to_dict(analysis))
        version, known = _version(analysis, site), self._entries.get(key)
        if known and known[0] == version:
            return copy.deepcopy(known[1])
        rows = analysis.read(site)
        size_bytes = 8 * len(rows) * (len(rows.values) + 2) + 1024
        if version and self._size_bytes + size_bytes <= MAX_BYTES:
            self._entries[key] = version, copy.deepcopy(rows)
            self._size_bytes += size_bytes
        return rows


def _version(analysis: Analysis, site: Site) -> str:
    """Return a digest of everything that selects a site's rows; empty if its files cannot be checked."""
    source = site.data_dir or analysis.path
    if source is None:
        return ""
    try:
        paths = [Path(source), *itertools.islice(Path(source).rglob("*"), MAX_FILES)]
        files = sorted((str(path), (it := path.stat()).st_ino, it.st_size, it.st_ctime_ns) for path in paths)
    except OSError:
        return ""
    if len(files) > MAX_FILES:
        return ""
    task = type(analysis).__qualname__, to_dict(analysis)
    settings = task, site.partition_id, site.num_partitions, site.split, site.task, site.access, site.secret
    examples = b"" if site.examples is None else site.examples.tobytes()
    return hashlib.sha256(repr((settings, files)).encode() + examples).hexdigest()
