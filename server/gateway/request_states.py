"""Derives the state of every unanswered message, for the ServerApps' deadlines and for the status.

A message that a site has takes the state that the site reports. A message in the gateway's queue waits for one that the
site has, and is silent if that one is. A queued request's deadline does not run, so a site's own "queued" counts only
while the gateway knows of other work there.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

from fl.flower.wire import messages
from fl.link import link_pb2 as link
from fl.protocol.activity import State
from server import activity
from server.gateway.nodes import Node, Nodes
from server.gateway.routing.mailboxes import DirectMessage
from server.gateway.routing.router import Router

MAX_REPORTED = 64
"""The number of requests that are read from one report."""
LISTED_AFTER_S = 1.0
"""The status lists a request from this age, so that fast rounds cause no writes."""
WRITE_EVERY_S = 1.0
ACTIVE = (State.STARTING, State.WORKING)


def note_report(node: Node, report: link.ActivityReport) -> None:
    """Apply a site's report to the messages that it was sent."""
    for request in report.requests[:MAX_REPORTED]:
        if request.message_id in node.mailbox.in_flight:
            node.mailbox.queue[request.message_id].progress.note_report(request)


class RequestStates:
    """Publishes the states.

    Args:
        nodes: The nodes, with their messages.
        router: Sends the states to the ServerApps.
        root: The centre's state directory.
    """

    def __init__(self, nodes: Nodes, router: Router, root: Path) -> None:
        self._nodes = nodes
        self._router = router
        self._root = root
        self._written: list[object] = []
        self._written_at = -math.inf

    def publish(self) -> None:
        """Derive all states, and pass on what has changed."""
        by_run: dict[int, dict[str, State]] = defaultdict(dict)
        run_ids = self._router.run_ids()
        listed: list[tuple[str, DirectMessage]] = []
        listed_before_s = time.time() - LISTED_AFTER_S
        for node in self._nodes if run_ids else ():
            if not node.mailbox.queue:
                continue
            _derive(node)
            for message in node.mailbox.queue.values():
                by_run[message.run_id][message.message_id] = message.progress.state or State.SILENT
                if message.run_id in run_ids and message.progress.submitted_s <= listed_before_s:
                    listed.append((node.site, message))
        self._router.set_states(by_run)
        self._write(listed)

    def _write(self, listed: list[tuple[str, DirectMessage]]) -> None:
        age_s = time.monotonic() - self._written_at
        if age_s < WRITE_EVERY_S:
            return
        summary: list[object] = []
        for _, message in listed:
            shown = message.progress
            summary.append((message.message_id, shown.state, shown.fraction, shown.busy_with, shown.waits_for))
        if summary != self._written or (listed and age_s >= activity.REFRESH_S - WRITE_EVERY_S):
            activity.save(self._root, [_describe(site, message) for site, message in listed], time.time())
            self._written = summary
            self._written_at = time.monotonic()


def _derive(node: Node) -> None:
    """Set the states of a node's messages."""
    mailbox = node.mailbox
    held = [mailbox.queue[message_id] for message_id in mailbox.in_flight]
    claims = {message.message_id: _claimed_state(node, message) for message in held}
    busy_with = _occupying_run(node, held, claims)
    for message in held:
        state = claims[message.message_id]
        if state is State.QUEUED and busy_with is None:
            state = State.STARTING
            busy_with = message.run_id
        elif state is State.QUEUED:
            state = _waiting_state(node, message.run_id, busy_with)
        message.progress.enter(state, busy_with or 0)
    is_free = mailbox.stream is not None and not mailbox.in_flight
    for message in mailbox.queue.values():
        if message.message_id in mailbox.in_flight:
            continue
        if not is_free:
            message.progress.enter(_waiting_state(node, message.run_id, busy_with), busy_with or 0)
        elif mailbox.turns.held_until_s > time.monotonic():
            message.progress.enter(State.QUEUED, mailbox.turns.held_for)
        else:  # the stream is about to choose the next message
            message.progress.enter(message.progress.state or State.STARTING, message.progress.busy_with)


def _claimed_state(node: Node, message: DirectMessage) -> State:
    if node.is_offline:
        return State.SILENT
    return message.progress.claimed_state()


def _occupying_run(node: Node, held: list[DirectMessage], claims: Mapping[str, State]) -> int | None:
    """Return the run for which a site works: 0 if that run is unknown, and ``None`` without a sign of any work."""
    for message in held:
        if claims[message.message_id] in ACTIVE:
            return message.run_id
    if State.QUEUED not in claims.values():
        return None
    if node.mailbox.continues_for is not None:
        return node.mailbox.continues_for
    return 0 if node.mailbox.unclaimed else None


def _waiting_state(node: Node, run_id: int, busy_with: int | None) -> State:
    if busy_with is None:
        return State.SILENT
    if run_id == busy_with == node.mailbox.continues_for:
        return State.WORKING
    return State.BEHIND if busy_with == run_id else State.QUEUED


def _describe(site: str, message: DirectMessage) -> activity.SiteRequest:
    progress = message.progress
    # Only the status calls this queued. The run's deadlines continue, so that a quorum does not wait for the site.
    waits_for = progress.waits_for if progress.state in ACTIVE else ""
    return activity.SiteRequest(
        site=site,
        run_id=message.run_id,
        message_type=message.message_type,
        round=messages.round_of(message.envelope.head),
        stage=message.stage,
        state=State.QUEUED if waits_for else progress.state or State.SILENT,
        submitted_s=progress.submitted_s,
        started_s=progress.started_s,
        working_s=progress.working_s,
        since_s=progress.since_s,
        fraction=progress.fraction,
        busy_with=progress.busy_with,
        waits_for=waits_for,
    )
