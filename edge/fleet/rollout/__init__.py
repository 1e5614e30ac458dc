"""The state machine behind ``fl fleet apply``, ``resume`` and ``rollback``.

Each wave is staged, upgraded between training rounds, checked by the health gate, and rolled back on failure. State is
saved before a site's release changes and every step is idempotent, so an interrupted rollout can be resumed.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from edge.fleet import gate
from edge.fleet.centre import Centre, CentreSiteStatus, approval_command
from edge.fleet.config import Fleet
from edge.fleet.conformance import Verdict
from edge.fleet.connections import Answer, Connections
from edge.fleet.desired_state import DesiredState
from edge.fleet.rollout.state import UNTOUCHED, RolloutState, Store, WaveState, now
from fl.config import share_or_count, time_windows
from fl.errors import UnreachableError
from fl.system.text import join_names

POLL_S = 5.0
"""Polling interval for rounds and health checks. A short soak time shortens it."""

DEFERRED_WAVE = "deferred sites"
UNREACHABLE = "unreachable"
AWAITING_APPROVAL = "waiting for approval"


class Paused(Exception):  # noqa: N818 - not an error
    """The rollout needs an operator to resume it."""


class Stopped(Exception):  # noqa: N818
    """The rollout ended before its last wave.

    Args:
        reason: Why it stopped.
        wave: The wave in which it stopped.
        failing: The sites that caused the stop.
    """

    def __init__(self, reason: str, wave: WaveState, failing: Sequence[str]) -> None:
        super().__init__(reason)
        self.wave, self.failing = wave, list(failing)


class Rollout:
    """Runs a rollout until it completes, stops or pauses.

    Args:
        fleet: The fleet file.
        wanted: Desired state by site id.
        state: The rollout's state, which is updated and saved as it progresses.
        store: Where the state is saved.
        connections: Connections to the hosts.
        centre: Client for the centre. With ``None``, rounds are not awaited and the gate does not check the link.
        say: Called with a line of text for each event.
        changed: Called whenever a site's status changes, to refresh the display.
        wave_done: Called after each wave.
    """

    def __init__(
        self,
        fleet: Fleet,
        wanted: Mapping[str, DesiredState],
        state: RolloutState,
        store: Store,
        connections: Connections,
        centre: Centre | None,
        *,
        say: Callable[[str], None],
        changed: Callable[[], None] = lambda: None,
        wave_done: Callable[[WaveState], None] = lambda wave: None,
    ) -> None:
        self.fleet, self.wanted, self.state, self.store = fleet, wanted, state, store
        self._connections, self._centre, self._say, self._changed = connections, centre, say, changed
        self._wave_done = wave_done
        # These need not be stored, because a resumed rollout tries its deferred and failed sites again.
        self._outside_window: set[str] = set()
        self._revoked: set[str] = set()

    def run(self) -> None:
        """Run the remaining waves. The outcome is recorded in ``state.status``.

        Raises:
            ProcessError: If the worker exits; the rollout can be resumed.
        """
        state = self.state
        state.status, state.reason = "running", ""
        self._save()
        try:
            for wave in state.waves:
                if not wave.is_done:
                    self._wave(wave)
            self._retry_deferred()
        except Paused as pause:
            state.status, state.reason = "paused", str(pause)
        except Stopped as stop:
            self._say(f"stopped in wave {stop.wave.name}: {stop}")
            state.status, state.reason = "stopped", f"wave {stop.wave.name}: {stop}"
            self._save()
            self._roll_back_after_stop(stop)
        else:
            state.status = "completed"
        state.ended = now() if state.status != "paused" else ""
        self._save()
        if state.status != "paused":
            self.store.conclude(state)

    # ---- one wave ----

    def _wave(self, wave: WaveState) -> None:
        sites = [name for name in wave.sites if self._status(name) not in ("done", "unchanged", "deferred")]
        self._say(f"wave {wave.name}: {len(sites)} of {len(wave.sites)} sites")
        self._defer_outside_window(sites)
        self._stage(wave, sites)
        self._check_reachable(wave)
        staged = [name for name in sites if self._status(name) in ("staged", "releasing", "released")]
        if staged:
            self._wait_for_rounds(wave, staged)
            self._release(wave, staged)
        self._check_failed(wave)
        released = [name for name in wave.sites if self._status(name) == "released"]
        self._pass_gate(wave, released)
        healthy = [name for name in released if self._status(name) == "released"]
        self._check_approved(wave, healthy)
        changed = [name for name in healthy if self.state.sites[name].changed]
        if changed and self.fleet.rollout.smoke is not None and not self.state.smoke:
            self._smoke(wave, changed)
        for name in healthy:
            self._set(name, "done" if name in changed else "unchanged", self.state.sites[name].reason)
        wave.is_done = True
        self._save()
        self._wave_done(wave)

    def _defer_outside_window(self, sites: Iterable[str]) -> None:
        """Defer the sites that are outside their maintenance window."""
        moment = datetime.datetime.now(datetime.UTC)
        for name in sites:
            window = self.fleet.site(name).window
            if window is not None and not self.state.force and not time_windows.parse(window).is_open(moment):
                self._outside_window.add(name)
                self._set(name, "deferred", f"outside its window, {window}")

    def _stage(self, wave: WaveState, sites: Iterable[str]) -> None:
        waiting = [name for name in sites if self._status(name) in ("waiting", "staging", "failed", "unhealthy")]
        for answer in self._each(wave, waiting, "stage", before=lambda name: self._set(name, "staging", save=False)):
            if not answer.ok:
                self._record_failure(answer)
                continue
            site = self.state.sites[answer.site]
            if not site.is_known:
                site.before, site.is_known = answer.result["good_revision"], True
            site.is_enrolling = not answer.result["is_enrolled"] and self.wanted[answer.site].has_release
            site.changed = site.changed or bool(answer.result["changed"])
            self._set(answer.site, "staged")
        self._pause_if_asked()

    def _release(self, wave: WaveState, sites: Sequence[str]) -> None:
        seen = self._membership(sites)
        sites = [name for name in sites if self._is_admitted(name, seen.get(name))]
        rejoining = {name for name in sites if self._must_rejoin(name, seen.get(name))}
        for name in rejoining:
            self.state.sites[name].is_enrolling = True

        def arguments(name: str) -> Mapping[str, Any]:
            # A site with a pending join request keeps using its existing token.
            is_pending = name in seen and seen[name].is_waiting
            token = {"token": self._token(name)} if self.state.sites[name].is_enrolling and not is_pending else {}
            return {**token, "rejoins": True} if name in rejoining else token

        ready = [name for name in sites if self._has_token(name)]
        for answer in self._each(
            wave, ready, "release", before=lambda name: self._set(name, "releasing"), arguments=arguments
        ):
            if not answer.ok:
                self._record_failure(answer)
                continue
            site = self.state.sites[answer.site]
            site.changed = site.changed or bool(answer.result["changed"])
            site.must_rejoin = False
            self._set(answer.site, "released")
        self._pause_if_asked()

    def _membership(self, sites: Sequence[str]) -> Mapping[str, CentreSiteStatus]:
        """Return the sites' statuses at the centre. Pause if a token is needed and revocations cannot be checked."""
        if self._centre is None or not any(self.state.sites[name].is_enrolling for name in sites):
            return self._sites_at_centre()
        try:
            return self._centre.sites()
        except UnreachableError as error:
            raise Paused(f"cannot query the centre for its sites: {error.message}") from error

    def _is_admitted(self, name: str, seen: CentreSiteStatus | None) -> bool:
        """Fail a revoked site, unless an operator has invited it again. It must not get a token as a side effect."""
        if seen is None or not seen.is_revoked or seen.is_waiting or self.state.sites[name].must_rejoin:
            return True
        self._revoked.add(name)
        fix = f"remove it from the fleet file, or readmit it with fl fleet apply --site {name} --rejoin"
        reason = f"the site is revoked: {fix}"
        self._set(name, "failed", reason)
        self._say(f"{name}: failed: {reason}")
        return False

    def _must_rejoin(self, name: str, seen: CentreSiteStatus | None) -> bool:
        """Return whether a site must enrol again even if it has an identity."""
        if not self.wanted[name].has_release:
            return False
        if seen is not None and seen.has_expired and not seen.is_waiting:
            self._say(f"{name}: its certificate has expired, so it gets a new join token")
        return self.state.sites[name].must_rejoin or (seen is not None and (seen.has_expired or seen.is_revoked))

    def _record_failure(self, answer: Answer) -> None:
        """Mark a site as failed, or as deferred if it is unreachable, because a later attempt can finish the work."""
        status = "deferred" if answer.kind == UNREACHABLE else "failed"
        self._set(answer.site, status, answer.error)
        self._say(f"{answer.site}: {status}: {answer.error}")

    def _has_token(self, name: str) -> bool:
        """Return whether the site can get a join token if it needs one. The token is created just before use."""
        if not self.state.sites[name].is_enrolling or self._centre is not None:
            return True
        self._set(name, "failed", "the site has no identity, and without a centre there is no join token")
        return False

    def _token(self, name: str) -> str:
        assert self._centre is not None
        return self._centre.join_token(name)

    # ---- checks ----

    def _check_reachable(self, wave: WaveState) -> None:
        """Pause if many sites are unreachable, which suggests a local fault. One site never causes a pause."""
        lost = [name for name in self.state.of("deferred") if name not in self._outside_window]
        total = len(self.state.sites)
        if wave.name != DEFERRED_WAVE and len(lost) > max(1, self.fleet.rollout.max_unreachable * total):
            raise Paused(f"{len(lost)} of {total} sites are unreachable, more than rollout.max_unreachable")

    def _check_failed(self, wave: WaveState) -> None:
        failed = [name for name in wave.sites if self._status(name) == "failed"]
        # A revoked site says nothing about the release.
        failed = [name for name in failed if name not in self._revoked]
        if failed and len(failed) >= share_or_count(self.fleet.rollout.abort.failed, len(wave.sites)):
            raise Stopped(f"{join_names(failed, 3)} failed: {self.state.sites[failed[0]].reason}", wave, failed)

    def _wait_for_rounds(self, wave: WaveState, sites: Sequence[str]) -> None:
        """Wait until every round that is open now has closed. The next round may have just started."""
        if self._centre is None or self.state.force or not self.fleet.rollout.freeze_rounds:
            return
        began = time.monotonic()
        first = self._open_rounds()
        if first and self._all_need_upgrade(sites):  # they take part in no round, and a run may be waiting for them
            return
        open_now, is_announced = first, False
        # A query starts two programs at the centre, so a slow centre is asked less often.
        pause_s = min(POLL_S, max(1.0, time.monotonic() - began))
        while any(run in open_now and open_now[run] == number for run, number in first.items()):
            run, number = next(iter(open_now.items()))
            if not is_announced:
                is_announced = True
                self._say(f"wave {wave.name}: waiting for round {number} of {run} to close")
            if time.monotonic() - began > self.fleet.rollout.round_wait_s:
                raise Paused(f"round {number} of {run} is still open; fl fleet resume --force does not wait for it")
            self._pause_if_asked()
            time.sleep(pause_s)
            open_now = self._open_rounds()

    def _all_need_upgrade(self, sites: Sequence[str]) -> bool:
        seen = self._sites_at_centre()
        return all(name in seen and seen[name].needs_upgrade for name in sites)

    def _open_rounds(self) -> Mapping[str, int]:
        assert self._centre is not None
        try:
            return self._centre.open_rounds()
        except UnreachableError as error:
            raise Paused(f"cannot query the centre for open rounds: {error.message}") from error

    def _pass_gate(self, wave: WaveState, sites: Sequence[str]) -> None:
        """Wait for the sites to become healthy and stay healthy for the soak time. Skip the soak if none changed."""
        rollout = self.fleet.rollout
        changed = [name for name in sites if self.state.sites[name].changed]
        soak_s = rollout.soak_s if changed else 0.0
        watch = gate.HealthGate(sites, soak_s=soak_s, gate_s=rollout.gate_s, at_s=time.monotonic())
        pause_s = min(POLL_S, max(soak_s / 10, 0.2))
        while sites:
            polled_at = time.monotonic()
            self._poll_health(wave, watch)
            self._record_approval_status(watch, sites)
            self._show_waits(watch.waiting)
            is_over = watch.is_over(time.monotonic())
            for name, reason in watch.unhealthy.items():
                if self._status(name) != "unhealthy":
                    self._set(name, "unhealthy", reason)
            self._check_health(wave)
            if is_over:
                break
            self._pause_if_asked()
            # A check runs kubectl and Helm on each host, which must not take the CPU from pods that are starting.
            rest_s = 2 * (time.monotonic() - polled_at) if watch.waiting or watch.awaiting_approval else 0.0
            time.sleep(min(POLL_S, max(pause_s, rest_s)))
        for name, error in watch.lost.items():
            if name in watch.waiting:
                self._set(name, "deferred", f"unreachable since its upgrade: {error}")
        healthy = [name for name in sites if self._status(name) == "released"]
        self._delete_join_tokens(wave, [name for name in healthy if self.state.sites[name].is_enrolling])

    def _poll_health(self, wave: WaveState, watch: gate.HealthGate) -> None:
        """Check the health of each watched site once, and test those that have just become healthy."""
        untested = {}
        seen = self._sites_at_centre()

        def arguments(name: str) -> Mapping[str, Any]:
            return {"joining": True} if name in seen and seen[name].is_waiting else {}

        for answer in self._each(wave, watch.watched, "health", arguments=arguments):
            if not answer.ok:
                watch.missed(answer.site, answer.error)
                continue
            name, asks_centre = answer.site, self._centre is not None
            if arguments(name) and self.wanted[name].has_release:
                self._report_join_request(watch, name, seen[name].fingerprint, answer.result)
                continue
            reason = gate.health_problem(answer.result, self.wanted[name], seen.get(name), asks_centre=asks_centre)
            if not reason and name in watch.waiting and self.wanted[name].has_release:
                untested[name] = gate.restarts(answer.result)
                reason = "the conformance test has not run"
            watch.record_check(name, reason, gate.restarts(answer.result))
        if untested:
            self._record_approval_status(watch, untested)
            self._test_conformance(wave, watch, untested)

    def _test_conformance(
        self, wave: WaveState, watch: gate.HealthGate, restarts: Mapping[str, Mapping[str, int]]
    ) -> None:
        """Run the conformance test at the sites in ``restarts``, which has their pods' restart counts."""
        began_s = time.monotonic()
        self._show_waits(dict.fromkeys(restarts, "running the conformance test"))
        for answer in self._each(wave, restarts, "conformance"):
            name = answer.site
            if answer.kind == UNREACHABLE:
                watch.missed(name, answer.error)
                continue
            verdict = Verdict(**answer.result) if answer.ok else Verdict(outcome="failed", summary=answer.error)
            if verdict.outcome == "interrupted":
                watch.record_check(name, verdict.summary, restarts[name])
                continue
            lines = [verdict.summary, *verdict.remarks]
            for line in lines:
                self._say(f"{name}: {line}")
            if verdict.outcome == "failed":
                watch.unhealthy[name] = verdict.summary
                continue
            watch.record_check(name, "", restarts[name])
            # fl fleet status shows the reason, so that a warning outlasts the rollout's output.
            self._set(name, "released", " | ".join(verdict.remarks if verdict.outcome == "passed" else lines))
        watch.postpone(watch.waiting.keys() - restarts.keys(), time.monotonic() - began_s)
        self._pause_if_asked()  # otherwise a site whose test was not started could time out

    def _report_join_request(
        self, watch: gate.HealthGate, name: str, fingerprint: str, answers: Mapping[str, Any]
    ) -> None:
        """Report a new site's pending join request once, with the command that approves it."""
        site_fingerprint = gate.fact_value(answers, "JoiningKeys")
        if site_fingerprint and site_fingerprint != fingerprint:
            message = (
                f"the join request has the keys {fingerprint}, but the site has {site_fingerprint}: do not approve it"
            )
        else:
            advice = "confirmed by the site" if site_fingerprint else "compare them with the site's"
            message = f"keys {fingerprint}, {advice}: {approval_command(self.fleet.centre, name, fingerprint)}"
        if watch.awaiting_approval.get(name) != message:
            self._say(f"{name} is waiting for approval: {message}")
        watch.record_join_request(name, message, time.monotonic())

    def _record_approval_status(self, watch: gate.HealthGate, sites: Iterable[str]) -> None:
        """Record which sites have started or stopped waiting for approval."""
        for name in sites:
            reason, was_pending = watch.awaiting_approval.get(name), self._status(name) == AWAITING_APPROVAL
            if reason and self.state.sites[name].reason != reason:
                self._set(name, AWAITING_APPROVAL, reason)
            elif was_pending and not reason:
                self._set(name, "released")

    def _show_waits(self, reasons: Mapping[str, str]) -> None:
        """Put what the gate waits for into the progress display and ``fl fleet status``."""
        sites = self.state.sites
        changed = [name for name in reasons if sites[name].status == "released" and sites[name].step != reasons[name]]
        for name in changed:
            sites[name].step = reasons[name]
        if changed:
            self._save()
            self._changed()

    def _check_approved(self, wave: WaveState, healthy: Sequence[str]) -> None:
        """Pause if no site of the wave was approved, because the wave has then not tested the release."""
        unapproved = [name for name in wave.sites if self._status(name) == AWAITING_APPROVAL]
        is_last = wave.name == DEFERRED_WAVE or all(other.is_done for other in self.state.waves if other is not wave)
        if unapproved and not healthy and not is_last:
            reason = self.state.sites[unapproved[0]].reason
            raise Paused(f"wave {wave.name} is waiting for approval of {join_names(unapproved, 3)}: {reason}")

    def _check_health(self, wave: WaveState) -> None:
        unhealthy = [name for name in wave.sites if self._status(name) == "unhealthy"]
        if unhealthy and len(unhealthy) >= share_or_count(self.fleet.rollout.abort.unhealthy, len(wave.sites)):
            raise Stopped(
                f"{join_names(unhealthy, 3)} not healthy: {self.state.sites[unhealthy[0]].reason}", wave, unhealthy
            )

    def _sites_at_centre(self) -> Mapping[str, CentreSiteStatus]:
        if self._centre is None:
            return {}
        try:
            return self._centre.sites()
        except UnreachableError as error:
            self._say(f"the centre does not respond: {error.message}")
            return {}

    def _delete_join_tokens(self, wave: WaveState, sites: Iterable[str]) -> None:
        """Delete the join tokens of sites that have enrolled."""
        for answer in self._each(wave, sites, "enrolled"):
            if answer.ok:
                self.state.sites[answer.site].is_enrolling = False
            else:
                self._say(f"{answer.site}: could not delete the used join token: {answer.error}")

    def _smoke(self, wave: WaveState, sites: Sequence[str]) -> None:
        """Run the smoke test, with real training, before more sites are changed."""
        rollout = self.fleet.rollout
        if self._centre is None:
            raise Paused("rollout.smoke needs a centre")
        assert rollout.smoke is not None
        if any(self.wanted[name].is_outdated for name in sites):
            self._say(f"wave {wave.name}: no smoke run, because the centre sends this bundle's sites no request")
            return
        self._say(f"wave {wave.name}: smoke run {rollout.smoke.name} with {join_names(sites, 3)}")
        failed = self._centre.smoke(rollout.smoke, sites, rollout.smoke_s)
        self.state.smoke = failed or "completed"
        self._save()
        if failed:
            self.state.smoke = ""
            raise Stopped(f"the smoke run failed: {failed}", wave, sites)

    # ---- retry and rollback ----

    def _retry_deferred(self) -> None:
        """Retry the deferred sites once. Those that are still unreachable are left for the next resume."""
        late = self.state.of("deferred")
        if not late:
            return
        for name in late:
            self._set(name, "waiting", save=False)
        last = max(self.state.waves, key=lambda wave: wave.parallel)
        self._wave(WaveState(name=DEFERRED_WAVE, parallel=last.parallel, sites=tuple(late)))

    def _roll_back_after_stop(self, stop: Stopped) -> None:
        """Roll back the sites that ``rollout.rollback`` selects."""
        scope = {
            "none": [],
            "site": stop.failing,
            "wave": list(stop.wave.sites),
            "all": list(self.state.sites),
        }[self.fleet.rollout.rollback]
        scope = [name for name in scope if self._status(name) != AWAITING_APPROVAL]  # unapproved sites run nothing yet
        if self.roll_back(scope, stop.wave.parallel) and self.state.of("rolled back"):
            self.state.status = "rolled back"

    def roll_back(self, names: Iterable[str], parallel: int) -> bool:
        """Roll sites back to their release from before this rollout, and return whether all succeeded.

        Sites that the rollout has not changed are skipped.
        """
        sites = self.state.sites
        touched = [name for name in names if sites[name].is_known and sites[name].status not in UNTOUCHED]
        if touched:
            self._say(f"rolling back {join_names(touched, 3)}")
        is_complete = True
        wave = WaveState(name="rollback", parallel=parallel, sites=tuple(touched))
        arguments = lambda name: {"revision": self.state.sites[name].before}  # noqa: E731
        for answer in self._each(wave, touched, "roll_back", arguments=arguments, stops=False):
            if answer.ok:
                self._set(answer.site, "rolled back", self.state.sites[answer.site].reason)
            else:
                is_complete = False
                self._say(f"{answer.site}: could not be rolled back: {answer.error}")
                self._set(answer.site, "failed", f"not rolled back: {answer.error}")
        return is_complete

    # ---- helpers ----

    def _each(
        self,
        wave: WaveState,
        sites: Iterable[str],
        do: str,
        *,
        before: Callable[[str], None] = lambda name: None,
        arguments: Callable[[str], Mapping[str, Any]] = lambda name: {},
        stops: bool = True,
    ) -> Iterable[Answer]:
        def step(name: str, what: str) -> None:
            self.state.sites[name].step = what
            self._changed()

        answers = self._connections.each(
            sites,
            do,
            parallel=wave.parallel,
            arguments=arguments,
            started=before,
            step=step,
            is_stopping=lambda: stops and self.store.is_pausing,
            tick=self._changed,
        )
        for answer in answers:
            site = self.state.sites[answer.site]
            site.seconds = round(site.seconds + answer.seconds, 1)
            for note in answer.notes:
                self._say(f"{answer.site}: {note}")
            yield answer

    def _status(self, name: str) -> str:
        return self.state.sites[name].status

    def _set(self, name: str, status: Any, reason: str = "", *, save: bool = True) -> None:
        site = self.state.sites[name]
        site.status, site.reason, site.step = status, reason, ""
        if save:
            self._save()
        self._changed()

    def _save(self) -> None:
        self.store.save(self.state)

    def _pause_if_asked(self) -> None:
        if self.store.is_pausing:
            raise Paused("fl fleet pause")
