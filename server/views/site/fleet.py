"""Read models of sites: the filtered, paginated list and one site's details. Used by the API and the dashboard.

Lists filter and count by the cached status in ``Site.standing`` (``server.views.site.site_status``), and recompute only
the sites whose cache entry is stale.
"""

from __future__ import annotations

import dataclasses
import json
from collections import Counter as Count
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from sqlalchemy import JSON, ColumnElement, cast, false, func, select, type_coerce
from sqlalchemy.orm import Session

from fl.config.names import LABEL
from fl.link.report import Refused, SiteReport
from fl.protocol.handshake import REVISION
from fl.system.files import disk
from server.registry.presence import GATEWAY_DOWN_AFTER_S
from server.scheduler.states import ACTIVE
from server.store.tables import (
    Certificate,
    Counter,
    Event,
    Failure,
    GatewayHeartbeat,
    Key,
    Request,
    RoundReply,
    Run,
    Site,
    Tally,
    Token,
)
from server.store.tables.conditions import UNSUCCESSFUL
from server.store.values import in_code_point_order, storable_text
from server.views.page import NotFoundError, Page, Visible, check_limit, restrict
from server.views.rows import from_row
from server.views.site import condition
from server.views.site.condition import Condition, Level
from server.views.site.datasets import Offer, offers_of
from server.views.site.site_errors import SiteError, errors_of
from server.views.site.work import work_of

HISTORY = 50
"""Number of events and replies in a site's details."""

BATCH_SIZE = 500
"""Batch size for loading sites."""

_ANY_CODE = "code:any"
"""The search text that finds the sites that run any code."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteRow:
    """A site in the fleet."""

    id: str
    state: str
    """The registry state: ``invited``, ``active``, ``quarantined`` or ``revoked``."""
    condition: Condition
    """The current condition, as a keyword for filtering."""
    level: Level
    """``good``, ``idle``, ``warn`` or ``bad``."""
    words: str
    """Status text, e.g. ``training round 7 of 20261126-digits``."""
    advice: str
    """The suggested command; empty if no action is needed."""
    notes: tuple[str, ...]
    """Further warnings, such as an overdue certificate renewal."""
    labels: Mapping[str, str]
    run: str
    """The site's current run; empty if there is none or it is not visible."""
    seen_s: float | None
    """Time of the last contact. All timestamps are Unix times."""
    certificate_ends_s: float | None
    release: str
    """The site's fedfleet version."""
    gpu: str
    """The site's GPUs, e.g. ``2 × NVIDIA L4``; empty without any."""
    up_bytes: int
    down_bytes: int
    since_s: float | None = None
    """When the condition began, if it needs attention."""
    count: int = 1
    """Occurrences since then."""
    hours: tuple[tuple[float, float], ...] | None = None
    """Start and end of the training windows in the next days; ``None`` if unrestricted."""
    label: str = ""
    """Short text for a badge, such as ``offline`` or ``starting``."""
    runs_any_code: bool | None = None
    """Whether the site's policy runs uploaded code without asking its owner; ``None`` until it has reported that."""
    needs_upgrade: bool = False
    """Whether the site gets no requests, or is refused, until it has the centre's release."""


@dataclasses.dataclass(frozen=True, slots=True)
class Fleet:
    """A page of the sites that match a filter, with counts for the whole fleet."""

    sites: Page[SiteRow]
    counts: Mapping[str, int]
    """Number of sites per condition, regardless of the filter."""
    levels: Mapping[str, int]
    total: int
    found: int
    """Number of sites that match the filter, over all pages."""


@dataclasses.dataclass(frozen=True, slots=True)
class SiteEvent:
    """An event in a site's history."""

    at_s: float
    what: str
    words: str


@dataclasses.dataclass(frozen=True, slots=True)
class SiteReply:
    """A site's reply in one phase of a round."""

    run: str
    round: int
    attempt: int
    phase: str
    outcome: str
    code: str
    reason: str
    at_s: float
    waited_s: float | None
    size_bytes: int


@dataclasses.dataclass(frozen=True, slots=True)
class Refusal:
    """Work that the site's policy refused."""

    reason: str
    count: int
    last_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteDetail:
    """The details of a site."""

    row: SiteRow
    reason: str
    """Why it is quarantined or revoked."""
    created_s: float
    changed_s: float
    fingerprint: str
    """Fingerprint of the site's three keys, or of the keys that are pending approval."""
    is_waiting: bool
    """Whether the site is pending approval."""
    node_id: str
    """The site's Flower node id; empty until it is registered."""
    facts: Mapping[str, Any]
    """Hardware and software facts from the site's probe."""
    waits_for: str
    outbox_bytes: int
    bytes_left: int | None
    """Traffic that the owner's policy still allows today; ``None`` without a budget."""
    gpu_left_s: float | None
    given_up: tuple[str, ...]
    refused: tuple[Refusal, ...]
    events: tuple[SiteEvent, ...]
    """Newest first."""
    replies: tuple[SiteReply, ...]
    """Replies in visible runs, newest first."""
    failures: tuple[SiteReply, ...]
    """The last replies that failed, were late or missing."""
    datasets: tuple[Offer, ...] = ()
    """The named datasets that the site offers to a visible project."""
    pending: tuple[str, ...] = ()
    """The visible runs that wait for the approval of the site's owner."""
    errors: tuple[SiteError, ...] = ()
    """Recent crashes, refusals, undelivered replies and failures, with repetitions grouped; newest first."""


def fleet(
    session: Session,
    now_s: float,
    *,
    text: str = "",
    state: str = "",
    labels: Mapping[str, str] | None = None,
    limit: int = 1000,
    after: str = "",
    visible: Visible = None,
) -> Fleet:
    """Return a page of sites ordered by id. The cost depends on the page size, not on the size of the fleet.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        text: Case-insensitive substring of an id, status text or label. This filter scans all sites.
        state: A condition, a level, or a registry state.
        labels: Labels that a site must have. This filter also scans all sites.
        limit: Page size.
        after: The last id of the previous page.
        visible: Projects whose runs may be named.
    """
    check_limit(limit)
    text, labels = text.casefold().strip(), labels or {}
    tallies, stale = cached_counts(session, now_s, visible=visible)
    status_keys = [status for status in tallies if not state or state in status.split()]
    query = select(Site).where(Site.holds_until_s > now_s, *_where(session, text, labels))
    if visible is not None and text:  # the text may match the name of a run that the user cannot see
        found = list(session.scalars(query.where(Site.standing.in_(status_keys)).order_by(Site.id)))
        matching = [row for row in rows_of(session, now_s, found, visible) if _matches(row, text, "", {})]
        number, shown = len(matching), [row for row in matching if row.id > after]
    else:
        site_id = in_code_point_order(session, Site.id)  # the cursor comes from a list that Python sorts
        ahead = query.where(site_id > after).order_by(site_id).limit(limit + 1)
        # One query per status, so that each uses the index and none sorts rows beyond the page.
        queries = [ahead.where(Site.standing == status) for status in status_keys] if state else [ahead]
        found = sorted((site for look in queries for site in session.scalars(look)), key=lambda site: site.id)
        shown = rows_of(session, now_s, found[: limit + 1], visible)
        number = sum(tallies[status] for status in status_keys)
        if text or labels:
            counted = query.with_only_columns(func.count()).where(Site.standing.in_(status_keys))
            number = session.scalar(counted) or 0
    stale_matches = [row for row in stale if _matches(row, text, state, labels)]
    shown = sorted([*shown, *(row for row in stale_matches if row.id > after)], key=lambda row: row.id)
    return Fleet(
        sites=Page(tuple(shown[:limit]), shown[limit - 1].id if len(shown) > limit else None),
        counts=_counted(tallies, stale, 1),
        levels=_counted(tallies, stale, 2),
        total=sum(tallies.values()) + len(stale),
        found=number + len(stale_matches),
    )


def counts(session: Session, now_s: float) -> tuple[dict[str, int], dict[str, int]]:
    """Return the number of sites by condition and by level."""
    tallies, stale_rows = cached_counts(session, now_s)
    return _counted(tallies, stale_rows, 1), _counted(tallies, stale_rows, 2)


def gateway_down_since(session: Session, now_s: float) -> float | None:
    """Return the time of the gateway's last heartbeat if it is overdue; ``None`` if it is not, or there was none."""
    at_s = session.scalar(select(GatewayHeartbeat.at_s))
    return at_s if at_s is not None and now_s - at_s > GATEWAY_DOWN_AFTER_S and not _is_store_full(session) else None


def _is_store_full(session: Session) -> bool:
    """Return whether the store is a file on a full disk, in which case a missing heartbeat proves nothing."""
    directory = session.info.get("directory")
    return directory is not None and session.get_bind().dialect.name == "sqlite" and disk.is_full(directory)


def count_unhealthy(session: Session, now_s: float) -> tuple[Count[str], dict[str, int]]:
    """Return the number of ``bad`` or ``warn`` sites by condition, and of all sites by level."""
    tallies, stale_rows = cached_counts(session, now_s)
    tallies.update(map(status_key, stale_rows))
    unhealthy = {status: sites for status, sites in tallies.items() if status.endswith(("bad", "warn"))}
    return Count(_counted(unhealthy, (), 1)), _counted(tallies, (), 2)


def worst(session: Session, now_s: float, *, most: int, visible: Visible = None) -> list[SiteRow]:
    """Return up to ``most`` sites that need attention, ``bad`` before ``warn``."""
    tallies, rows = cached_counts(session, now_s, visible=visible)
    up_to_date = select(Site).where(Site.holds_until_s > now_s).order_by(Site.id)
    needed = most
    for level in ("bad", "warn"):
        queries = [up_to_date.where(Site.standing == key).limit(needed) for key in tallies if key.endswith(level)]
        found = [site for query in queries for site in session.scalars(query)]
        rows += rows_of(session, now_s, sorted(found, key=lambda site: site.id)[:needed], visible)
        if (needed := needed - sum(row.level == level for row in rows)) <= 0:
            break
    return sorted((row for row in rows if row.level in ("bad", "warn")), key=lambda row: (row.level, row.id))[:most]


def problems(session: Session, now_s: float, *, most: int) -> tuple[dict[str, int], list[tuple[str, str]]]:
    """Return the site counts by condition, and the id and condition of sites that need attention, worst first."""
    tallies, stale_rows = cached_counts(session, now_s)
    found: list[tuple[str, str, str]] = [(row.level, row.id, str(row.condition)) for row in stale_rows]
    up_to_date = select(Site.id).where(Site.holds_until_s > now_s).order_by(Site.id).limit(most)
    for status in tallies:
        _, condition, level = status.split()
        if level in ("bad", "warn"):
            found += [(level, site, condition) for site in session.scalars(up_to_date.where(Site.standing == status))]
    unhealthy = sorted(entry for entry in found if entry[0] in ("bad", "warn"))[:most]
    return _counted(tallies, stale_rows, 1), [(site, condition) for _, site, condition in unhealthy]


def cached_counts(session: Session, now_s: float, *, visible: Visible = None) -> tuple[Count[str], list[SiteRow]]:
    """Return the number of sites per cached status, and separately the recomputed rows of sites with a stale cache.

    Few entries are stale while the control plane refreshes them (``server.views.site.site_status``).
    """
    stale_rows = session.scalars(select(Site).where(Site.holds_until_s <= now_s)).all()
    tallies = Count(dict(session.execute(select(Tally.standing, Tally.sites)).all()))
    tallies.subtract(site.standing for site in stale_rows)
    return +tallies, rows_of(session, now_s, stale_rows, visible)


def _counted(tallies: Mapping[str, int], stale_rows: Sequence[SiteRow], index: int) -> dict[str, int]:
    """Count sites by one field of their status: 0 is the state, 1 the condition, 2 the level."""
    counts = Count(status_key(row).split()[index] for row in stale_rows)
    for status, sites in tallies.items():
        counts[status.split()[index]] += sites
    return dict(counts)


def status_key(row: SiteRow) -> str:
    """Return the value of ``Site.standing``: state, condition and level."""
    return f"{row.state} {row.condition} {row.level}"


def search_text(row: SiteRow) -> str:
    """Return the value of ``Site.said``: the text that searches match."""
    labels = (f"{key}={value}" for key, value in row.labels.items())
    policy = [_ANY_CODE] if row.runs_any_code and row.state == "active" else []
    return storable_text(" ".join((row.id, row.words, *row.notes, *labels, *policy))).casefold()


def with_any_code(session: Session, now_s: float) -> tuple[str, ...]:
    """Return the ids of the active sites whose policy allows any code."""
    stale = rows_of(session, now_s, session.scalars(select(Site).where(Site.holds_until_s <= now_s)).all())
    # Nearly all sites match the first condition. The sum keeps SQLite from reading them one by one through its index.
    query = select(Site.id).where(Site.holds_until_s + 0 > now_s, Site.said.endswith(f" {_ANY_CODE}"))
    cached = session.connection().scalars(query).all()
    return tuple(sorted([*cached, *(row.id for row in stale if search_text(row).endswith(f" {_ANY_CODE}"))]))


def _where(session: Session, text: str, labels: Mapping[str, str]) -> Iterator[ColumnElement[bool]]:
    """Yield the SQL conditions for a text search and for labels."""
    if text:
        yield Site.said.contains(text, autoescape=True)
    is_postgres = session.get_bind().dialect.name == "postgresql"
    labels_json: Any = cast(Site.labels, JSON) if is_postgres else type_coerce(Site.labels, JSON)
    for key, value in labels.items():
        yield labels_json[key].as_string() == value if LABEL.pattern.fullmatch(key) else false()


def site_rows(session: Session, now_s: float, *, visible: Visible = None, only: int | None = None) -> list[SiteRow]:
    """Return all sites, or only the one with a given number."""
    sites = select(Site).order_by(Site.id)
    found = session.scalars(sites if only is None else sites.where(Site.number == only)).all()
    return rows_of(session, now_s, found, visible)


def rows_of(session: Session, now_s: float, sites: Sequence[Site], visible: Visible = None) -> list[SiteRow]:
    """Convert sites to rows in the same order, with a few queries per batch."""
    return [
        row_of(facts, now_s, sums, visible)
        for first in range(0, len(sites), BATCH_SIZE)
        for facts, sums in facts_of(session, sites[first : first + BATCH_SIZE], visible=visible, now_s=now_s)
    ]


def facts_of(
    session: Session, sites: Sequence[Site], *, visible: Visible = None, now_s: float = 0.0
) -> Iterator[tuple[condition.Facts, tuple[int, int]]]:
    """Yield the stored facts of each site, with its uploaded and downloaded bytes."""
    numbers, ids = [site.number for site in sites], [site.id for site in sites]
    expiries = (
        select(Certificate.site, func.max(Certificate.expires_s), func.max(Certificate.issued_s))
        .where(Certificate.ended_s.is_(None), Certificate.site.in_(numbers))
        .group_by(Certificate.site)
    )
    tokens = (
        select(Token.site, func.max(Token.expires_s))
        .where(Token.withdrawn_s.is_(None), Token.site.in_(numbers))
        .group_by(Token.site)
    )
    join_requests = select(Request.site, Request.fingerprint).where(
        Request.state == "waiting", Request.site.in_(numbers)
    )
    sums = (
        select(Counter.site, func.sum(Counter.up_bytes), func.sum(Counter.down_bytes))
        .where(Counter.site.in_(numbers))
        .group_by(Counter.site)
    )
    by_end = {site: (ends_s, issued_s) for site, ends_s, issued_s in session.execute(expiries)}
    by_token = dict(session.execute(tokens).all())
    waiting = dict(session.execute(join_requests).all())
    by_sum = {site: (int(up or 0), int(down or 0)) for site, up, down in session.execute(sums)}
    work = work_of(session, now_s, ids, visible)
    failures = _failures(session, ids)
    has_heartbeat = session.scalar(select(GatewayHeartbeat.number)) is not None
    is_store_full, is_gateway_down = _is_store_full(session), gateway_down_since(session, now_s) is not None
    for site, report in zip(sites, _reports(session, sites, visible), strict=True):
        facts = condition.Facts(
            site=site,
            certificate=by_end.get(site.number),
            token_expires_s=by_token.get(site.number),
            waiting=waiting.get(site.number, ""),
            report=report,
            work=work.get(site.id),
            failures=failures.get(site.id),
            succeeded_s=_last_success_s(session, site.id) if condition.needs_last_success(report) else 0.0,
            has_heartbeat=has_heartbeat,
            is_store_full=is_store_full,
            is_gateway_down=is_gateway_down,
        )
        yield facts, by_sum.get(site.number, (0, 0))


def _reports(session: Session, sites: Sequence[Site], visible: Visible) -> list[SiteReport]:
    """Return the sites' status reports, in which only the refusals of visible runs have a reason.

    The other refusals remain, because a site's condition and level are the same for every user.
    """
    reports = [condition.report_of(site.report) for site in sites]
    if visible is None or not any(report.refused for report in reports):
        return reports
    own = set(session.scalars(restrict(select(Run.flower_run), visible)))

    def filtered(report: SiteReport) -> Iterator[Refused]:
        for entry in report.refused:
            if str(entry.run_id) in own:
                yield entry
            elif not condition.is_temporary(entry):
                yield dataclasses.replace(entry, reason="")

    return [dataclasses.replace(report, refused=tuple(filtered(report))) for report in reports]


def site(session: Session, now_s: float, id: str, *, visible: Visible = None) -> SiteDetail:
    """Return the details of a site.

    Raises:
        NotFoundError: If there is no such site.
    """
    found = session.scalar(select(Site).where(Site.id == id))
    if found is None:
        raise NotFoundError(f"no site {id[:80]}", hint="fl server site list")
    (row,) = site_rows(session, now_s, visible=visible, only=found.number)
    latest = session.scalar(
        select(Request).where(Request.site == found.number).order_by(Request.asked_s.desc()).limit(1)
    )
    node = session.scalar(
        select(Key.node_id).where(Key.site == found.number, Key.kind == "node", Key.until_s.is_(None))
    )
    event_rows = session.scalars(
        select(Event).where(Event.site == found.number).order_by(Event.number.desc()).limit(HISTORY)
    )
    (report,) = _reports(session, [found], visible)
    report = dataclasses.replace(report, refused=tuple(entry for entry in report.refused if entry.reason))
    pending = (
        select(Run.name).where(Run.name.in_(report.pending), Run.state.in_([*ACTIVE, "queued"])).order_by(Run.name)
    )
    return from_row(
        SiteDetail,
        report,
        row=row,
        reason=found.reason,
        created_s=found.created_s,
        changed_s=found.changed_s,
        fingerprint=latest.fingerprint if latest else "",
        is_waiting=latest is not None and latest.state == "waiting",
        node_id=node or "",
        facts=dict(report.facts) if isinstance(report.facts, Mapping) else {},
        refused=tuple(Refusal(entry.reason, entry.count, entry.last_s) for entry in report.refused),
        events=tuple(SiteEvent(event.at_s, event.what, event.words) for event in event_rows),
        replies=_replies(session, id, visible, only_bad=False),
        failures=_replies(session, id, visible, only_bad=True),
        datasets=tuple(offers_of(id, report.datasets or (), visible)),
        pending=tuple(session.scalars(restrict(pending, visible))),
        errors=errors_of(session, now_s, found, report, visible),
    )


def row_of(facts: condition.Facts, now_s: float, sums: tuple[int, int] = (0, 0), visible: Visible = None) -> SiteRow:
    """Convert a site's facts to a row."""
    site = facts.site
    found: Mapping[str, Any] = facts.report.facts if isinstance(facts.report.facts, Mapping) else {}
    return from_row(
        SiteRow,
        condition.of(facts, now_s, visible=visible),
        id=site.id,
        state=site.state,
        labels=labels_of(site),
        seen_s=site.seen_s,
        certificate_ends_s=facts.certificate[0] if facts.certificate else None,
        release=facts.report.release,
        needs_upgrade=facts.report.revision < REVISION,
        gpu=condition.describe_gpus(found.get("gpus")),
        up_bytes=sums[0],
        down_bytes=sums[1],
        hours=facts.report.hours,
        runs_any_code=facts.report.runs_any_code,
    )


def labels_of(site: Site) -> dict[str, str]:
    """A site's labels."""
    return dict(json.loads(getattr(site, "labels", "") or "{}"))


def _failures(session: Session, sites: Sequence[str]) -> dict[str, condition.Failures]:
    """Return the sites' consecutive failures since their last success."""
    found = session.execute(
        select(Failure, Run.name, Run.project)
        .join(Run, Run.number == Failure.run)
        .where(Failure.site.in_(sites))
        .order_by(Failure.count)
    )
    return {
        row.site: condition.Failures(row.count, row.since_s, row.code, row.reason, run, project, row.round)
        for row, run, project in found
    }


def _last_success_s(session: Session, site: str) -> float:
    landed = select(RoundReply.at_s).where(RoundReply.site == site, RoundReply.outcome == "landed")
    return session.scalar(landed.order_by(RoundReply.number.desc()).limit(1)) or 0.0


def _replies(session: Session, site: str, visible: Visible, *, only_bad: bool) -> tuple[SiteReply, ...]:
    query = (
        select(RoundReply, Run.name)
        .join(Run, Run.number == RoundReply.run)
        .where(RoundReply.site == site)
        .order_by(RoundReply.number.desc())
        .limit(HISTORY)
    )
    if only_bad:
        query = query.where(UNSUCCESSFUL)
    return tuple(from_row(SiteReply, reply, run=run) for reply, run in session.execute(restrict(query, visible)))


def _matches(row: SiteRow, text: str, state: str, labels: Mapping[str, str]) -> bool:
    if state and state not in (row.condition, row.level, row.state):
        return False
    return text in search_text(row) and all(row.labels.get(key) == value for key, value in labels.items())
