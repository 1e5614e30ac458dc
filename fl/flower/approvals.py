"""Delays the start of a Flower app until a training window is open and the sites' owners have decided on the app.

An unmodified app would take a pending site's refusal for a failure. Before its ServerApp starts, those sites therefore
receive probes, which a site's runner answers without running the app. No code of the app has run at that point, so the
run can be suspended even if it could not be resumed later.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterator, Mapping

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fl import console
from fl.aggregation.exchange import TRAINING_WINDOW_WAIT_S
from fl.aggregation.waiting.approvals import FIRST_REPLY_TIMEOUT_S
from fl.aggregation.waiting.suspension import ApprovalWait, Suspender, WindowWait
from fl.aggregation.waiting.wait_rule import Availability, Requirement, Wait, decide
from fl.causes import Reason
from fl.flower.apps.contents import one_line
from fl.flower.grid.gateway_client import GatewayClient
from fl.flower.wire.messages import reason_of
from fl.journal.event_log import Journal
from fl.protocol.approval import PROBE_MESSAGE_TYPE, is_pending, probe_interval_s
from fl.system.text import format_utc

WINDOW_POLL_S = 2.0


def await_sites(grid: Grid, journal: Journal) -> None:
    """Wait until an online site is within its training window, and then until no online site is pending.

    Raises:
        SuspendedError: If the run was suspended instead.
    """
    suspender, last, clock = Suspender(journal), journal.state.last_suspension, journal.clock
    ends_s = clock.unix_time() + suspender.remaining_s(last.timeout_s if last else 0.0, TRAINING_WINDOW_WAIT_S)
    gateway = GatewayClient.from_environment()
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
        suspender.suspend(WindowWait(sites=sites, until_s=opens_s, left_s=ends_s - now_s, num_online=len(sites)))
        clock.sleep(min(WINDOW_POLL_S, opens_s - now_s))

    for refusals, num_online in _probe_while_pending(grid, ends_s - clock.unix_time()):
        if (left_s := ends_s - clock.unix_time()) > 0:
            # A further site resumes the run, so that its owner sees the study before the others have decided.
            suspender.suspend(
                ApprovalWait(
                    sites=refusals, refusals=refusals, needed=len(refusals), left_s=left_s, num_online=num_online
                )
            )


def await_approvals(
    grid: Grid,
    timeout_s: float = TRAINING_WINDOW_WAIT_S,
    on_pending: Callable[[Mapping[str, Reason]], None] = lambda refusals: None,
) -> None:
    """Wait until no online site is pending. ``on_pending`` receives their refusals after each round of probes."""
    for refusals, _ in _probe_while_pending(grid, timeout_s):
        on_pending(refusals)


def _probe_while_pending(grid: Grid, timeout_s: float) -> Iterator[tuple[Mapping[str, Reason], int]]:
    """After each round of probes, yield the pending sites' refusals, and the number of sites that were online."""
    gateway = GatewayClient.from_environment()
    began_s = time.monotonic()
    asked: set[str] = set()
    refusals: dict[str, Reason] = {}
    while time.monotonic() - began_s < timeout_s:
        were_pending = set(refusals)
        undecided = were_pending | (set(gateway.with_approvals()) - asked)
        if not undecided:
            return
        online = list(grid.get_nodes())
        names = {node.node_id: node.name for node in online if node.name in undecided}
        asked.update(names.values())
        # A pending site that is slow to reply stays pending.
        refusals = {site: refusals[site] for site in were_pending.intersection(names.values())}
        probes = [Message(RecordDict(), node, PROBE_MESSAGE_TYPE) for node in names]
        for reply in grid.send_and_receive(probes, timeout=FIRST_REPLY_TIMEOUT_S) if probes else ():
            site = names.get(reply.metadata.src_node_id, "")
            reason = reason_of(reply.error) if site and reply.has_error() else Reason("")
            reason = dataclasses.replace(reason, text=one_line(reason.text))
            if is_pending(reason.cause):
                refusals[site] = reason
                continue
            refusals.pop(site, None)
            if reason.text:  # the app may never ask this site, or may ignore its errors
                console.say(f"{site} does not take part: {reason.text}")
        if not refusals:
            return
        if refusals.keys() != were_pending:
            console.say(f"waiting for approval by {', '.join(sorted(refusals))}")
        yield refusals, len(online)
        time.sleep(probe_interval_s(time.monotonic() - began_s))
