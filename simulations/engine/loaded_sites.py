"""Keeps the simulated sites' datasets between requests (``run.keep_loaded``), within a memory bound.

Each site has a ``LoadedRun``, as in a deployed site's process, but without a model. The sites that come first keep
their data, and once the memory is full the others read theirs for each request. Evicting the least recently used site
would not help, because rounds visit the sites in turn.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import TypeVar

from fl.analyses import row_files
from fl.data.tables import parse_cache
from fl.projects.script import is_script
from fl.protocol.operations import computes
from fl.queries.evaluation import SelfEvaluating
from fl.runfile import RunConfig
from fl.tasks.base import Site, Task
from fl.tasks.interface import loaded_parts
from fl.tasks.keep_loaded.run import LoadedRun, data_root
from fl.tasks.keep_loaded.shared_task import SharedTask
from fl.tasks.runtime.file_changes import WatchedFiles
from fl.tasks.user_code import code
from simulations.engine.memory import MemoryBound
from simulations.engine.work import SimulatedJob
from simulations.world.attacks import PoisonedTask
from simulations.world.pooled import PooledTask

log = logging.getLogger(__name__)
T = TypeVar("T")

MAX_SITES = 1000
"""Only so many sites keep their data. In a larger population, a site is rarely asked again."""

LAST_PARSED_ROUND = 2
"""Parsed tables are kept until this round, in which a secure run first evaluates. By then each reader has run."""


class LoadedSites:
    """The data that one run's sites have loaded in this process. Use ``of``."""

    def __init__(self) -> None:
        self._task: Task | None = None
        self._is_trial = False
        self._pid = os.getpid()
        self._runs: dict[str, LoadedRun] = {}
        self._roots: dict[str, Path | None] = {}
        self._files: dict[Path, WatchedFiles] = {}
        self._used: dict[str, LoadedRun | None] = {}
        self._parsed: parse_cache.Entries | None = {}
        self._bound = MemoryBound()
        self._is_full = False

    @classmethod
    def of(cls, config: RunConfig) -> LoadedSites | None:
        """Return an empty store if deployed sites would keep the run's data. A script's own process keeps its data."""
        name = config.task["name"]
        if ":" in name:
            may_stay = config.run.keep_loaded and not config.privacy and not is_script(name)
        else:
            may_stay = config.run.keep_loaded is not False
        return cls() if may_stay else None

    @contextlib.contextmanager
    def serving(self, task: Task, job: SimulatedJob) -> Iterator[None]:
        """Let the block, which answers a job, use and keep the site's data."""
        if not computes(job.request):
            yield
            return
        if job.request.round > LAST_PARSED_ROUND:
            self._parsed = None
        with parse_cache.using(self._parsed), row_files.allowed(), self._keeping_datasets(task, job):
            yield

    @contextlib.contextmanager
    def _keeping_datasets(self, task: Task, job: SimulatedJob) -> Iterator[None]:
        if isinstance(_own_task(task), SelfEvaluating):  # an analysis caches its rows itself
            yield
            self._enforce_bound()
            return
        self._renew_if_stale(task, is_trial=job.is_trial)
        run = _Members(task.inner, self._run_of) if isinstance(task, PooledTask) else self._run_of(job.site)
        try:
            with loaded_parts.using(run):
                yield
        finally:
            self._enforce_bound()
            self._used.clear()

    def forget(self, site: str) -> None:
        """Drop a site's data."""
        self._runs.pop(site, None)

    def clear(self) -> None:
        """Drop the data of all sites."""
        self._parsed = None
        self._clear_datasets()

    def _clear_datasets(self) -> None:
        self._runs.clear()
        self._roots.clear()
        self._files.clear()
        self._is_full = False

    def _renew_if_stale(self, task: Task, *, is_trial: bool) -> None:
        """A custom dataset may have open files, which a fork would share, or paths in a trial's directories."""
        is_fork = self._pid != os.getpid()
        is_custom = not code.is_built_in(type(_own_task(task)))
        if task is not self._task or (is_custom and (is_fork or is_trial != self._is_trial)):
            if is_fork:
                _inherited.append(dict(self._runs))
            self._clear_datasets()
        if is_fork:
            self._pid = os.getpid()
            self._bound.share_with_other_forks()
            for run in self._runs.values():
                run.pid = self._pid
        self._task = task
        self._is_trial = is_trial

    def _run_of(self, site: Site) -> LoadedRun | None:
        """Return a site's loaded run, after checking its files once for the request; ``None`` if there is no room."""
        if site.id in self._used:
            return self._used[site.id]
        self._check_files(site)
        if site.id not in self._runs and not self._is_full and len(self._runs) < MAX_SITES:
            self._admit(site)
        run = self._used[site.id] = self._runs.get(site.id)
        return run

    def _admit(self, site: Site) -> None:
        assert self._task
        own_task = _own_task(self._task)
        root = data_root(own_task, site)
        root = self._roots[site.id] = root.absolute() if root else None
        if root and root not in self._files:  # sites that divide one dataset share the watch
            self._files[root] = WatchedFiles(root)
        reading_task = own_task if isinstance(self._task, PooledTask) else self._task
        self._runs[site.id] = LoadedRun(site.id, reading_task, may_stay=True, shared=SharedTask(own_task))

    def _check_files(self, site: Site) -> None:
        root = self._roots.get(site.id) if site.id in self._runs else None
        if root and (path := self._files[root].changed()):
            log.info("reading the data again, because %s has changed", path)
            for other in [other for other in self._runs if self._roots[other] == root]:
                self.forget(other)

    def _enforce_bound(self) -> None:
        if self._parsed and self._bound.is_exceeded():  # datasets save more time
            self._parsed.clear()
            self._parsed = None
        for site, run in reversed(self._used.items()):
            if run is None:
                continue
            if not self._bound.is_exceeded():
                return
            if not self._is_full:
                log.warning("the simulation has reached its memory bound, so some sites read their data repeatedly")
            self._is_full = True
            run.forget_data()
            self.forget(site)


_inherited: list[dict[str, LoadedRun]] = []
"""What a fork must not use. Freeing it could remove temporary files or end loader workers of the parent."""


class _Members(LoadedRun):
    """Passes each read of a ``PooledTask`` to the loaded run of the member whose data it is."""

    def __init__(self, task: Task, run_of: Callable[[Site], LoadedRun | None]) -> None:
        super().__init__(None, task, may_stay=False)
        self._run_of = run_of

    def read(self, site: Site, name: Hashable | None, reader: Callable[[], T]) -> T:
        """See ``fl.tasks.interface.loaded_parts.read``."""
        if run := self._run_of(site):
            return run.read(site, name, reader)
        with loaded_parts.using(None):
            return reader()


def _own_task(task: Task) -> Task:
    return task.inner if isinstance(task, PoisonedTask | PooledTask) else task
