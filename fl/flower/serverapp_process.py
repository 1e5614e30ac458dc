"""The process of a Flower app's ServerApp: Flower's own, in a directory of the run.

Flower starts every ServerApp where its executor was started, so that ``final_model.pt`` of one run replaces that of the
run before. And it counts a run as completed in which no site could do what it was asked. So SuperLink's executor finds
a ``flwr-serverapp`` that calls ``main`` (``server.processes.superlink``).
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterable
from pathlib import Path

from flwr.app import Context, Message
from flwr.serverapp import Grid

from fl import console
from fl.errors import RunError
from fl.flower.wire import moved
from fl.flower.wire.serverapp import Run, run_process

VARIABLE = "FEDFLEET_RUN_FOLDERS"
"""Names the directory in which each run of Flower's has its folder, by its number."""

OURS = "fl.flower.server_app:app"
"""The ServerApp of every run file, which has a journal."""

LINK_WITHIN_S = 10.0
"""The scheduler makes the folder when SuperLink has told it the run's number, long before the app is loaded."""


def main() -> None:
    """Run the ServerApp that the command line asks for."""
    # Flower uploads what is logged, and httpx would log that upload: five requests a second, for ever.
    logging.getLogger("httpx").setLevel(logging.WARNING)
    run_process(_run)


def _run(inner: Run, grid: Grid, context: Context, reference: str) -> Context:
    if reference == OURS:
        return inner(grid, context, reference)
    os.chdir(_folder(context.run_id))
    replies = _Replies(grid)
    try:
        context = inner(grid, context, reference)
    except Exception as err:
        replies.check()  # an app that has nothing to go on with may stumble over that
        if elsewhere := moved.explain(err):
            raise RunError(elsewhere) from err
        raise
    replies.check()
    return context


def _folder(run_id: int) -> Path:
    """Where this run's files go."""
    folder = Path(os.environ[VARIABLE]) / str(run_id)
    deadline = time.monotonic() + LINK_WITHIN_S
    while not folder.exists() and time.monotonic() < deadline:
        time.sleep(0.1)
    folder.mkdir(mode=0o700, exist_ok=True)
    return folder


class _Replies:
    """Keeps count of the sites that do nothing but fail.

    Args:
        grid: The app's, whose replies are looked at as they are pulled.
    """

    def __init__(self, grid: Grid) -> None:
        self._grid, self._pull = grid, grid.pull_messages
        self._answered: set[int] = set()
        self._failed: dict[int, str] = {}
        """The first reason of each node."""
        grid.pull_messages = self._look  # type: ignore[method-assign]

    def _look(self, message_ids: Iterable[str]) -> Iterable[Message]:
        replies = list(self._pull(message_ids))
        for reply in replies:
            node = reply.metadata.src_node_id
            if reply.has_error():
                self._failed.setdefault(node, reply.error.reason or "no reason given")
            else:
                self._answered.add(node)
        return replies

    def check(self) -> None:
        """Name the sites whose every reply was an error; Flower's log has numbers for them.

        Raises:
            RunError: If there were no other replies, with the first site's reason.
        """
        failed = [node for node in self._failed if node not in self._answered]
        if not failed:
            return
        names = {node.node_id: node.name for node in self._grid.get_nodes()}
        sites = {names.get(node) or f"node {node}": self._failed[node] for node in failed}
        if not self._answered:
            site, reason = next(iter(sites.items()))
            raise RunError(f"every site failed; {site}: {reason}")
        for site, reason in sites.items():
            console.say(f"{site} failed each time it was asked: {reason}")
