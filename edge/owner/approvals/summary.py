"""The description of a study for its owner. Its text is untrusted; print it only through ``visible``."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Mapping
from typing import Any

from edge.owner.approvals import reasons
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.scope import DEFAULT_MIN_CELL
from edge.owner.approvals.store import Entry
from fl.config.task_specs import kinds_in, tables_of
from fl.config.time_windows import find_zone
from fl.data import row_rule
from fl.policy.analyses import BY_SITE, DISCLOSES
from fl.policy.loader import Policy
from fl.projects import script
from fl.protocol.protection import MinimumProtection

MAX_TITLE_CHARS = 80
CLAIMS = ("project", "submitter", "purpose", "run")
"""The fields that the site cannot verify."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StudySummary:
    """A study and its decision. Times are in ISO format, in the policy's time zone."""

    id: str
    digest: str
    state: str
    project: str
    submitter: str
    purpose: str
    run: str
    claimed_by_centre: list[str]
    dataset: str
    columns: tuple[str, ...] | None
    protection: str | None
    kind: str
    name: str
    discloses: str | None
    app: str
    settings: Mapping[str, Any]
    not_covered: list[str]
    first_requested: str | None
    last_requested: str | None
    decided: str | None
    until: str | None
    reason: str
    holdout: Mapping[str, Any] | None = None
    mapping: Mapping[str, Any] | None = None
    min_cell: int | None = None
    row_rule: str | None = None
    only_tests: str | None = None
    """The one model that an external site tests, in the centre's words."""
    held_by: tuple[str, ...] = ()
    """The rejected or revoked studies because of which this one needs an approval."""
    unconfirmed: tuple[str, ...] = ()
    """What the study's approval does not cover."""
    reasons: tuple[str, ...] = ()
    """Every cause for which the study needs a decision, as sentences."""
    is_awaited: bool = False
    """Whether a run may still wait for that decision; only ``states`` sets it."""

    @property
    def label(self) -> str:
        """The state in the words of every page, command and report."""
        if self.state == "approved" and self.until:
            return f"approved until {self.until[:10]}"
        if self.state == "allowed":
            return "allowed by the policy"
        return self.state

    @property
    def code_kind(self) -> str:
        """``kind``, with scripts apart from other custom tasks."""
        return "script" if self.kind == "custom task" and script.is_script(self.name) else self.kind

    @property
    def code_name(self) -> str:
        """``name``, or a script's file."""
        return script.file_of(self.name) if self.code_kind == "script" else self.name

    @property
    def may_run(self) -> bool:
        """Whether the site answers the study's requests, unless it is paused."""
        return self.state in ("approved", "allowed")

    @property
    def title(self) -> str:
        """The start of the purpose, in marks that it cannot close; empty if the centre states none."""
        purpose = " ".join(self.purpose.split())
        if len(purpose) > MAX_TITLE_CHARS:
            purpose = f"{purpose[:MAX_TITLE_CHARS]}…"
        return quote(purpose) if purpose else ""

    @property
    def needs_decision(self) -> bool:
        """Whether the study cannot run until the owner approves it."""
        return self.state in ("pending", "expired")


def headline(summary: StudySummary) -> str:
    """Return a study's id and state in one line."""
    line = f"study {summary.id}: {summary.state}"
    if summary.reason:
        line += f": {summary.reason}"
    if summary.state == "approved":
        line += f" until {summary.until}"
    elif summary.state == "expired":
        line += f", until {summary.until}"
    return line


def reveals_site(entry: Entry) -> bool:
    """Whether an approval permits estimates by site. The gaps omit this if only a description was requested so far."""
    return entry.scope.kind != "Flower app" and any(table.get("by_site") for table in tables_of(entry.scope.settings))


def _describe_row_rule(entry: Entry) -> str | None:
    if not (columns := row_rule.nullable_in_task(entry.scope.settings)):
        return None
    return (
        f"rows without {' or '.join(columns)} are used where the formula's terms are defined; the centre may also "
        "drop them all, as it does to evaluate a model that was fitted without them"
    )


def study_summary(entry: Entry, policy: Policy, now_s: float) -> StudySummary:
    """Describe a study, without its code."""
    scope, decision, zone = entry.scope, entry.decision, find_zone(policy.hours.time_zone)

    def timestamp(at_s: float) -> str | None:
        return datetime.datetime.fromtimestamp(at_s, zone).isoformat(timespec="seconds") if at_s else None

    is_app = scope.kind == "Flower app"
    protection = MinimumProtection.decode(scope.protection).describe() if not is_app else None
    if protection and reveals_site(entry):
        protection += f"; {BY_SITE}"
    return StudySummary(
        id=entry.id,
        digest=scope.digest,
        state=entry.state(now_s),
        project=scope.project,
        submitter=entry.study.submitter,
        purpose=scope.purpose,
        run=entry.study.run,
        claimed_by_centre=list(CLAIMS),
        dataset=scope.dataset,
        columns=scope.columns,
        protection=protection,
        kind=scope.kind,
        name=entry.name,
        discloses=None if is_app else "; ".join(DISCLOSES[kind] for kind in kinds_in(scope.settings)) or None,
        app=scope.app,
        settings=scope.settings,
        holdout=scope.holdout,
        only_tests=scope.only_tests,
        mapping=scope.mapping,
        min_cell=None if scope.mapping is None else scope.min_cell or DEFAULT_MIN_CELL,
        row_rule=None if is_app else _describe_row_rule(entry),
        held_by=() if entry.own_state(now_s) == "approved" else entry.held_by,
        unconfirmed=entry.unconfirmed,
        reasons=tuple(reasons.of_study(entry, policy, now_s)),
        not_covered=[*entry.gaps, entry.hold.gap] if entry.hold else list(entry.gaps),
        first_requested=timestamp(entry.first_s),
        last_requested=timestamp(entry.last_s),
        decided=timestamp(decision.at_s) if decision else None,
        until=timestamp(decision.until_s) if decision else None,
        reason=decision.reason if decision else "",
    )
