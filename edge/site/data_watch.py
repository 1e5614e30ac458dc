"""Watches the data of a site in a container, and ends the site while some is missing, so that its engine restarts it.

A container's mounts are fixed when it starts. Propagating the host's later mounts into it would make them writable, and
would miss a share above the data. Only a new start therefore shows a share that was mounted late.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable

from edge.home import Home
from edge.owner import datasets
from edge.owner.datasets import data_mounts, mount_record
from edge.owner.datasets.mount_record import MountRecord
from edge.site_file import SiteFile
from edge.status import conformance
from fl.errors import FLError, ProcessError
from fl.system.handles import Closing

CHECK_EVERY_S = 2.0
MIN_RESTART_S = 20.0
"""Long enough for the owner's commands, and for Docker to reset its own backoff, which takes ten seconds."""
MAX_RESTART_S = 300.0


class DataWatch(Closing):
    """Keeps the site's ``MountRecord`` up to date, in a thread, because a share can block. It is idle on a plain host.

    Args:
        home: The state directory.
        site: The site's configuration.
        warn: Called from ``poll`` with each new problem.
    """

    def __init__(self, home: Home, site: SiteFile, warn: Callable[[str], None]) -> None:
        self._home = home
        self._site = site
        self._warn = warn
        self._record = MountRecord()
        self._warned = ""
        self._missing_at: float | None = None
        """The monotonic time since which this container has lacked data."""
        self._is_restart_due = False
        self._stopped = threading.Event()
        if data_mounts.is_checked(site):
            earlier = mount_record.read(home)
            since_s = earlier.missing_since_s or time.time()
            self._store(dataclasses.replace(earlier, problem="it has not been checked yet", missing_since_s=since_s))
            threading.Thread(target=self._watch, name="data watch", daemon=True).start()
        else:
            mount_record.path_of(home).unlink(missing_ok=True)

    def poll(self) -> None:
        """Report a new problem.

        Raises:
            ProcessError: If the container must start again.
        """
        record = self._record
        if record.problem and record.problem != self._warned:
            self._warn(f"waiting for {record.waits_for(private=True)}")
        self._warned = record.problem
        if self._is_restart_due:
            raise ProcessError(
                "the site exits so that its container starts again, and gets the data if that is mounted by now",
                hint=record.problem,
            )

    def close(self) -> None:
        """Stop watching. This does not wait for the thread, which a share may block."""
        self._stopped.set()

    def _watch(self) -> None:
        while not self._stopped.is_set():
            self._check()
            self._stopped.wait(CHECK_EVERY_S)

    def _check(self) -> None:
        earlier = mount_record.read(self._home)
        try:
            offered = datasets.offered(self._home, self._site)
        except FLError:  # the site refuses all requests, and says why
            self._record = MountRecord(parts=earlier.parts)
            self._store(self._record)
            return
        paths = [dataset.path for dataset in offered.values() if dataset.path]
        problems = list(filter(None, (data_mounts.of_dataset(self._home, self._site, path) for path in paths)))
        missing = [problem for problem in problems if problem.is_missing]
        parts = {part for path in paths for part in data_mounts.parts_of(path, earlier.parts)}
        self._record = MountRecord(
            problem=str((missing or problems)[0]) if problems else "",
            missing_since_s=(earlier.missing_since_s or time.time()) if missing else None,
            parts=tuple(sorted(parts)),
        )
        if self._record != earlier:
            self._store(self._record)
        self._is_restart_due = self._should_restart(has_usable_data=len(problems) < len(paths))

    def _should_restart(self, *, has_usable_data: bool) -> bool:
        """Restart less often the longer the data has been missing, and spare the runs on other datasets."""
        since_s = self._record.missing_since_s
        if since_s is None:
            self._missing_at = None
            return False
        self._missing_at = self._missing_at or time.monotonic()
        waited_s = time.monotonic() - self._missing_at
        interval_s = min(max((time.time() - since_s) / 10, MIN_RESTART_S), MAX_RESTART_S)
        if waited_s < interval_s:
            return False
        if not has_usable_data:
            return True
        # A run that waits for the missing data also counts as active, so only a task delays the restart without limit.
        is_overdue = waited_s > interval_s + MAX_RESTART_S
        return not (conformance.has_task(self._home) if is_overdue else conformance.is_busy(self._home))

    def _store(self, record: MountRecord) -> None:
        with contextlib.suppress(FLError):  # a full disk makes the site unhealthy itself
            mount_record.write(self._home, record)
