"""Derives status texts and problems from ``releases.Serving``, without I/O.

``fl model status``, ``fl server status``, the dashboard and ``/metrics`` use these functions, so they agree. Reasons
and input names come from sites and are untrusted, so every text is reduced to printable characters.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Literal

from fl.config.names import printable
from fl.protocol.tags import Tag, has_tag
from fl.serving.release import DEFAULT_PROJECT
from fl.system.text import counted, join_names
from server.store.releases import CANARY_PHASE, ENDED, SITE_FAILURES
from server.views.advice import advise
from server.views.model import convergence
from server.views.model.releases import ReleaseRow, Serving, ServingSite
from server.views.site.condition import Level, clock

Kind = Literal[
    "release_halted",
    "release_failed",
    "release_withdrawn",
    "release_waits",
    "release_drift",
    "release_warning",
    "release_stranded",
    "release_behind",
]
SiteProblem = Literal["failed", "withdrawn", "drift", "warning", "stranded", "behind"]
MAX_LISTED = 5

PHASES: dict[str, tuple[Level, str]] = {
    "canary": ("good", "in its canary phase"),
    "waiting": ("warn", "waiting for an operator"),
    "rolling_out": ("good", "rolling out"),
    "completed": ("good", "rolled out"),
    "halted": ("bad", "halted"),
    "withdrawn": ("idle", "withdrawn"),
    "superseded": ("idle", "superseded"),
}
"""The level and label of each state of a release."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseProblem:
    """A problem of an alias's rollout, or of one or more sites that serve the alias."""

    kind: Kind
    level: Level
    since_s: float
    count: int
    cause: str
    command: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteStatus:
    """One row of the table of what runs where."""

    site: str
    level: Level
    version: str
    """The version that answers requests, such as ``v3 canary``."""
    details: str
    summary: str = ""
    """``details`` without the metrics."""
    requests: int | None = None
    errors: int | None = None
    p95_ms: float | None = None
    drift: tuple[str, ...] | None = None
    """The inputs that have drifted. Like the figures, ``None`` if the site serves nothing or shares no metrics."""


def name_of(project: str, alias: str) -> str:
    """Return an alias as ``policy.toml`` names it.

    Example:
        >>> name_of("default", "production"), name_of("xray", "production")
        ('production', 'xray/production')
    """
    return alias if project == DEFAULT_PROJECT else f"{project}/{alias}"


def command(verb: str, project: str, alias: str, *options: str) -> str:
    """Return an ``fl model`` command for an alias."""
    scope = () if project == DEFAULT_PROJECT else ("--project", project)
    return " ".join(("fl model", verb, alias, *options, *scope))


def describe_rollout(release: ReleaseRow, now_s: float) -> str:
    """Describe a release's phase, with its reason."""
    text = f"v{release.number} is {PHASES[release.state][1]}"
    if release.state == "canary" and release.soak_ends_s is not None and release.soak_ends_s > now_s:
        text += f"; the soak ends at {clock(release.soak_ends_s, now_s)} UTC"
    return printable(f"{text}: {release.reason}") if release.reason else text


def describe_versions(serving: Serving) -> str:
    """Count the sites by active version, as in ``v3 at 2 sites, v2 at 1 site; 1 report is stale``."""
    counts = sorted(Counter(site.active for site in serving.sites).items(), reverse=True)
    parts = [f"{f'v{number}' if number else 'no version'} at {counted(total, 'site')}" for number, total in counts]
    stale = sum(site.is_stale for site in serving.sites)
    note = f"; {counted(stale, 'report')} {'is' if stale == 1 else 'are'} stale" if stale else ""
    return ", ".join(parts) + note or "no site's policy allows this model yet"


def site_problems(serving: Serving, site: ServingSite) -> tuple[SiteProblem, ...]:
    """Return a site's problems with an alias, as of its last report.

    ``failed``: it refused, failed or rolled back the release that it is still assigned. ``withdrawn``: it still serves
    a halted or withdrawn release. ``drift``: only while it is online, because drift describes current requests.
    ``warning``: its newest version is active, but it reports a problem, such as a breach with no version to return to.
    ``stranded``: it has installed a higher version than it is assigned, so it needs a new release. ``behind``: it lacks
    its release for another reason, such as being offline or waiting for its owner.
    """
    ended = {release.number for release in serving.releases if release.state in ENDED}
    is_assigned = 0 < site.assigned <= site.latest and site.latest not in ended
    has_failed, is_stranded = site.state in SITE_FAILURES and is_assigned, convergence.is_stranded(serving, site)
    checks: dict[SiteProblem, bool] = {
        "failed": has_failed and not is_stranded,
        "withdrawn": site.active in ended,
        "drift": bool(site.drift) and not site.is_stale,
        "warning": site.state == "active" and bool(site.reason) and not is_stranded,
        "stranded": is_stranded,
        "behind": not (has_failed or is_stranded or site.active in ended) and convergence.is_behind(serving, site),
    }
    return tuple(name for name, applies in checks.items() if applies)


def site_status(serving: Serving, site: ServingSite, now_s: float) -> SiteStatus:
    """Describe what a site serves."""
    found, newest = site_problems(serving, site), serving.releases[0] if serving.releases else None
    version = f"v{site.active}" if site.active else "none"
    if site.is_canary and newest and newest.state in CANARY_PHASE and site.active == newest.number:
        version += " canary"
    parts = [
        "in quarantine" if site.is_quarantined else "",
        f"still serves v{site.active}, which was withdrawn" if "withdrawn" in found else "",
        _describe_stranded(serving, site) if "stranded" in found else _describe_latest(site),
        f"v{site.assigned} pending" if site.assigned > max(site.latest, site.active) else "",
    ]
    if site.is_stale:
        version += " (stale)"
    level: Level = "good" if site.active else "idle"
    if found or site.is_stale or site.state in SITE_FAILURES:
        level = "bad" if {"failed", "stranded"} & set(found) else "warn"
    details = _as_reported(site, [*parts, _describe_metrics(site) if site.active else ""], now_s)
    row = SiteStatus(
        site=site.site, level=level, version=version, details=details, summary=_as_reported(site, parts, now_s)
    )
    if not site.active:
        return row
    drift = site.drift and tuple(map(printable, site.drift))
    return dataclasses.replace(row, requests=site.requests, errors=site.errors, p95_ms=site.p95_ms, drift=drift)


def problems(serving: Serving, now_s: float) -> Iterator[ReleaseProblem]:
    """Yield an alias's problems, at most one of each kind."""
    yield from _stranded_problem(serving, now_s)
    if not serving.releases:
        return
    newest, project, alias = serving.releases[0], serving.project, serving.alias
    show_status = advise(command("status", project, alias), "open")
    if newest.state in ("halted", "waiting"):
        is_halted = newest.state == "halted"
        yield ReleaseProblem(
            kind="release_halted" if is_halted else "release_waits",
            level="bad" if is_halted else "warn",
            since_s=newest.changed_s,
            count=1,
            cause=describe_rollout(newest, now_s),
            command=show_status if is_halted else advise(command("continue", project, alias), "open"),
        )
    affected: dict[SiteProblem, list[ServingSite]] = defaultdict(list)
    for site in serving.sites:
        for name in site_problems(serving, site):
            affected[name].append(site)
    if sites := affected["failed"]:
        yield ReleaseProblem(
            kind="release_failed",
            level="bad",
            since_s=min(now_s, *(site.since_s or now_s for site in sites)),  # the sites' clocks may be ahead
            count=len(sites),
            cause=printable(f"failed at {_names(sites)}: {_describe_latest(sites[0])}"),
            command=show_status,
        )
    if sites := affected["withdrawn"]:
        versions = {site.active for site in sites}
        yield ReleaseProblem(
            kind="release_withdrawn",
            level="warn",
            since_s=min(release.changed_s for release in serving.releases if release.number in versions),
            count=len(sites),
            cause=f"still has a withdrawn version at {_names(sites)}",
            command=show_status,
        )
    if sites := affected["behind"]:
        assigned = {site.assigned for site in sites}
        reason = next((f": {site.reason}" for site in sites if site.latest == site.assigned and site.reason), "")
        yield ReleaseProblem(
            kind="release_behind",
            level="warn",
            since_s=min(
                (row.created_s for row in serving.releases if row.number in assigned), default=newest.changed_s
            ),
            count=len(sites),
            cause=printable(f"is not yet at {_names(sites)}{reason}"),
            command=show_status,
        )
    if sites := affected["warning"]:
        yield ReleaseProblem(
            kind="release_warning",
            level="warn",
            since_s=newest.created_s,  # sites report no start time, and a fixed one is notified once per release
            count=len(sites),
            cause=printable(f"has a warning at {_names(sites)}: {sites[0].reason}"),
            command=show_status,
        )
    if sites := affected["drift"]:
        inputs = list(dict.fromkeys(name for site in sites for name in site.drift or ()))
        yield ReleaseProblem(
            kind="release_drift",
            level="warn",
            since_s=min(site.drift_since_s or now_s for site in sites),
            count=len(sites),
            cause=printable(f"has drift at {_names(sites)}: {join_names(inputs, MAX_LISTED)}"),
            command=show_status,
        )


def fixes(serving: Serving) -> Iterator[str]:
    """Yield what to do for the sites that do not serve the intended model."""
    found = [(site, site_problems(serving, site)) for site in serving.sites]
    stranded = [site for site, names in found if "stranded" in names]
    for line in convergence.new_releases(serving, stranded):
        yield f"a new release is needed at {_names(stranded)}: {line}"
    if failed := [site for site, names in found if "failed" in names]:
        option = convergence.retry_option(site.reason for site in failed)
        for line in convergence.new_releases(serving, failed, option):
            yield f"to try again at {_names(failed)}: {line}"
    waiting: dict[str, list[ServingSite]] = defaultdict(list)
    for site in (site for site, names in found if {"behind", "withdrawn"} & set(names)):
        fix = "the owner can see the cause with fl site status"
        if site.is_stale:
            fix = "restore the connection; see fl server site list"
        elif site.is_quarantined:
            fix = "end the quarantine; see fl server site list"
        elif has_tag(site.reason, Tag.SCHEMA_UNACCEPTED):
            fix = f"the owner runs fl site model accept {serving.alias}"
        elif has_tag(site.reason, Tag.NO_ARTIFACT):
            fix = f"upload the file again: {next(convergence.new_releases(serving, [site]))}"
        waiting[fix].append(site)
    yield from (f"at {_names(sites)}, {fix}" for fix, sites in waiting.items())


def _stranded_problem(serving: Serving, now_s: float) -> Iterator[ReleaseProblem]:
    """This one can exist without any release, after a backup from before the first was restored."""
    if sites := [site for site in serving.sites if convergence.is_stranded(serving, site)]:
        yield ReleaseProblem(
            kind="release_stranded",
            level="bad",
            since_s=max((release.changed_s for release in serving.releases), default=now_s),
            count=len(sites),
            cause=f"needs a new release at {_names(sites)}: {_describe_stranded(serving, sites[0])}",
            command=" && ".join(convergence.new_releases(serving, sites)),
        )


def _describe_stranded(serving: Serving, site: ServingSite) -> str:
    remaining = convergence.remaining_version(serving, site)
    if remaining and not convergence.release_of(serving, remaining):
        return f"v{remaining} is unknown to the centre, as after a restore"
    if site.latest == site.assigned:
        return f"v{site.assigned} was withdrawn at the site, which never installs it again"
    return f"it cannot go back to v{site.assigned}, because it has installed v{site.latest}"


def _as_reported(site: ServingSite, parts: Sequence[str], now_s: float) -> str:
    text = "; ".join(filter(None, parts))
    if site.is_stale:
        since = f" since {clock(site.reported_s, now_s)} UTC" if site.reported_s else ""
        text = f"offline{since}" + (f"; last report: {text}" if text else "")
    return printable(text)


def _describe_latest(site: ServingSite) -> str:
    """Describe the state of the newest version that the site was assigned; empty if that version is simply active."""
    if not site.latest or not site.state or (site.state == "active" and not site.reason):
        return ""
    state = "in shadow mode" if site.state == "shadow" else site.state.replace("_", " ")
    return f"v{site.latest} {state}" + (f": {site.reason}" if site.reason else "")


def _describe_metrics(site: ServingSite) -> str:
    parts = [
        "" if site.requests is None else counted(site.requests, "request"),
        "" if site.errors is None else counted(site.errors, "error"),
        "" if site.p95_ms is None else f"p95 {site.p95_ms:,.{0 if site.p95_ms >= 1 else 1}f} ms",
        f"drift: {', '.join(site.drift)}" if site.drift else "",
    ]
    return ", ".join(filter(None, parts)) or "metrics not shared"


def _names(sites: Sequence[ServingSite]) -> str:
    return join_names([f"{site.site} (offline)" if site.is_stale else site.site for site in sites], MAX_LISTED)
