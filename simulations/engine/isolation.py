"""``engine.isolate_sites``: no command-line arguments, and each site's own variables and working directory.

Every engine runs a site's code inside ``use_site``, which changes to that site's directory and ``site_variables``
while ``of_run`` or ``trial`` is active. A directory starts as a copy of the files that ``[code]`` would send. As at a
deployed site, a task does not find what its training has written there in an earlier request.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from fl.disclosure.bundle_source import causes_of
from fl.errors import ConfigError
from fl.journal.event_log import EVENTS
from fl.projects import plugins
from fl.projects.script import is_script
from fl.queries.evaluation import SelfEvaluating
from fl.runfile import RunConfig
from fl.system.current_task import command_line
from fl.system.files.file_errors import paths_in, writing
from fl.system.files.trees import remove_tree
from fl.system.installation.extras import import_torch
from fl.tasks.base import Site, Task
from fl.tasks.interface.site_hooks import around_sites
from fl.tasks.registry.naming import MEMORY
from fl.tasks.runtime import scratch, work_directory

if TYPE_CHECKING:
    from simulations.engine.scripts import ScriptSites
    from simulations.engine.site_variables import SiteVariables

DIRECTORY = "site-files"
"""The sites' working directories, inside a simulation's journal."""

MAX_LISTED = 2000

_NO_PARENT = re.compile(r"Parent directory (.+) does not exist")
"""The ``RuntimeError`` of ``torch.save`` in torch 2.13."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Project:
    """What each site's directory starts with.

    Attributes:
        source: The user's directory.
        files: The files that would be sent.
        folders: The empty directories where the task was imported. A site's own import would create them too.
    """

    source: Path
    files: Mapping[str, bytes]
    folders: tuple[Path, ...]
    scripts: ScriptSites | None = None
    work_directories: set[Path] | None = None
    """If the run has them: those that this process has compared with their data."""

    @contextlib.contextmanager
    def enter(self, site: Site, directory: Path) -> Iterator[None]:
        """Run a site's code in its directory. Scripts run side by side, so this process stays where it is."""
        if self.work_directories is not None:
            root = directory.with_name(f"{site.id}.work")
            if root not in self.work_directories:
                work_directory.renew(root, site.data_dir)
                self.work_directories.add(root)
            name = site.work_dir.name if site.work_dir else work_directory.FILES  # a baseline has its own
            object.__setattr__(site, "work_dir", root / name)  # a trial has other directories
        with self.scripts.placed(site, directory) if self.scripts else self._request_in(directory):
            yield

    @contextlib.contextmanager
    def _request_in(self, directory: Path) -> Iterator[None]:
        if _entered.get() == directory:
            yield
            return
        token = _entered.set(directory)
        stamps = self._stamps(directory)
        try:
            with scratch.request(directory), contextlib.chdir(directory):
                yield
        finally:
            _entered.reset(token)
            if self._stamps(directory) != stamps:
                with writing(directory):
                    plugins.write_files(self.files, directory)

    def _stamps(self, directory: Path) -> list[tuple[int, int]] | None:
        """Return the sizes and times of the project's files other than modules; ``None`` if one is missing."""
        try:
            statuses = [os.stat(os.path.join(directory, name)) for name in self.files if not name.endswith(".py")]
        except OSError:
            return None
        return [(status.st_size, status.st_mtime_ns) for status in statuses]

    def copy_to(self, directory: Path) -> None:
        """Create a site's directory in one step, because another worker may do so at the same time."""
        with writing(directory):
            directory.parent.mkdir(parents=True, exist_ok=True)
            partial = Path(tempfile.mkdtemp(prefix=".", dir=directory.parent))
            try:
                plugins.write_files(self.files, partial)
                for folder in self.folders:
                    (partial / folder).mkdir(parents=True, exist_ok=True)
                partial.rename(directory)
            except OSError:
                shutil.rmtree(partial, ignore_errors=True)
                if not directory.is_dir():
                    raise


_current: contextvars.ContextVar[tuple[_Project, Path] | None] = contextvars.ContextVar("directories", default=None)
_entered: contextvars.ContextVar[Path | None] = contextvars.ContextVar("site's directory", default=None)
_variables: contextvars.ContextVar[SiteVariables | None] = contextvars.ContextVar("site variables", default=None)


def is_requested(config: RunConfig) -> bool:
    """Whether the result of ``Scenario.run_config`` sets ``engine.isolate_sites``, or cannot do without it."""
    if is_script(config.task["name"]) or (config.code and config.code.work_directory):
        return True
    return bool((config.simulation or {}).get("engine", {}).get("isolate_sites"))


def script_sites() -> ScriptSites | None:
    """Return the sites' scripts, if the current run has any."""
    current = _current.get()
    return current[0].scripts if current else None


def site_variables() -> SiteVariables | None:
    """Return the sites' variables, if they have their own."""
    return _variables.get()


def follow(task: Task) -> None:
    """Give each site its own variables of a task that replaces the run's."""
    if variables := site_variables():
        variables.replace_task(task)


def has_directories() -> bool:
    """Whether sites have their own working directories now."""
    return _current.get() is not None


@contextlib.contextmanager
def of_run(config: RunConfig, search_path: Path | None, task: Task | None = None) -> Iterator[None]:
    """Isolate the sites during the block, if the run asks for it. The directories are temporary; see ``retained_in``.

    Without ``task``, the sites share their variables.
    """
    name = config.task["name"]
    with contextlib.ExitStack() as stack:
        stack.enter_context(command_line.hidden(is_requested(config)))
        is_custom = ":" in name and not is_script(name) and not isinstance(task, SelfEvaluating)
        if task is not None and is_custom and is_requested(config) and not site_variables():
            stack.enter_context(_separating(task, may_stay=bool(config.run.keep_loaded) and not config.privacy))
        is_project = config.code and ":" in name and not name.startswith(MEMORY)
        if is_requested(config) and is_project and search_path and not has_directories():
            files = plugins.task_files(name, search_path, config.code)
            project = _Project(search_path.absolute(), files, _empty_folders())
            if config.code and config.code.needs_work_directory:
                project = dataclasses.replace(project, work_directories=set())
            if is_script(name):
                from simulations.engine.scripts import ScriptSites

                workers = (config.simulation or {}).get("engine", {}).get("workers")
                may_stay = bool(config.run.keep_loaded) and not config.privacy
                scripts = ScriptSites(config.training, workers, may_stay=may_stay)
                project = dataclasses.replace(project, folders=(), scripts=scripts)
            stack.enter_context(_using(project, stack.enter_context(_scratch())))
            stack.enter_context(around_sites(_enter))
        yield


@contextlib.contextmanager
def _separating(task: Task, *, may_stay: bool) -> Iterator[None]:
    import_torch()
    from simulations.engine.site_variables import SiteVariables

    variables = SiteVariables(task, may_stay=may_stay)
    token = _variables.set(variables)
    try:
        with around_sites(variables):
            yield
    finally:
        _variables.reset(token)
        variables.close()


@contextlib.contextmanager
def retained_in(journal: Path) -> Iterator[None]:
    """Keep the sites' directories in a journal, where a resumed script finds its files, and a task starts again."""
    if (current := _current.get()) is None:
        yield
        return
    project, _ = current
    root = journal.absolute() / DIRECTORY
    for directory in (path for path in root.glob("*/") if path.suffix != ".work"):
        with writing(directory):
            if project.scripts:
                plugins.write_files(project.files, directory)  # the script may have changed one
            else:
                remove_tree(directory)
    with _using(project, root):
        yield


@contextlib.contextmanager
def trial(task: Task) -> Iterator[None]:
    """Discard what sites do to their variables and directories during the block."""
    with contextlib.ExitStack() as stack:
        if variables := site_variables():
            stack.callback(variables.part().restore)
        stack.enter_context(_in_other_directories(task))
        yield


@contextlib.contextmanager
def _in_other_directories(task: Task) -> Iterator[None]:
    """Discard the files that sites write during the block, and then also the task's caches, which may name them."""
    if (current := _current.get()) is None:
        yield
        return
    variables = None
    if current[0].scripts is None:  # a script's variables are in its own process
        from simulations.engine.variables import Variables

        variables = Variables(task)
    with _scratch() as root, _using(current[0], root):
        try:
            yield
        finally:
            if variables and written_file():
                with contextlib.suppress(ConfigError):  # a changed array names no file
                    variables.restore()


def written_file() -> str | None:
    """Return the relative path of a file that a site has added to its directory, if there is one."""
    if (current := _current.get()) is None:
        return None
    project, root = current
    paths = ("/".join(path.relative_to(root).parts[1:]) for path in root.rglob("*") if path.is_file())
    unwritten = {*project.files, work_directory.VERSION}
    return min((path for path in paths if path not in unwritten), default=None)


def missing_file_hint(err: BaseException) -> str | None:
    """Return a hint if an exception names a path that the user's directory has, and that is not sent."""
    if (current := _current.get()) is None:
        return None
    project, root = current
    copied = {part for path in (*map(Path, project.files), *project.folders) for part in (path, *path.parents)}
    for named in map(Path, _paths_in(err)):
        is_at_site = named.is_relative_to(root.resolve())
        path = Path(*named.relative_to(root.resolve()).parts[1:]) if is_at_site else named
        if path.is_absolute() or path in copied:
            continue
        if os.path.isfile(project.source / path):
            data = "{data}" if project.scripts else "site.data_dir"
            return f"{path} is not sent to the sites; list it in code.files, or read it from {data}"
        for folder in (path, path.parent):
            if folder not in copied and os.path.isdir(project.source / folder):
                return f"{folder}/ is not sent to the sites; list it in code.files, or create it before each use"
    return None


def _paths_in(err: BaseException) -> Iterator[str]:
    for cause in causes_of(err):
        yield from paths_in(cause) if isinstance(cause, OSError) else _NO_PARENT.findall(str(cause))


def entries_below(root: Path) -> Iterator[os.DirEntry[str]]:
    """Yield the first ``MAX_LISTED`` entries below a directory, breadth first, without hidden ones and journals."""
    folders = [str(root)]
    count = 0
    for folder in folders:
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if entry.name.startswith((".", "__")):
                    continue
                count += 1
                if count > MAX_LISTED:
                    return
                if entry.is_dir(follow_symlinks=False) and not os.path.exists(os.path.join(entry, EVENTS)):
                    folders.append(entry.path)
                yield entry


def _empty_folders() -> tuple[Path, ...]:
    """Return the empty directories below the current one whose top-level directory has no file either."""
    folders = []
    for top in Path().glob("[!._]*/"):
        if not top.is_symlink() and not any(files for _, _, files in os.walk(top)):
            folders += [top, *map(Path, entries_below(top))]
    return tuple(folders)


def _enter(site: Site) -> contextlib.AbstractContextManager[None]:
    current = _current.get()
    assert current
    project, root = current
    directory = root / site.id
    if not directory.is_dir():
        project.copy_to(directory)
    return project.enter(site, directory)


@contextlib.contextmanager
def _using(project: _Project, root: Path) -> Iterator[None]:
    token = _current.set((project, root))
    try:
        yield
    finally:
        _current.reset(token)
        if project.scripts:
            project.scripts.processes.close()  # their directories are no longer in use


@contextlib.contextmanager
def _scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="fl-sites-", ignore_cleanup_errors=True) as root:
        yield Path(root)
