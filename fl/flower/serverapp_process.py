"""Wraps Flower's ServerApp process: every run gets a ``DirectGrid``, and a Flower app a directory and a journal.

SuperLink's executor starts it through a script that replaces ``flwr-serverapp`` and calls ``main``
(``server.processes.superlink``).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import os
import time
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Any

from flwr.app import Context, Message, UserConfig
from flwr.serverapp import Grid

from fl import console
from fl.errors import RunError
from fl.flower.approvals import await_approvals
from fl.flower.apps.contents import one_line
from fl.flower.apps.uploaded import is_uploaded
from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.output_capture import OutputCapture
from fl.flower.wire import moved
from fl.flower.wire.serverapp import Run, intercept_output, run_process
from fl.journal import upgrade
from fl.journal.event_log import EVENTS
from fl.system.files import state_directory

RUN_FOLDERS_ENV_VAR = "FEDFLEET_RUN_FOLDERS"
"""Environment variable with the parent of the run directories, which are named by Flower's run id."""

RUN_FILE_APP = "fl.flower.server_app:app"
"""The ServerApp of every run file."""
RUN_FILE_APP_ID = "fedfleet/fedfleet-run"
"""The publisher and name of its bundle."""

RUN_DIRECTORY_TIMEOUT_S = 10.0
"""How long to wait for the run directory, which the scheduler creates once SuperLink has returned the run id."""
PENDING_TIMEOUT_S = 120.0
"""The same while the scheduler has an unconfirmed submission, which may be this run."""


def main() -> None:
    """Run the ServerApp that the command line asks for."""
    # Flower uploads log output, and httpx would log each upload: an endless loop of five requests a second.
    logging.getLogger("httpx").setLevel(logging.WARNING)
    state_directory.skip_bytecode()
    capture = OutputCapture()

    def on_run(*run: Any) -> None:
        capture.begin(functools.partial(_journal_of, *run))

    # The scheduler starts a new series for each submission, so nothing reads the context of a run with a journal.
    intercept_output(capture.write, capture.flush, on_run, is_context_needed=lambda: capture.find_journal() is None)
    atexit.register(capture.flush)
    run_process(_run)


def _journal_of(run_id: int, app_id: str, fab_hash: str, overrides: Mapping[str, Any]) -> Path | None:
    """Return the directory of the run's log; ``None`` while the scheduler has not linked an app to its run."""
    folders = Path(os.environ[RUN_FOLDERS_ENV_VAR])
    if (link := folders / str(run_id)).is_symlink():
        return link.resolve().parent
    # An uploaded app could name any journal, and write to another project's log.
    if app_id == RUN_FILE_APP_ID and overrides.get("journal") and not is_uploaded(folders, fab_hash):
        return Path(state_directory.expand(str(overrides["journal"])))
    return None


def _run(inner: Run, grid: Grid, context: Context, reference: str) -> Context:
    stored = context.run_config
    context.run_config = _for_current_location(stored)
    try:
        with contextlib.closing(_CountingGrid(grid)) as direct:
            result = _run_app(inner, direct, context, reference)
        result.run_config = stored
        return result
    finally:
        context.run_config = stored  # SuperLink stores the context


def _for_current_location(run_config: UserConfig) -> UserConfig:
    """Return a run config whose paths are valid also if the centre's state directory has moved."""
    expanded = state_directory.expand(run_config)
    if upgrade.is_moved_secagg_directory(str(expanded.get("secagg", ""))):
        return {**expanded, "secagg": str(Path(os.environ[RUN_FOLDERS_ENV_VAR]).parent.parent / "secagg")}
    return expanded


def _run_app(inner: Run, grid: _CountingGrid, context: Context, reference: str) -> Context:
    if reference == RUN_FILE_APP:
        # Flower would put the bundle first on sys.path, where an uploaded module could take the place of a library.
        from fl.flower.server_app import app

        app(grid=grid, context=context)
        return context
    folders = Path(os.environ[RUN_FOLDERS_ENV_VAR])
    folder = _folder(folders, context.run_id)
    journal = folder.resolve().parent if folder.is_symlink() else folder
    if folder.is_symlink() and (journal / EVENTS).exists():
        from fl.flower.apps.run import run_with_journal

        return run_with_journal(journal, grid, context)
    # An app without a journal, such as one that was submitted to SuperLink directly.
    if is_uploaded(folders, grid.run.fab_hash):
        raise RunError("this app was uploaded, and runs only through the centre's queue", hint="submit it again")
    os.chdir(folder)
    await_approvals(grid)
    grid.reset()
    try:
        context = inner(grid, context, reference)
    except Exception as err:
        grid.check()  # if every site failed, that is the real cause of the app's exception
        if relocation := moved.explain(err):
            raise RunError(relocation) from err
        raise
    grid.check()
    return context


def _folder(folders: Path, run_id: int) -> Path:
    """Return the run's directory, creating it if the scheduler has not.

    Raises:
        RunError: If the scheduler may have submitted the run, but has not confirmed it.
    """
    folder, began = folders / str(run_id), time.monotonic()
    while True:
        is_pending = any(folders.glob("pending/*"))  # read first, because the scheduler renames it to the folder
        waited_s = time.monotonic() - began
        if folder.exists() or (not is_pending and waited_s >= RUN_DIRECTORY_TIMEOUT_S):
            break
        if waited_s >= PENDING_TIMEOUT_S:
            raise RunError("the scheduler has not confirmed this run", hint="check that the control plane is running")
        time.sleep(0.1)
    folder.mkdir(mode=0o700, exist_ok=True)
    return folder


class _CountingGrid(DirectGrid):
    """Tracks which sites have sent only errors. For a run with a journal, ``Recorder`` does this."""

    def __init__(self, grid: Grid) -> None:
        super().__init__(grid)
        self._answered: set[int] = set()
        self._first_errors: dict[int, str] = {}

    def reset(self) -> None:
        """Forget the replies so far, which answered probes."""
        self._answered.clear()
        self._first_errors.clear()

    def receive_messages(self, message_ids: Container[str], timeout_s: float) -> Iterator[Message]:
        """See ``DirectGrid``."""
        for reply in super().receive_messages(message_ids, timeout_s):
            if reply.has_error():
                reason = one_line(reply.error.reason or "") or "no reason given"
                self._first_errors.setdefault(reply.metadata.src_node_id, reason)
            else:
                self._answered.add(reply.metadata.src_node_id)
            yield reply

    def check(self) -> None:
        """Log the names of the sites that sent only errors, because Flower's log shows only node ids.

        Raises:
            RunError: If every reply was an error, because Flower would report the run as completed.
        """
        failed = {node: reason for node, reason in self._first_errors.items() if node not in self._answered}
        names = {node.node_id: node.name for node in self.get_nodes()} if failed else {}
        for node, reason in failed.items():
            site = names.get(node) or f"node {node}"
            if not self._answered:
                raise RunError(f"every site failed; {site}: {reason}")
            console.say(f"{site} failed on every request: {reason}")
