"""Derives a site's condition, status text and suggested command from stored facts, without I/O. Used by ``fleet``."""

from __future__ import annotations

import dataclasses
import datetime
from collections import Counter as Count
from typing import Any, Literal

from fl.causes import Cause
from fl.console import human_bytes
from fl.link.identity import describe_clock_skew
from fl.link.report import Crash, Refused, SiteReport
from fl.link.waits import LIMITS, Wait
from fl.protocol import handshake
from fl.system.processes.hangs import SHOWN_FOR_S
from server.activity import REFRESH_S
from server.registry.ca import DAY_S
from server.registry.presence import OFFLINE_AFTER_S as OFFLINE_AFTER_S
from server.registry.presence import is_disk_low
from server.registry.presence import report_of as report_of
from server.store.tables import Site
from server.views.advice import advise

Level = Literal["good", "idle", "warn", "bad"]
Condition = Literal[
    "training",
    "ready",
    "waiting",
    "limited",
    "refusing",
    "failing",
    "away",
    "expired",
    "approve",
    "invited",
    "quarantined",
    "revoked",
]
"""``away``: offline. ``limited``: outside its training window or over budget. ``approve``: pending approval.
``waiting`` has the level ``idle`` while the wait is normal, and ``warn`` when it is overdue or needs the owner."""

LABELS = {"away": "offline", "approve": "pending approval"}
"""Badge texts that differ from the condition's keyword."""

REFUSED_LATELY_S = 3600.0
"""How long a refusal, an undelivered reply or a single failure is shown, unless a later reply succeeds."""
CRASHED_LATELY_S = 300.0
CRASH_LOOP = 3
"""Number of crashes in close succession from which a site counts as failing."""
FIRST_CONTACT_S = 600.0
"""Time for an approved site to connect."""
OVERDUE_AFTER_S = {Wait.UPLOAD: 300.0, Wait.SUPERNODE: 120.0, Wait.CENTRE: 180.0}
"""How long each normal wait may last without progress."""

AT_THE_SITE = "at the site: fl site status"
READ_LINK_LOG = "at the site: read link.log in its state directory"
WAIT_ADVICE = {Wait.UPLOAD: READ_LINK_LOG, Wait.SUPERNODE: "at the site: read supernode.log in its state directory"}
NEEDS_UPGRADE = "needs upgrade"
"""The label of a site that gets no requests, or is refused, because of its release."""
FREE_SPACE = "at the site: free up space on the disk of its state directory"

OVERDUE = 0.25
"""Remaining fraction of a certificate's lifetime at which renewal, due at one third, must have failed."""


@dataclasses.dataclass(frozen=True, slots=True)
class Work:
    """A site's current assignment."""

    run: str
    project: str
    round: int
    phase: str
    words: str = dataclasses.field(default="", kw_only=True)
    """The status text, which names the run, if the gateway reports the request's state."""


@dataclasses.dataclass(frozen=True, slots=True)
class Failures:
    """A site's consecutive failures since its last success."""

    count: int
    since_s: float
    code: str
    """Error code of the last failure, as in the journal."""
    reason: str
    run: str
    project: str
    round: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The stored data that a site's condition depends on."""

    site: Site
    certificate: tuple[float, float] | None
    """Expiry and issue time of its certificate."""
    token_expires_s: float | None
    waiting: str
    """Key fingerprint of its pending enrolment request; empty if there is none."""
    report: SiteReport
    work: Work | None = None
    failures: Failures | None = None
    succeeded_s: float = 0.0
    """Time of its last successful reply; needed only if ``needs_last_success``."""
    has_heartbeat: bool = False
    """Whether the gateway records its heartbeat, and therefore also which sites are offline."""
    is_store_full: bool = False
    """Whether the store's disk is full, so that the gateway may be unable to record contacts."""
    is_gateway_down: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class SiteCondition:
    """A site's condition, with its severity, status text and suggested command."""

    condition: Condition
    level: Level
    words: str
    advice: str = ""
    notes: tuple[str, ...] = ()
    run: str = ""
    since_s: float | None = None
    """When the condition began, if it needs attention."""
    count: int = 1
    """Occurrences since then."""
    label: str = ""
    """Short text for a badge."""


def of(facts: Facts, now_s: float, *, visible: Any = None) -> SiteCondition:
    """Return a site's condition: the first reason that it cannot work, otherwise its current activity.

    Args:
        facts: The stored data of the site.
        now_s: The current Unix time.
        visible: Projects whose runs may be named; ``None`` for all.
    """
    current = _unavailable(facts, now_s) or _connected(facts, now_s, visible)
    notes = {note: advice for note, advice in _notes(facts, now_s).items() if note != current.words}
    level, advice = current.level, current.advice
    if notes and facts.site.state == "active" and current.label != "unknown":
        level, advice = "warn" if level in ("good", "idle") else level, advice or next(iter(notes.values()))
    label = current.label or LABELS.get(current.condition, current.condition)
    return dataclasses.replace(current, notes=tuple(notes), level=level, advice=advice, label=label)


def valid_until(facts: Facts, now_s: float) -> float:
    """Return the next time at which the condition may change without any event; at most a day ahead."""
    site, report = facts.site, facts.report
    moments = [now_s + DAY_S, (site.seen_s or 0.0) + OFFLINE_AFTER_S, facts.token_expires_s or 0.0]
    moments += [site.changed_s + FIRST_CONTACT_S, _overdue_s(facts), (site.undelivered_s or 0.0) + REFUSED_LATELY_S]
    if facts.certificate:
        ends_s, issued_s = facts.certificate
        moments += [ends_s, ends_s - OVERDUE * (ends_s - issued_s)]
    if facts.work and facts.work.words:
        moments.append(now_s + REFRESH_S)
    if facts.failures:
        moments.append(facts.failures.since_s + REFUSED_LATELY_S)
    moments += [refused.last_s + REFUSED_LATELY_S for refused in report.refused]
    moments += [crash.at_s + _shown_for_s(crash) for crash in report.crashes]
    return min(moment for moment in moments if moment > now_s)


def is_offline(site: Site, now_s: float) -> bool:
    """Return whether a site cannot be reached now, whether the cause is at the site or at the centre."""
    return site.disconnected_s is not None or site.seen_s is None or now_s - site.seen_s > OFFLINE_AFTER_S


def is_online(state: str, condition: str) -> bool | None:
    """Return whether a site with this status counts as available; ``None`` if it is not expected to work."""
    return None if state != "active" or condition == "approve" else condition not in ("away", "expired")


def needs_last_success(report: SiteReport) -> bool:
    """Return whether a report has a problem that a later successful reply would resolve."""
    return bool(report.undelivered()) or not all(map(is_temporary, report.refused))


def is_temporary(refused: Refused) -> bool:
    """Return whether a refusal only applies the owner's hours or daily budget."""
    return refused.until_s is not None or refused.cause is Cause.TRAINING_WINDOW


def _unavailable(facts: Facts, now_s: float) -> SiteCondition | None:
    """Return the condition of a site that is not enrolled, not admitted or offline; otherwise ``None``."""
    site = facts.site
    reason_suffix = f": {site.reason}" if site.reason else ""
    if facts.waiting and site.state != "revoked":
        # The fingerprint that the centre received would also approve an impostor.
        description = "pending approval; ask its owner for the fingerprint"
        return SiteCondition(
            "approve",
            "warn",
            description,
            advise(f"fl server site approve {site.id} --fingerprint FINGERPRINT", "open"),
        )
    if site.state == "revoked":
        description = f"revoked since {clock(site.changed_s, now_s)}{reason_suffix}"
        return SiteCondition("revoked", "idle", description, advise(f"fl server site rejoin {site.id}", "reinvite"))
    if site.state == "invited":
        ends_s = facts.token_expires_s
        if ends_s is not None and ends_s < now_s:
            description = f"its join token expired at {clock(ends_s, now_s)}"
            return SiteCondition(
                "invited",
                "warn",
                description,
                advise(f"fl server site rejoin {site.id}", "reinvite"),
                since_s=ends_s,
            )
        return SiteCondition("invited", "idle", "invited, has not joined yet")
    if site.state == "quarantined":
        description = f"in quarantine since {clock(site.changed_s, now_s)}{reason_suffix}"
        return SiteCondition(
            "quarantined", "warn", description, advise(f"fl server site show {site.id}", "open"), since_s=site.changed_s
        )
    if facts.certificate and facts.certificate[0] < now_s:
        description = f"its certificate expired at {clock(facts.certificate[0], now_s)}"
        return SiteCondition(
            "expired",
            "bad",
            description,
            advise(f"fl server site rejoin {site.id}", "reinvite"),
            since_s=facts.certificate[0],
        )
    if handshake.is_refused(facts.report.revision, facts.report.release):
        return _outdated(facts.report, "bad", since_s=site.seen_s or site.changed_s)
    if facts.report.is_route_refused:
        description = 'is refused: it sets route = "superlink", which the centre does not support'
        advice = "at the site: remove the key route from site.toml (site.route in the Helm chart), and restart the site"
        return SiteCondition(
            "waiting", "bad", description, advice, since_s=site.seen_s or site.changed_s, label=NEEDS_UPGRADE
        )
    if site.seen_s is None:
        description = "approved, but has not connected yet"
        if now_s - site.changed_s < FIRST_CONTACT_S:
            return SiteCondition("away", "idle", description, label="starting")
        return SiteCondition("away", "warn", description, AT_THE_SITE, since_s=site.changed_s)
    if not (is_offline(site, now_s) or facts.is_gateway_down):
        return None
    if site.disconnected_s is None and facts.has_heartbeat:
        cause = "disk is full" if facts.is_store_full else "gateway was down"
        description = f"no contact since {clock(site.seen_s, now_s)}, because the centre's {cause}"
        return SiteCondition("waiting", "idle", description, label="unknown")
    since_s = site.disconnected_s or site.seen_s
    return SiteCondition("away", "bad", f"offline since {clock(since_s, now_s)}", AT_THE_SITE, since_s=since_s)


def _connected(facts: Facts, now_s: float, visible: Any) -> SiteCondition:
    """Return the condition of a connected site: its problem if it has one, otherwise its activity."""
    report, work, failures = facts.report, facts.work, facts.failures
    run, wait = _visible_run_name(work, visible), report.wait
    waiting_since_s = facts.site.waiting_since_s
    if report.duplicate:
        host, since_s = report.duplicate
        description = f"runs on two machines since {clock(since_s, now_s)}; the second, at {host}, is refused"
        advice = f"stop the copy, and invite it as a new site; if it is unknown: fl server site revoke {facts.site.id}"
        return SiteCondition("failing", "bad", description, advice, run=run, since_s=since_s, label="duplicate")
    if report.revision < handshake.REVISION:
        return _outdated(report, "warn")
    if wait is Wait.SPACE:
        description = "waiting for disk space: its state directory is full"
        return SiteCondition("waiting", "bad", description, FREE_SPACE, since_s=waiting_since_s, label="disk full")
    if loops := [crash for crash in _recent_crashes(report, now_s) if crash.count >= CRASH_LOOP]:
        crash = max(loops, key=lambda entry: entry.at_s)
        description, since_s = _describe_crash(crash, now_s), crash.since_s or crash.at_s
        return SiteCondition("failing", "bad", description, AT_THE_SITE, since_s=since_s, count=crash.count)
    if report.transfer_ends_s:
        transfer = f"transferring within its owner's limits until at least {clock(report.transfer_ends_s, now_s)}"
        paused = wait is Wait.LIMITS and f"; paused: {report.waits_for.removeprefix(LIMITS)}"
        return SiteCondition("limited", "idle", f"{transfer}{paused or ''}", run=run)
    if wait is Wait.LIMITS:
        return SiteCondition("limited", "idle", f"outside its owner's limits: {report.waits_for.removeprefix(LIMITS)}")
    if wait and now_s >= _overdue_s(facts):
        description, advice = f"waiting for {report.waits_for}", WAIT_ADVICE.get(wait, AT_THE_SITE)
        return SiteCondition("waiting", "warn", description, advice, run=run, since_s=waiting_since_s)
    if failures and (failures.count > 1 or now_s - failures.since_s < REFUSED_LATELY_S):
        return _failing(failures, now_s, visible)
    if (last := _recent_refusal(facts, now_s)) and work is None:
        description = _describe_refusal(last)
        advice = f"fl server site show {facts.site.id}, and ask its owner"
        return SiteCondition("refusing", "warn", description, advice, since_s=last.last_s, count=last.count)
    return _activity(report, work, run)


def _outdated(report: SiteReport, level: Level, *, since_s: float | None = None) -> SiteCondition:
    description = handshake.for_operator(report.revision, report.release)
    return SiteCondition("waiting", level, description, handshake.SITE_STEP, since_s=since_s, label=NEEDS_UPGRADE)


def _activity(report: SiteReport, work: Work | None, run: str) -> SiteCondition:
    """Return the condition of a site without a problem."""
    if work is not None and work.words:
        return SiteCondition("training", "good", work.words if run else "busy with another run", run=run)
    if work is not None:
        verb = {"evaluate": "evaluating", "secagg": "training, masked,"}.get(work.phase, "training")
        return SiteCondition(
            "training", "good", f"{verb} round {work.round:,} of {run}" if run else "training", run=run
        )
    wait = report.wait
    if wait is Wait.UPLOAD:
        return SiteCondition("training", "good", "uploading a reply")
    if wait:
        activity = "starting" if wait is Wait.SUPERNODE else "reconnecting"
        return SiteCondition("waiting", "idle", activity, label=activity)
    if report.run_id:
        return SiteCondition("training", "good", "processing a message")
    return SiteCondition("ready", "good", "idle")


def _overdue_s(facts: Facts) -> float:
    """Return the time from which the reported wait is a problem; 0 if it is one from the start."""
    allowed_s = OVERDUE_AFTER_S.get(facts.report.wait)
    return 0.0 if allowed_s is None else max(facts.site.waiting_since_s or 0.0, facts.site.changed_s) + allowed_s


def _recent_crashes(report: SiteReport, now_s: float) -> list[Crash]:
    return [crash for crash in report.crashes if now_s - crash.at_s < _shown_for_s(crash)]


def _shown_for_s(crash: Crash) -> float:
    """A hang is shown for as long as its alert fires."""
    return SHOWN_FOR_S if crash.is_hang else CRASHED_LATELY_S


def _describe_crash(crash: Crash, now_s: float) -> str:
    times = "" if crash.count == 1 else f" {crash.count} times, last"
    verb = "hung" if crash.is_hang else "crashed"
    return f"its {crash.process} {verb}{times} at {clock(crash.at_s, now_s)}: it {crash.reason}"


def _recent_refusal(facts: Facts, now_s: float) -> Refused | None:
    """Return the latest refusal that still matters. A successful reply does not resolve a refused model release."""
    recent = [
        refused
        for refused in facts.report.refused
        if now_s - refused.last_s < REFUSED_LATELY_S
        and not is_temporary(refused)
        and not (refused.run_id and facts.succeeded_s > refused.last_s)
    ]
    return max(recent, key=lambda entry: entry.last_s, default=None)


def _describe_refusal(refused: Refused) -> str:
    return "refused by its policy" + (f": {refused.reason}" if refused.reason else "")


def _failing(failures: Failures, now_s: float, visible: Any) -> SiteCondition:
    """Return the condition of a site whose replies are errors; the level is ``bad`` from the second one on."""
    run, since = _visible_run_name(failures, visible), clock(failures.since_s, now_s)
    where = f" of {run}: {failures.reason}" if run else ""
    if failures.count == 1:
        description = f"failed at {since} in round {failures.round}{where}"
    else:
        description = f"failed {failures.count} times since {since}, last in round {failures.round}{where}"
    is_refusal = failures.code == "refused"
    return SiteCondition(
        "refusing" if is_refusal else "failing",
        "bad" if failures.count > 1 and not is_refusal else "warn",
        description,
        AT_THE_SITE,
        run=run,
        since_s=failures.since_s,
        count=failures.count,
    )


def _notes(facts: Facts, now_s: float) -> dict[str, str]:
    """Return the further warnings, each with the command that shows its cause."""
    site, report, notes = facts.site, facts.report, dict[str, str]()
    if site.state not in ("active", "quarantined"):
        return notes
    if upgrade := handshake.for_operator(report.revision, report.release):
        notes[upgrade] = handshake.SITE_STEP
    if report.has_lost_policy:
        notes["has lost its policy, and refuses all work"] = "at the site: fl site policy check"
    if report.has_closed_policy:
        notes["its policy allows less since its upgrade"] = "at the site: fl site policy check"
    if skew := describe_clock_skew(report.clock_ahead_s):
        notes[skew] = "at the site and at the centre: timedatectl"
    if report.has_refused_image:
        notes["its task image is refused, because it is not of the site's release"] = "at the site: fl site status"
    if report.lacks_task_isolation:
        notes["its task pods' NetworkPolicy is not enforced"] = "at the site: fl site conformance"
    for crash in _recent_crashes(report, now_s):
        notes[_describe_crash(crash, now_s)] = AT_THE_SITE
    if facts.certificate:
        ends_s, issued_s = facts.certificate
        if 0 < ends_s - now_s < OVERDUE * (ends_s - issued_s):
            notes[f"certificate expires at {clock(ends_s, now_s)} and was not renewed"] = READ_LINK_LOG
    if report.disk_bytes and is_disk_low(report) and report.wait is not Wait.SPACE:
        notes[f"only {human_bytes(report.disk_bytes[0])} of disk space left"] = FREE_SPACE
    if refused := _recent_refusal(facts, now_s):
        notes[_describe_refusal(refused)] = f"fl server site show {site.id}, and ask its owner"
    at_s = site.undelivered_s or site.seen_s or 0.0
    if (reasons := report.undelivered()) and max(facts.succeeded_s, now_s - REFUSED_LATELY_S) < at_s:
        notes[f"could not deliver: {reasons[-1]}"] = advise(f"fl server site show {site.id}", "open")
    return notes


def _visible_run_name(work: Work | Failures | None, visible: Any) -> str:
    return work.run if work is not None and (visible is None or work.project in visible) else ""


def describe_gpus(gpus: Any) -> str:
    """Describe a list of GPUs.

    Example:
        >>> describe_gpus([{"name": "NVIDIA L4"}, {"name": "NVIDIA L4"}])
        '2 × NVIDIA L4'
        >>> describe_gpus([{"name": "nvidia.com/gpu", "count": 6}])
        '6 × nvidia.com/gpu'
    """
    return ", ".join(name if number == 1 else f"{number} × {name}" for name, number in _gpus_by_name(gpus).items())


def count_gpus(gpus: Any) -> int:
    """Return the number of GPUs that ``describe_gpus`` lists."""
    return sum(max(0, number) for number in _gpus_by_name(gpus).values())


def _gpus_by_name(gpus: Any) -> Count[str]:
    names: Count[str] = Count()
    for gpu in gpus if isinstance(gpus, list) else ():
        if isinstance(gpu, dict):
            count = gpu.get("count", 1)  # a cluster reports a count per GPU resource
            names[str(gpu.get("name", "GPU"))[:60]] += count if isinstance(count, int) else 1
    return names


def span(seconds: float) -> str:
    """Format a duration in its largest whole unit.

    Example:
        >>> span(30), span(7200), span(2.4 * DAY_S)
        ('30 s', '2 hours', '2 days')
    """
    for size, unit in ((DAY_S, "day"), (3600.0, "hour"), (60.0, "minute")):
        if seconds >= size:
            number = int(seconds // size)
            return f"{number} {unit}{'s' if number != 1 else ''}"
    return f"{max(0.0, seconds):.0f} s"


_LATEST_S = datetime.datetime(9999, 1, 1, tzinfo=datetime.UTC).timestamp()


def clock(at_s: float, now_s: float) -> str:
    """Format a Unix time in UTC, with the date unless it is today.

    Example:
        >>> clock(56_000, 60_000), clock(56_000, 200_000)
        ('15:33', '1 Jan 15:33')
        >>> clock(2.0**40, 0)  # a Flower app may give a message any lifetime
        '1 Jan 9999'
    """
    at, now = (datetime.datetime.fromtimestamp(min(value, _LATEST_S), datetime.UTC) for value in (at_s, now_s))
    if at.date() == now.date():
        return f"{at:%H:%M}"
    return f"{at.day} {at:%b %H:%M}" if abs(now_s - at_s) < 300 * DAY_S else f"{at.day} {at:%b %Y}"


def ago(seconds: float) -> str:
    """Format a duration as an age."""
    return f"{span(seconds)} ago"
