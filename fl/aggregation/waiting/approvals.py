"""Tracks the sites whose owners have not yet decided on a run, for ``Exchange``.

A site is *pending* from its first such refusal, and is then left out of cohorts. It only receives a probe, a ``Ping``,
at growing intervals, until it replies with anything else. Only changes are journaled, as ``site_waits`` events:

* pending, and ``until_s`` has passed: the run continues without the site;
* pending, and ``until_s`` is in the future: the run is *held* for the site, at most until then;
* the reason ``DECIDED``: the site is asked like any other. If its owner rejected the study, it refuses with the reason.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Sequence
from typing import Protocol, runtime_checkable

from fl.causes import Cause, Reason
from fl.journal import events
from fl.journal.event_log import Journal
from fl.protocol.approval import DECIDED, is_pending, probe_interval_s
from fl.protocol.operations import Ping
from fl.protocol.port import Failure, Reply, Request, Sites

log = logging.getLogger(__name__)

PROBE = Ping().request(round=0, attempt=0, seed=0)
"""No other request has attempt 0."""
FIRST_REPLY_TIMEOUT_S = 60.0
"""How long a run waits for the reply to a site's first probe. The site may be busy with another run."""
RESEND_S = 600.0
"""When a probe without a reply is sent again."""


@runtime_checkable
class ReportsApprovals(Protocol):
    """A transport that knows which sites have study approval enabled before any request is sent."""

    def with_approvals(self) -> Collection[str]:
        """Return those sites. Others may still turn out to be pending."""
        ...


class Approvals:
    """The pending sites of one run."""

    def __init__(self, journal: Journal, sites: Sites) -> None:
        self._journal, self._sites = journal, sites
        self._sent_s: dict[str, float] = {}
        """When each unanswered probe was sent, on the monotonic clock."""
        self._due_s: dict[str, float] = {}
        self._since_s: dict[str, float] = {}
        self._discovered: set[str] = set()

    @property
    def is_probing(self) -> bool:
        """Whether the reply to a probe is outstanding."""
        return bool(self._sent_s)

    @property
    def is_settled(self) -> bool:
        """Whether no reply to a probe is still worth waiting for."""
        now_s = self._journal.clock.monotonic()
        return all(now_s - sent_s >= FIRST_REPLY_TIMEOUT_S for sent_s in self._sent_s.values())

    def pending(self, among: Collection[str] | None = None) -> list[str]:
        """Return the pending sites, sorted."""
        found = sorted(site for site, wait in self._journal.state.waits.items() if is_pending(wait.cause))
        if among is None or not found:
            return found
        return sorted(set(found).intersection(among))

    def asked_midway(self) -> list[str]:
        """Return the pending sites that have trained in the run, and only now need consent to unmasked results."""
        state = self._journal.state
        with_results = [site for site in self.pending() if site in state.trained]
        return [site for site in with_results if state.waits[site].cause is Cause.UNMASKED]

    def discover(self, available: Sequence[str]) -> bool:
        """Probe the sites that have approvals enabled, once, and return whether a reply is still worth waiting for."""
        if not isinstance(self._sites, ReportsApprovals):
            return False
        self._send(sorted(set(self._sites.with_approvals()).intersection(available) - self._discovered))
        now_s, pending = self._journal.clock.monotonic(), set(self.pending())
        return any(
            now_s - sent_s < FIRST_REPLY_TIMEOUT_S for site, sent_s in self._sent_s.items() if site not in pending
        )

    def probe(self, online: Collection[str], *, also: Collection[str] = ()) -> None:
        """Send the probes that are due to the pending sites and to ``also``, without waiting for the replies."""
        now_s = self._journal.clock.monotonic()
        sites = sorted({*self.pending(online), *also})
        self._send([site for site in sites if self._due_s.get(site, -math.inf) <= now_s])

    def next_probe_s(self) -> float:
        """Return the seconds until the next probe is due."""
        now_s = self._journal.clock.monotonic()
        due_s = (self._due_s.get(site, -math.inf) for site in self.pending())
        return min((at_s - now_s for at_s in due_s if at_s > now_s), default=math.inf)

    def on_probe_reply(self, reply: Reply) -> None:
        """Process the reply to a probe. The caller journals a temporary refusal."""
        site, failure = reply.site, reply.failure
        self._sent_s.pop(site, None)
        self._back_off(site)
        if failure and failure.until_s is not None:
            if not is_pending(failure.cause):  # outside its training window, so the owner has not seen the study
                self._discovered.discard(site)
        elif not (failure and failure.code.endswith("_lost")):
            self.decided(site)
            if failure and failure.code == "refused":
                self._journal_rejection(site, failure)

    def _journal_rejection(self, site: str, failure: Failure) -> None:
        """Keep the owner's reason, because the run may never send the site another request."""
        log.warning("%s refuses the run: %s", site, failure.reason)
        self._journal.append(
            events.ReplyFailed(
                round=0,
                attempt=0,
                phase="other",
                site=site,
                code=failure.code,
                reason=failure.reason,
                waited_s=0.0,
                cause=failure.cause,
            )
        )

    def refused(self, reply: Reply, failure: Failure) -> None:
        """Journal that a site is pending, unless the reply only repeats that."""
        site, request = reply.site, reply.request
        self._back_off(site)
        if request.round or not self._is_pending(site):
            log.info("%s is not available: %s", site, failure.reason)
            self._append(site, Reason(failure.reason, failure.cause, study=failure.study), 0.0, request)

    def _back_off(self, site: str) -> None:
        now_s = self._journal.clock.monotonic()
        self._due_s[site] = now_s + probe_interval_s(now_s - self._since_s.setdefault(site, now_s))

    def decided(self, site: str) -> None:
        """Journal that a site is no longer pending, if it was."""
        self._since_s.pop(site, None)
        if self._is_pending(site):
            log.info("%s: %s", site, DECIDED)
            self._append(site, Reason(DECIDED, Cause.DECIDED), 0.0)

    def hold(self, sites: Collection[str], for_s: float = 0.0) -> None:
        """Journal that the run waits for exactly these pending sites, for at most ``for_s`` seconds."""
        now_s, held, is_changed = self._journal.clock.unix_time(), set(sites), False
        for site in self.pending():
            wait = self._journal.state.waits[site]
            if (wait.until_s > now_s) != (site in held):
                self._append(site, wait.refusal, max(1.0, for_s) if site in held else 0.0)
                is_changed = True
        if is_changed and held:
            log.info("waiting for approval by %s", ", ".join(sorted(held)))

    def _is_pending(self, site: str) -> bool:
        wait = self._journal.state.waits.get(site)
        return wait is not None and is_pending(wait.cause)

    def _send(self, sites: Sequence[str]) -> None:
        if sites:
            now_s = self._journal.clock.monotonic()
            self._sites.ask(sites, PROBE, None)
            self._sent_s |= dict.fromkeys(sites, now_s)
            self._due_s |= dict.fromkeys(sites, now_s + RESEND_S)
            self._discovered.update(sites)

    def _append(self, site: str, reason: Reason, for_s: float, request: Request = PROBE) -> None:
        until_s = math.floor(self._journal.clock.unix_time() + for_s)
        self._journal.append(
            events.SiteWaits(
                round=request.round,
                attempt=request.attempt,
                phase=request.phase,
                site=site,
                reason=reason.text,
                cause=reason.cause,
                study=reason.study,
                until_s=float(until_s),
            )
        )
