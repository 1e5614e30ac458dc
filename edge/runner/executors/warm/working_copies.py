"""Gives each run of custom code its own copy of the bundle. That of a project is its working directory.

Research code writes caches and settings beside its modules. In a shared directory, they would change the approved
files, or reach a run on another dataset.
A task's new process starts with only the bundle's files, as in a new pod; see ``fl.tasks.runtime.scratch``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from collections import OrderedDict
from collections.abc import Callable, Collection
from pathlib import Path

from edge.runner.task.clientapp import App
from edge.status.working_copies import suffix_of
from fl.system.files.trees import remove_tree
from fl.tasks.runtime import scratch

MAX_COPIES = 8


@dataclasses.dataclass(frozen=True, slots=True)
class _Copy:
    app: App
    stamps: dict[Path, tuple[int, int] | None]
    """The size and modification time of each of the bundle's files, when it was copied."""

    def is_intact(self) -> bool:
        return all(_stamp(path) == stamp for path, stamp in self.stamps.items())


class WorkingCopies:
    """The copies of the most recent runs.

    Args:
        end_processes: Ends the processes that use a copy, given the reason for its deletion.
    """

    def __init__(self, end_processes: Callable[[App, str], None]) -> None:
        self._end_processes = end_processes
        self._copies: OrderedDict[str, _Copy] = OrderedDict()

    def for_run(self, app: App, run: str, *, in_use: Collection[str] = (), is_custom: bool = False) -> App:
        """Return the app as a run uses it. A copy's ``digest`` has a suffix, so that it gets its own zygote.

        The copies whose digests are ``in_use`` by a loaded process do not make room for it. An app without a
        project gets one only with ``is_custom``.

        Raises:
            OSError: If the copy cannot be written.
        """
        if app.project is None and not is_custom:
            return app
        name = app.digest + suffix_of(run)
        if name in self._copies and not self._copies[name].is_intact():
            self._delete(name, "the project's files were changed or deleted, and are now restored")
        if name not in self._copies:
            for older in list(self._copies):
                if len(self._copies) >= MAX_COPIES and older not in in_use:
                    self._delete(older, f"{MAX_COPIES} other runs of custom code are more recent")
            self._copies[name] = _create(app, name)
        self._copies.move_to_end(name)
        return self._copies[name].app

    def reset(self, app: App) -> None:
        """Remove what earlier processes have added to a copy that ``for_run`` has returned."""
        if is_scratch(app):
            own = {str(path) for file in self._copies[app.digest].stamps for path in (file, *file.parents)}
            scratch.remove(scratch.paths_below(app.directory) - own)

    def release(self, run: str | None) -> None:
        """Delete a run's copy, and end the processes that use it; with ``None``, those of all runs."""
        for name in list(self._copies):
            if run is None or name.endswith(suffix_of(run)):
                self._delete(name, "its run was released")

    def delete_files(self, run: str) -> None:
        """Delete a run's copy, but leave its processes for ``release`` or ``for_run``."""
        for name, copy in self._copies.items():
            if name.endswith(suffix_of(run)):
                with contextlib.suppress(OSError):
                    remove_tree(copy.app.directory)

    def _delete(self, name: str, reason: str) -> None:
        app = self._copies.pop(name).app
        self._end_processes(app, reason)
        with contextlib.suppress(OSError):
            remove_tree(app.directory)


def is_scratch(app: App) -> bool:
    """Return whether an app's files last only as long as they would in a pod. A script manages its own."""
    return app.project is not None and app.project.script is None


def _create(app: App, name: str) -> _Copy:
    directory = app.directory.with_name(name)
    shutil.rmtree(directory, ignore_errors=True)  # a full disk may have left a part
    stamps = {}
    for source in filter(Path.is_file, app.directory.rglob("*")):  # copytree would hide the errno
        target = directory / source.relative_to(app.directory)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(source, target)
        stamps[target] = _stamp(target)
    return _Copy(dataclasses.replace(app, digest=name, directory=directory), stamps)


def _stamp(path: Path) -> tuple[int, int] | None:
    """Code can restore a file's time of modification, but not its time of change."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_size, status.st_ctime_ns
