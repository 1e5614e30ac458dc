"""Provides the base model that a run sends (``fl.tasks.weights.sent_base``) to its admitted tasks.

::

    bases/<digest>/        the unpacked files, shared by all runs that are admitted with this base
    bases/<digest>.used    touched at each use; lists the site state of the runs whose results may need the base

The link downloads the archive like a model, but only when the runner asks for it, which is after admission.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from edge.home import Home
from edge.runner.notifications import DownloadError, Notifications
from edge.runner.state.site_state import SWEEP_INTERVAL_S
from edge.runner.task.task_state import TaskState
from edge.spool.inbox import RUN_RETAINED_S
from fl.causes import Cause
from fl.console import human_bytes
from fl.errors import ConfigError
from fl.link.files import size_of
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing
from fl.tasks.weights.sent_base import archive, link_beside
from fl.tasks.weights.sent_base.cache import Cache
from fl.tasks.weights.sent_base.description import Description
from fl.worker.state_store import run_key


class SentBases:
    """A site's bases. ``received`` is the input file of the runner's tasks."""

    def __init__(self, home: Home, notifications: Notifications, received: Path) -> None:
        self._home = home
        self._notifications = notifications
        self._link = link_beside(received)
        self._download = received.with_suffix(".tar")
        self._cache = Cache(home.bases)
        self._sweep_at = 0.0

    def provide(
        self, admitted: Description, message_id: str, state: TaskState | None, beat: Callable[[], None]
    ) -> None:
        """Download a base unless the site has it, and link it beside the task's input file.

        Raises:
            DownloadError: If it cannot be downloaded, or is not what the site has admitted.
            StorageError: If it cannot be written.
        """
        self._note_use(admitted.digest, state)
        actual = self._cache.find(admitted.digest, beat) or self._fetch(admitted, message_id, beat)
        if actual != admitted:
            raise DownloadError("its files or chat templates differ from the centre's description")
        with writing(self._link):
            self._link.symlink_to(self._cache.directory / admitted.digest)

    def end_task(self) -> None:
        """Hide the base from the next task."""
        self._link.unlink(missing_ok=True)

    def sweep_if_due(self) -> None:
        """Delete the expired bases, once an hour."""
        if time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL_S
            for used_s, digest in self._removable():
                if used_s < time.time() - RUN_RETAINED_S:
                    self._remove(digest)

    def _fetch(self, admitted: Description, message_id: str, beat: Callable[[], None]) -> Description:
        self._make_space(admitted)
        try:
            self._notifications.await_file(message_id, admitted.digest, self._download, beat)
            return self._cache.add(admitted.digest, partial(archive.unpack, self._download, beat=beat), beat)
        except ConfigError as err:
            raise DownloadError(err.message) from err
        finally:
            self._download.unlink(missing_ok=True)

    def _make_space(self, admitted: Description) -> None:
        received_bytes, _ = size_of(self._home.files / admitted.digest)
        needed_bytes = 2 * admitted.size_bytes - received_bytes  # the archive, and its files
        others = [digest for _, digest in self._removable() if digest != admitted.digest]
        while (free_bytes := shutil.disk_usage(self._cache.directory).free) < needed_bytes:
            if not others:
                reason = f"it needs {human_bytes(needed_bytes)} of disk, and {human_bytes(free_bytes)} are free"
                raise DownloadError(reason, Cause.DISK_FULL)
            self._remove(others.pop(0))

    def _note_use(self, digest: str, state: TaskState | None) -> None:
        marker = self._marker(digest)
        with writing(marker):
            marker.parent.mkdir(mode=0o700, exist_ok=True)
            marker.touch()
            known = set(marker.read_text("utf-8", "replace").split())
        current = {f"{state.store.path.name}/{run_key(state.ref.run)}"} if state and state.ref else set()
        if not current <= known:
            write_atomic(marker, "\n".join(sorted(known | current)))

    def _removable(self) -> list[tuple[float, str]]:
        """Return the last use and digest of each base that no personalised model needs, oldest first."""
        bases = []
        for marker in self._cache.directory.glob("*.used"):
            with contextlib.suppress(OSError):
                runs = marker.read_text("utf-8", "replace").split()
                if not any(any((self._home.site_state / run).glob("result-*")) for run in runs):
                    bases.append((marker.stat().st_mtime, marker.stem))
        return sorted(bases)

    def _remove(self, digest: str) -> None:
        self._cache.remove(digest)
        self._marker(digest).unlink(missing_ok=True)

    def _marker(self, digest: str) -> Path:
        return self._cache.directory / f"{digest}.used"
