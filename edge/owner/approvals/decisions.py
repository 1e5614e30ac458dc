"""The owner's decisions: approve a study until a date, reject it, or revoke an approval. Each is logged first."""

from __future__ import annotations

import dataclasses
import datetime
import json
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from edge.home import Home
from edge.owner import egress
from edge.owner.approvals import binding, held_studies, history, store, study_code
from edge.owner.approvals.records import Coverage
from edge.owner.approvals.store import Decision, Entry
from edge.owner.egress.entries import describe_owner
from fl.config.lines import is_one_line
from fl.config.time_windows import find_zone
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.signatures import PINNED
from fl.protocol.protection import MinimumProtection
from fl.secagg.identity import Identity
from fl.system.text import one_line

if TYPE_CHECKING:
    from edge.owner.approvals.people_counts import People

MAX_REASON_CHARS = 160
"""The centre keeps 256 characters of a refusal, which also names the site and the study."""


def approve(
    home: Home,
    policy: Policy,
    entry: Entry,
    until: str,
    key: Identity | None = None,
    *,
    accept_risk: bool = False,
    by: str = "",
    check: binding.Check | None = None,
    people: People | None = None,
    reviewed: str | None = None,
) -> None:
    """Approve a study.

    Args:
        home: The site's state directory.
        policy: The owner's policy.
        entry: The study.
        until: The last valid day, or a date and time, in ISO 8601; by default in the policy's time zone.
        key: The private key of the policy, if the site has pinned one.
        accept_risk: Approve despite the review's risks, which the log then names.
        by: Who decides; by default the operating system's user.
        check: Called with the stored study while no other decision can be made; it raises to refuse this one.
        people: The study's counts, if the caller has just made them.
        reviewed: The token of the gaps and the dataset that the review showed. By default, they are those of the last
            ``fl site study show``, or else of the last request. The approval is refused if it would cover more.

    Raises:
        ConfigError: If approvals are off, the date or the key is invalid, the code cannot be reviewed, or a warning
            was not accepted.
        StorageError: If the decision cannot be logged or written.
    """
    _check_enabled(policy, entry)
    end = _expiry(until, find_zone(policy.hours.time_zone))
    if entry.scope.app:
        study_code.read_code(home, entry.scope.app)
    pinned = store.pinned_key(home)
    if pinned and (key is None or key.public != pinned):
        raise ConfigError(
            f"this site accepts only approvals that are signed by the key in {home.path / PINNED}",
            hint="pass the private key that signs the policy: --key FILE",
        )
    coverage = _reviewed_coverage(home, policy, entry, reviewed)
    people = people or _count_people(home, policy, entry)
    if people.risks and not accept_risk:
        raise ConfigError(
            f"study {entry.id} {people.warning}",
            hint=f"see fl site study show {entry.id}; to approve it anyway, add --accept-risk",
        )
    risks = [risk.sentence for risk in people.risks]
    decision = Decision(verdict="approved", at_s=time.time(), until_s=int(end.timestamp()), coverage=coverage)
    decision = decision.signed(entry.scope, key) if key else decision
    _record(home, entry, decision, end.isoformat(timespec="seconds"), risks=risks, key=key, by=by, check=check)


def reject(
    home: Home, policy: Policy, entry: Entry, reason: str, *, by: str = "", check: binding.Check | None = None
) -> None:
    """Block a study, even if the policy covers it, and hold related studies. The centre receives the reason.

    ``by`` and ``check`` are as for ``approve``.

    Raises:
        ConfigError: If approvals are off, or the reason is empty or too long.
        StorageError: If the decision cannot be logged or written.
    """
    _check_enabled(policy, entry)
    if not reason.strip():
        raise ConfigError("--reason is empty", hint="state why, so that the researcher can change the study")
    decision = Decision(verdict="rejected", at_s=time.time(), reason=_checked_reason(reason))
    _record(home, entry, decision, by=by, check=check)


def revoke(
    home: Home, policy: Policy, entry: Entry, reason: str = "", *, by: str = "", check: binding.Check | None = None
) -> None:
    """Withdraw an approval, block the study, and hold related studies.

    ``by`` and ``check`` are as for ``approve``.

    Raises:
        ConfigError: If approvals are off, the study was not approved, or the reason is too long.
        StorageError: If the decision cannot be logged or written.
    """
    _check_enabled(policy, entry)
    if entry.decision is None or entry.decision.verdict != "approved":
        raise ConfigError(
            f"study {entry.id} is {entry.state(time.time())}, so it has no approval to revoke",
            hint=f"to block it: fl site study reject {entry.id} --reason TEXT",
        )
    decision = Decision(verdict="revoked", at_s=time.time(), reason=_checked_reason(reason))
    _record(home, entry, decision, by=by, check=check)


def lift(home: Home, policy: Policy, entry: Entry, *, by: str = "", check: binding.Check | None = None) -> None:
    """Let the policy decide again on the studies that are related to a rejected or revoked one, which stays blocked."""
    _check_enabled(policy, entry)
    with binding.deciding(home, entry, check):
        if not store.is_remembered(home, entry):
            hint = "name a rejected or revoked study; fl site study list shows which ones hold others"
            if entry.held_by:
                hint = f"name the study that holds it: fl site study lift {entry.held_by[0]}"
            raise ConfigError(f"study {entry.id} holds no related studies", hint=hint)
        egress.record_decision(home, history.LIFTED, entry.study, dataset=entry.scope.dataset, study_id=entry.id, by=by)
        store.forget(home, entry.scope)


def _count_people(home: Home, policy: Policy, entry: Entry) -> People:
    from edge.owner.approvals import people_counts  # imports the tasks

    return people_counts.count(home, policy, entry)


def _reviewed_coverage(home: Home, policy: Policy, entry: Entry, reviewed: str | None) -> Coverage:
    from edge.owner import datasets  # these import the tasks
    from edge.owner.approvals import coverage, dataset_identity

    datasets.declared(home)  # an invalid file would hide the gaps
    dataset_identity.observe(home)
    need = coverage.of_study(home, policy, entry)
    if reviewed is None:
        changes = coverage.unseen(home, store.find(home, entry.scope.digest), need)
    else:
        changes = [] if reviewed == need.coverage.token else ["its gaps or its dataset differ"]
    if changes:
        raise binding.ChangedError(
            f"study {entry.id} has changed since it was shown or requested: {study_code.visible(changes[0][:200])}",
            hint=f"read its review, and approve it again: fl site study show {entry.id}",
        )
    return need.coverage


def _check_enabled(policy: Policy, entry: Entry) -> None:
    if not policy.approvals.enabled:
        allow = f", or add {entry.scope.app} to apps.allow" if entry.scope.app else ""
        raise ConfigError(
            "approvals are off in this site's policy, so the decision would have no effect",
            hint=f"set approvals.enabled = true in the policy{allow}",
        )


def _checked_reason(reason: str) -> str:
    reason = one_line(reason)
    if len(reason) > MAX_REASON_CHARS or not is_one_line(reason):
        raise ConfigError(f"--reason must be at most {MAX_REASON_CHARS} printable characters", hint="shorten it")
    return reason


def _expiry(until: str, zone: datetime.tzinfo) -> datetime.datetime:
    try:
        end = datetime.datetime.fromisoformat(until)
        if len(until) <= len("2030-12-31"):
            end = end.replace(hour=23, minute=59, second=59)
        end = end.replace(tzinfo=end.tzinfo or zone).astimezone(zone)
        has_passed = end.timestamp() <= time.time()
    except (ValueError, OverflowError) as err:
        raise ConfigError(
            f"--until is {until[:40]!a}, must be a date", hint="such as 2030-12-31 or 2030-12-31T18:00"
        ) from err
    if has_passed:
        raise ConfigError(f"--until is {until}, which has passed", hint="choose a later date")
    return end


def _record(
    home: Home,
    entry: Entry,
    decision: Decision,
    until: str = "",
    *,
    risks: Sequence[str] = (),
    key: Identity | None = None,
    by: str,
    check: binding.Check | None,
) -> None:
    decision = dataclasses.replace(decision, by=by or describe_owner("")["user"])
    with binding.deciding(home, entry, check):
        _log(home, entry, decision, until, risks=risks)
        if decision.verdict != "approved":  # first, because a hold counts only together with its decision
            store.remember(home, entry)
        store.write_decision(home, entry.scope, decision)
        if decision.verdict == "approved":
            held_studies.release(home, entry.scope.digest, entry.hold, key)


def _log(home: Home, entry: Entry, decision: Decision, until: str, *, risks: Sequence[str]) -> None:
    scope = entry.scope
    own_keys = ("project", "purpose", "dataset", "kind", "app", "settings", "columns", "protection")
    bound = [(key, value) for key, value in json.loads(scope.text).items() if value and key not in own_keys]
    egress.record_decision(
        home,
        decision.verdict,
        entry.study,
        app=scope.app,
        dataset=scope.dataset,
        columns=scope.columns,
        reason=decision.reason,
        until=until,
        study_id=entry.id,
        by=decision.by,
        risks=risks,
        protection=scope.protection and MinimumProtection.decode(scope.protection).describe(),
        settings=[
            f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in (*scope.settings.items(), *bound)
        ],
    )
