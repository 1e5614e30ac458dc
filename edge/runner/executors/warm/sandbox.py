"""The directories and the rights of one run's custom code, from its first task until the run is released.

::

    runner/apps/sandbox-<copy>/
        home/        the libraries' caches
        input/       the current task's files, which the code can only read
        exchange/    the current task's reply, and its copies of the site's state and ledgers (``exchange``)
    $TMPDIR/fl-<site>.<number>/    what the app's import leaves, and a directory for each task's process
    /dev/shm/fl-<site>.<number>/   the code's shared memory

Landlock binds a right to a directory and not to its name, so a replaced dataset or work directory needs a new sandbox.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from edge.runner.executors.warm import limits
from edge.runner.executors.warm.disk_watch import DiskWatch
from edge.runner.executors.warm.limits import MIB
from edge.runner.executors.warm.place import Place, remove
from edge.runner.task.clientapp import RUN_FILE_APP, App
from edge.runner.task.grant import Grant
from fl.system.confinement import task_confinement, task_paths
from fl.system.confinement.task_confinement import Access
from fl.system.current_task.task_process import ScriptAccess
from fl.system.machine.portable import SHARED_MEMORY
from fl.tasks.runtime import work_directory
from fl.tasks.weights import sent_base

_numbers = itertools.count(1)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """What a task uses besides its grant."""

    packages: str = ""
    work: str = ""
    base: str = ""
    folder: str = ""

    @classmethod
    def of(cls, app: App, grant: Grant, received: Path, packages: str, folders: Path | None) -> Needs:
        """Return the needs of the task with this input file, and create a Flower app's directory."""
        work, base = (
            str(link.readlink()) if link.is_symlink() else ""
            for link in (work_directory.link_beside(received), sent_base.link_beside(received))
        )
        folder = ""
        if folders and grant.folder and app.reference != RUN_FILE_APP:
            folder = str(folders.resolve() / grant.folder)
            folders.mkdir(mode=0o700, parents=True, exist_ok=True)
            Path(folder).mkdir(mode=0o700, exist_ok=True)
        return cls(packages=packages, work=work, base=base, folder=folder)


def _own_access(app: App, needs: Needs, home: Path, readable: Iterable[str]) -> ScriptAccess:
    """Return the paths of the code that a researcher has written, which is all that a script's process gets."""
    return ScriptAccess(
        readable=[*readable, *filter(None, (needs.packages, needs.base)), *task_paths.lend_weights(home)],
        writable=[str(app.directory), str(home), *filter(None, (needs.work, needs.folder))],
        home=str(home),
    )


def script_access_in_pod(app: App, needs: Needs, private: Sequence[Path]) -> ScriptAccess:
    """Return all of a pod but its ``private`` directories, which have its token, the identity and the ledgers."""
    hidden = [str(path.absolute()) for path in private]
    home = app.directory.absolute() / ".fedfleet-home"
    home.mkdir(exist_ok=True)
    access = _own_access(app, needs, home, task_paths.without(["/"], hidden))
    access["writable"] += task_paths.without([tempfile.gettempdir(), SHARED_MEMORY], hidden)
    return access


def enter(entry: Mapping[str, Any], channel: int) -> None:
    """Continue in a sandbox's new process, with the result of ``Sandbox.entry``. No custom code may have run yet."""
    limits.prefer_for_oom_killer()
    access = entry["access"] and Access(**entry["access"])
    task_confinement.enter(access, kept=[channel])
    use_temporary(entry["temporary"])
    if access:
        os.chdir(access.home)


def use_temporary(directory: str) -> None:
    """Make a directory that of this process's temporary files."""
    os.environ["TMPDIR"] = directory
    tempfile.tempdir = None


class Sandbox:
    """Creates the directories; raises ``OSError`` if that fails.

    Attributes:
        input: See the module's description, as for ``exchange``.
        script_access: The part that a script's process gets; ``None`` if the code is not confined.
    """

    def __init__(self, place: Place, app: App, grant: Grant, needs: Needs) -> None:
        self._grant = grant
        self._needs = needs
        self._identities = _identities(grant, needs)
        self._root = app.directory.with_name(f"sandbox-{app.directory.name}")  # so that it counts as a working copy
        self.input = self._root / "input"
        self.exchange = self._root / "exchange"
        name = f"{place.prefix}{next(_numbers)}"
        self._temporary = Path(tempfile.gettempdir(), name)
        self._shared_memory = Path(SHARED_MEMORY, name)
        self._task_temporary: Path | None = None
        home = self._root / "home"
        self.remove()
        for path in (self._root, self.input, self.exchange, home, self._temporary, self._shared_memory):
            path.mkdir(mode=0o700)
        self._access: Access | None = None
        self.script_access: ScriptAccess | None = None
        if grant.is_confined:
            hidden = [str(place.home), str(self._temporary), str(self._shared_memory), *grant.other_data]
            environment = task_paths.environment_of(grant.interpreter) if grant.interpreter else ()
            readable = task_paths.without([*task_paths.installed(), *environment, *grant.readable], hidden)
            own = _own_access(app, needs, home, readable)
            self.script_access = own
            self._access = Access(
                readable=(*own["readable"], str(self.input)),
                writable=(*own["writable"], str(self.exchange), str(self._temporary)),
                home=str(home),
                shared_memory=str(self._shared_memory),
                has_network=grant.has_network,
                has_ranks=grant.has_ranks,
                has_namespaces=task_confinement.has_namespaces(),
            )
            if self._access.mounts_shared_memory:  # otherwise it is the machine's, and may contain the site's files
                own["writable"].append(SHARED_MEMORY)
        watched = [app.directory, home, self._temporary, self._shared_memory, *map(Path, filter(None, [needs.folder]))]
        self._watches = _watches(watched, place.temporary_mib)

    def entry(self) -> dict[str, Any]:
        """Return the part of an order with which a new process enters the sandbox."""
        return {"access": self._access and dataclasses.asdict(self._access), "temporary": str(self._temporary)}

    def widened(self, needs: Needs) -> Needs:
        """Add what earlier tasks have needed, because not every request of a run has the work directory or the base."""
        return dataclasses.replace(needs, work=needs.work or self._needs.work, base=needs.base or self._needs.base)

    def serves(self, grant: Grant, needs: Needs) -> bool:
        """Return whether a task can run here."""
        return (grant, needs, _identities(grant, needs)) == (self._grant, self._needs, self._identities)

    def begin_process(self) -> str:
        """Return the temporary directory of a task's new process; raises ``OSError``."""
        self._task_temporary = Path(tempfile.mkdtemp(prefix="", dir=self._temporary))
        return str(self._task_temporary)

    def end_process(self) -> None:
        """Delete the temporary files and the shared memory of a task's process, which has ended."""
        if self._task_temporary:
            remove(self._task_temporary)
        self._task_temporary = None
        with contextlib.suppress(OSError):
            for path in self._shared_memory.iterdir():
                remove(path)

    def exceeded_limit(self) -> str:
        """Return why the code's files are too large, or an empty string. The text may leave the site."""
        for watch in self._watches:
            if watch.is_exceeded():
                limit = f"{watch.limit_bytes // MIB:,} MiB"
                return f"the code's temporary files and caches exceed the {limit} that the site allows (temporary_mib)"
        return ""

    def remove(self) -> None:
        """Delete the directories."""
        for path in (self._root, self._temporary, self._shared_memory):
            remove(path)


def _identities(grant: Grant, needs: Needs) -> list[tuple[int, int] | None]:
    """Landlock holds each directory, so no new one can have its number."""

    def identity(path: str) -> tuple[int, int] | None:
        try:
            status = os.stat(path)
        except OSError:
            return None
        return status.st_dev, status.st_ino

    return [identity(path) for path in (*grant.readable, *dataclasses.astuple(needs))]


def _watches(paths: list[Path], limit_mib: int | None) -> list[DiskWatch]:
    if limit_mib:
        return [DiskWatch(paths, limit_mib * MIB)]
    by_device: dict[int, list[Path]] = {}
    for path in paths:
        by_device.setdefault(path.stat().st_dev, []).append(path)
    return [DiskWatch(own, shutil.disk_usage(own[0]).free // 2) for own in by_device.values()]
