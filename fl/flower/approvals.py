"""Delays the start of a Flower app until a training window is open and the sites' owners have decided on the app.

An unmodified app would take a pending site's refusal for a failure. Before its ServerApp starts, those sites therefore
receive probes, which a site's runner answers without running the app. No code of the app has run at that point, so the
run can be suspended even if it could not be resumed later.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fl import console
from fl.aggregation._wait_rule import Availability, Requirement, Wait, decide
from fl.aggregation.approvals import FIRST_REPLY_TIMEOUT_S
from fl.aggregation.exchange import TRAINING_WINDOW_WAIT_S
from fl.aggregation.suspension import Suspender
from fl.flower.apps.contents import one_line
from fl.flower.gateway_client import GatewayClient
from fl.journal.event_log import Journal
from fl.protocol.approval import PROBE_MESSAGE_TYPE, is_pending, probe_interval_s
from fl.system._formatting import format_utc

WINDOW_POLL_S = 2.0


def await_sites(grid: Grid, journal: Journal) -> None:
    """Wait until an online site is within its training window, and then until no online site is pending.

    Raises:
        SuspendedError: If the run was suspended instead.
    """
    suspender, last, clock = Suspender(journal), journal.state.last_suspension, journal.clock
    ends_s = clock.unix_time() + suspender.remaining_s(last.timeout_s if last else 0.0, TRAINING_WINDOW_WAIT_S)
    with contextlib.closing(GatewayClient.from_environment(0)) as gateway:
        logged_s = 0.0
        while (windows := gateway.hours()) and (sites := [node.name for node in grid.get_nodes()]):
            now_s = clock.unix_time()
            availability = Availability(hours={site: windows.get(site) for site in sites})
            requirement = Requirement(needed=1, window_left_s=ends_s - now_s, fails_early=True)
            decision = decide(availability, requirement, now_s)
            if not isinstance(decision, Wait):  # the app itself handles refusals
                break
            opens_s = decision.until_s
            if opens_s != logged_s:
                logged_s = opens_s
                console.say(f"waiting for the sites' training windows, until {format_utc(opens_s)}")
            suspender.suspend("training_window", sites, until_s=opens_s, left_s=ends_s - now_s, online=len(sites))
            clock.sleep(min(WINDOW_POLL_S, opens_s - now_s))

    def suspend(refusals: Mapping[str, str]) -> None:
        if (left_s := ends_s - clock.unix_time()) > 0:
            suspender.suspend("approval", refusals, needed=len(refusals), left_s=left_s, refusals=refusals)

    await_approvals(grid, ends_s - clock.unix_time(), suspend)


def await_approvals(
    grid: Grid,
    timeout_s: float = TRAINING_WINDOW_WAIT_S,
    on_pending: Callable[[Mapping[str, str]], None] = lambda refusals: None,
) -> None:
    """Wait until no online site is pending. ``on_pending`` receives their refusals after each round of probes."""
    undecided = set(GatewayClient.from_environment(0).with_approvals())
    began_s, pending, refusals = time.monotonic(), set[str](), dict[str, str]()
    while undecided and time.monotonic() - began_s < timeout_s:
        names = {node.node_id: node.name for node in grid.get_nodes() if node.name in undecided}
        probes = [Message(RecordDict(), node, PROBE_MESSAGE_TYPE) for node in names]
        undecided = pending & set(names.values())  # a pending site that is slow to reply stays pending
        for reply in grid.send_and_receive(probes, timeout=FIRST_REPLY_TIMEOUT_S) if probes else ():
            site = names.get(reply.metadata.src_node_id, "")
            if site and reply.has_error() and is_pending(reply.error.reason or ""):
                undecided.add(site)
                refusals[site] = one_line(reply.error.reason or "")
            else:
                undecided.discard(site)
        if undecided and undecided != pending:
            console.say(f"waiting for approval by {', '.join(sorted(undecided))}")
        if pending := undecided:
            on_pending({site: refusals[site] for site in pending})
            time.sleep(probe_interval_s(time.monotonic() - began_s))
