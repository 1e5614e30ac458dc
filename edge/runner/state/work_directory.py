"""Gives an admitted task its run's work directory, and bounds that directory while the task runs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from edge.home import Home
from edge.request import SiteRequest
from edge.runner.executors.warm.disk_watch import DiskWatch, used_bytes
from edge.runner.executors.warm.limits import MIB
from edge.runner.executors.warm.place import remove
from edge.runner.withdrawal import WithdrawnError
from edge.site_file import SiteFile
from edge.status import work_directories
from fl.errors import RefusedError
from fl.protocol.study import DEFAULT_DATASET
from fl.system.files.file_errors import writing
from fl.tasks.runtime import work_directory


class WorkDirectory:
    """The work directory of one task.

    Args:
        home: The state directory.
        site: The site's configuration.
        request: The admitted request.
        dataset: The name of its dataset; empty at a site that declares none.
        data: The path of its data.
    """

    def __init__(self, home: Home, site: SiteFile, request: SiteRequest, dataset: str, data: Path | None) -> None:
        self._home = home
        self._site = site
        self._data = data
        run = request.study.run or str(request.run_id)
        self.entry = work_directories.note_use(home, run, request.run_id, dataset or DEFAULT_DATASET)
        self._watch = DiskWatch([self.entry.content], site.work_mib * MIB)
        self._has_evicted = False

    @contextlib.contextmanager
    def offered(self, received: Path, release: Callable[[], None]) -> Iterator[None]:
        """Enclose the executor's ``run``. ``release`` ends a loaded process, which may rely on files that are gone.

        Raises:
            StorageError: If the directory cannot be created.
            WithdrawnError: If it is too large afterwards.
        """
        work_directories.sweep(self._home)
        # A pod compares the data itself, because only it sees the data.
        if self._site.pods is None and work_directory.renew(self.entry.content, self._data):
            release()
        link = work_directory.link_beside(received)
        with writing(link):
            link.unlink(missing_ok=True)
            link.symlink_to(self.entry.content)
        try:
            yield
            if self._is_too_large():
                self._make_room()
        finally:
            link.unlink(missing_ok=True)
            if self._has_evicted:
                release()

    def check_if_due(self) -> None:
        """Raise ``WithdrawnError`` if the directory is too large. Call this often while the task runs."""
        if self._site.pods is None and self._watch.is_exceeded():
            self._make_room()

    def _make_room(self) -> None:
        if self._site.pods is None:
            self._evict_idle_cache()
        if self._is_too_large():
            raise WithdrawnError(RefusedError(work_directory.too_large(self._site.work_mib)), "stopped")

    def _is_too_large(self) -> bool:
        return used_bytes([self.entry.content], self._watch.limit_bytes) > self._watch.limit_bytes

    def _evict_idle_cache(self) -> None:
        """Of the run's files and its local baseline's, delete those that were written first: the others are growing."""
        caches = [self.entry.content / name for name in (work_directory.FILES, work_directory.BASELINE)]
        if all(cache.is_dir() and not cache.is_symlink() for cache in caches):
            self._has_evicted = True
            with contextlib.suppress(OSError):
                for path in min(caches, key=_last_change_ns).iterdir():
                    remove(path)


def _last_change_ns(directory: Path) -> int:
    return max((path.lstat().st_ctime_ns for path in directory.rglob("*")), default=0)
