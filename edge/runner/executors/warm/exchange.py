"""Gives a task in a sandbox the copies that a task pod gets, and takes back its reply and its changes.

The task's directory is prepared outside the sandbox, moved in, and moved out again before anything in it is read. The
code can then no longer replace a file with a link to one of the site's.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from edge.runner.executors import secagg_files
from edge.runner.executors.warm.place import remove
from edge.runner.executors.warm.sandbox import Sandbox
from edge.runner.task import clientapp
from edge.runner.task.task_state import TaskState
from fl.errors import StorageError
from fl.flower.grid.files import link_or_copy
from fl.link import task_file
from fl.system.files.file_errors import writing
from fl.tasks.runtime import work_directory
from fl.tasks.weights import sent_base
from fl.worker.state_store import KEY, DirectoryStore

MAX_ENTRIES = 10_000


class TamperingError(Exception):
    """A task has left what it may not, so none of its files count. The text may leave the site."""


class SandboxFiles:
    """The files of one task.

    Args:
        sandbox: Where it runs.
        received: Its input file.
        answered: Its output file.
        state: The site state that it may use.
        secagg: The site's directory with the masking identity and the ledgers.

    Attributes:
        order: The paths that the task uses instead.
    """

    def __init__(self, sandbox: Sandbox, received: Path, answered: Path, state: TaskState | None, secagg: Path) -> None:
        self._sandbox = sandbox
        self._received = received
        self._answered = answered
        self._state = state
        self._secagg = secagg
        self._inside = sandbox.exchange / "task"
        self._outside = sandbox.exchange.with_name("task")
        self._packed = sandbox.exchange.with_name("secagg")
        self._digests: dict[str, bytes] = {}
        self._identities: dict[str, tuple[int, int]] = {}
        self.order = {
            "received": str(sandbox.input / received.name),
            "answered": str(self._inside / answered.name),
            "state": str(self._inside / "state") if state else "",
            "secagg": str(self._inside / "secagg"),
            "progress": str(sandbox.exchange / "progress"),
        }

    @contextlib.contextmanager
    def offered(self) -> Iterator[None]:
        """Enclose the task. What a cancelled task has stored is kept too, such as the update of a secure round.

        Raises:
            StorageError: If a write fails, or a ledger has lost entries. The task's reply must then not be sent.
            TamperingError: See that class.
        """
        try:
            with writing(self._outside):
                self._give()
            try:
                yield
            except BaseException:
                with contextlib.suppress(StorageError, TamperingError, OSError):
                    self._take_changes()
                raise
            with writing(self._outside):
                self._take_changes()
                self._take_reply()
        finally:
            self._clear()

    def _clear(self) -> None:
        for directory in (self._sandbox.input, self._sandbox.exchange):
            with contextlib.suppress(OSError):
                directory.chmod(0o700)
                for path in directory.iterdir():
                    remove(path)
        remove(self._outside)
        remove(self._packed)

    def _give(self) -> None:
        self._clear()
        received = self._received
        files = (received, task_file.attachment_path(received), clientapp.objects_path(received))
        for path in filter(Path.exists, files):
            link_or_copy(path.resolve(), self._sandbox.input / path.name)
        for link in filter(Path.is_symlink, (work_directory.link_beside(received), sent_base.link_beside(received))):
            (self._sandbox.input / link.name).symlink_to(link.readlink())
        self._outside.mkdir(mode=0o700)
        if self._secagg.is_dir():
            secagg_files.pack(self._secagg, self._packed)
            self._digests = secagg_files.unpack(self._packed, self._outside / "secagg")
        if state := self._state:
            copy = DirectoryStore(self._outside / "state", durable=False)
            for key in (key for prefix in state.prefixes for key in state.store.keys(prefix)):
                copy.write_file(key, state.store.path / key)
                self._identities[key] = _identity(copy.path / key)
        self._outside.rename(self._inside)

    def _take_changes(self) -> None:
        self._inside.rename(self._outside)
        _check_plain(self._outside)
        if self._state:  # first, so that a private answer is on disk before the ledger charges for it
            self._take_state(self._state)
        if self._digests and secagg_files.changed(self._outside / "secagg", self._digests, self._packed):
            secagg_files.keep(self._packed, self._secagg)

    def _take_state(self, state: TaskState) -> None:
        """Store the files in the order of their writing, and delete last, so that a crash loses nothing."""
        copy = self._outside / "state"
        found = {str(path.relative_to(copy)): path for path in copy.glob("*/*")}
        identities = {key: _identity(path) for key, path in found.items() if KEY.fullmatch(key)}
        written = [key for key, identity in identities.items() if identity != self._identities.get(key)]
        if any(key.partition("/")[0] not in state.prefixes for key in written):
            raise TamperingError("the task has written the state of another run")
        for key in sorted(written, key=lambda key: identities[key][1]):
            state.store.write_file(key, found[key])
        for key in self._identities.keys() - identities.keys():
            state.store.delete(key)

    def _take_reply(self) -> None:
        for path in (self._answered, task_file.attachment_path(self._answered)):
            with contextlib.suppress(FileNotFoundError):
                (self._outside / path.name).replace(path)


def _identity(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_ino, status.st_mtime_ns


def _check_plain(root: Path) -> None:
    paths = [str(root)]
    for path in paths:
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode):
            paths += (os.path.join(path, name) for name in os.listdir(path))
        if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)) or len(paths) > MAX_ENTRIES:
            raise TamperingError("the task has left a link, a special file or too many files with its reply")
