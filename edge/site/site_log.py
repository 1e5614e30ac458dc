"""Selects which events from a site's log files ``fl site run`` writes to stdout.

Cluster logs often leave the site, so ``runner.log`` is not among the files; see ``edge.runner.events``.
"""

from __future__ import annotations

import re

from edge import supernode
from edge.home import TASKS_LOG, Home
from edge.serving import supervisor
from fl.system.logs.log_events import Event
from fl.system.logs.log_stream import CombinedLog

_PER_CALL = re.compile(r"edge\.(?:link\.superlink\.endpoint|connection\.files): ")
_ROUTINE_WARNING = re.compile(rf"{supernode.AUTH_FAILED}|Connection attempt failed|^EXPERIMENTAL:")


def follow(log: CombinedLog, home: Home) -> None:
    """Add the site's log files to a combined log."""
    log.state_dir = home.path
    log.follow("link", home.path / "link.log", skip=_is_link_detail, skips_repeats=True)
    log.follow("runner", home.path / TASKS_LOG)
    log.follow(supernode.SUPERNODE, home.path / "supernode.log", skip=_is_supernode_detail, skips_repeats=True)
    log.follow("model server", home.path / supervisor.LOG, skips_repeats=True)
    log.follow("notifier", home.path / "notifier.log", skips_repeats=True)
    log.follow("console", home.path / "console.log", skips_repeats=True)
    log.follow("keeper", home.path / "keeper.log", skips_repeats=True)


def _is_link_detail(event: Event) -> bool:
    return event.level == "info" and bool(_PER_CALL.match(event.message))


def _is_supernode_detail(event: Event) -> bool:
    """Flower logs its start, and each retry of a connection whose loss the link has reported."""
    return event.level in ("debug", "info") or bool(_ROUTINE_WARNING.search(event.message))
