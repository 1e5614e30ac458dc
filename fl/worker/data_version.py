"""The task's part of ``edge.runner.holds.small_changes``: reports the version of the data behind a reply."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import time
from collections.abc import Iterator
from pathlib import Path

from fl.data import data_warnings
from fl.data.holdout import holdout_of
from fl.data.tables import files, holdout_rows
from fl.data.versions import digests, hashing, reading
from fl.errors import FLError
from fl.tasks.interface.site import Site
from fl.worker.state_store import DirectoryStore
from fl.worker.version_slot import DIGESTS, Order, Report

log = logging.getLogger(__name__)

TICK_S, COARSE_TICK_S = 0.02, 2.0
"""The resolution of a file's times: usually, and on a file system that stores whole seconds."""


@contextlib.contextmanager
def reporting(store: DirectoryStore, order: Order, site: Site, split: str) -> Iterator[None]:
    """Enclose all reading for a request. The report does not depend on whether the request succeeds."""
    stamp = _stamp(order, site)
    digested = [] if stamp == order.known_stamp else _write_digests(store, order, site)
    used = _used_files(site, split)
    yield
    is_stable = _stamp(order, site) == stamp
    Report(stamp=stamp, is_stable=is_stable, digested=digested, used=used).write(store)


def _table_files(site: Site) -> list[Path]:
    return reading.table_files(site.data_dir) if site.data_dir else []


def _stamp(order: Order, site: Site) -> str:
    """Omits inodes, which some network file systems change at each mount."""
    metadata = []
    wait_s = 0.0
    for path in _table_files(site):
        with contextlib.suppress(OSError):
            status = path.stat()
            metadata.append((str(path), str(path.resolve()), status.st_size, status.st_mtime_ns, status.st_ctime_ns))
            tick_s = TICK_S if status.st_ctime_ns % 10**9 else COARSE_TICK_S
            wait_s = max(wait_s, tick_s - abs(time.time() - status.st_ctime))
    time.sleep(wait_s)  # a second write within the same tick would not change the stamp
    settings = digests.FORMAT, order.key, order.id_column, order.columns, site.task.header, site.task.encoding
    return hashlib.sha256(ascii((settings, metadata)).encode()).hexdigest()


def _write_digests(store: DirectoryStore, order: Order, site: Site) -> list[str]:
    """Digest the readable tables, and return their files."""
    key = bytes.fromhex(order.key)
    declared = [order.id_column, *order.columns] if order.id_column else order.columns
    tables: list[digests.TableDigests] = []
    digested = []
    for path in _table_files(site):
        try:
            with data_warnings.collect(), files.reading(path):
                sheets = reading.read(path, declared, site.task.header, site.task.encoding)
                found = [table for sheet in sheets if (table := hashing.digest_table(sheet, key, order.id_column))]
        except FLError as err:
            log.warning("%s is not compared with earlier versions: %s", path, err.message)
            continue
        if found:
            tables += found
            digested.append(str(path))
    store.write(DIGESTS, digests.encode(tables, key))
    return digested


def _used_files(site: Site, split: str) -> list[str]:
    if site.data_dir is None:
        return []
    try:
        holdout = holdout_of(split)
        entries = holdout_rows.find_entries(holdout, site.data_dir, "") if holdout.entry else [site.data_dir]
        return [str(files.find(entry, "")) for entry in entries]
    except FLError:  # the request fails in the same way
        return []
