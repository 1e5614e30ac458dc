"""Checks each request against the owner's decisions. The runner calls it after the limits that nobody can approve."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from edge.owner.approvals import (
    binding,
    bundle,
    coverage,
    dataset_identity,
    held_studies,
    only_testing,
    policy_gaps,
    sent_base,
    store,
)
from edge.owner.approvals.coverage import Need
from edge.owner.approvals.records import Notes, Standing
from edge.owner.approvals.scope import Scope, task_settings
from edge.owner.approvals.store import Entry, StoreFullError
from fl.causes import Cause
from fl.config import to_dict
from fl.data import row_rule
from fl.errors import ConfigError, FLError, NotNowError, RefusedError, StorageError
from fl.policy import row_selections
from fl.policy.request import is_fit_request
from fl.protocol.approval import PENDING, UNMASKED_RESULTS, probe_interval_s
from fl.protocol.protection import MinimumProtection
from fl.tasks.registry.columns import columns_of

if TYPE_CHECKING:
    from edge.home import Home
    from edge.owner.datasets import Dataset
    from edge.request import SiteRequest
    from fl.policy.loader import Policy

MAX_GAP_CHARS = 2000

_MAX_GAPS = 100
_MAX_WAITING_RUNS = 20


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Approval:
    """Permission to answer a request."""

    id: str
    """The study's id."""
    is_approved: bool
    """Whether the owner approved the study; otherwise the policy covers it."""
    columns: tuple[str, ...] | None = ()
    """The columns that the owner approved; ``None`` if the study's code chooses them."""
    until_s: float | None = None
    """The Unix time at which the owner's approval expires."""
    digest: str = dataclasses.field(default="", compare=False)
    """The study's digest."""
    cohorts: tuple[str, ...] = ()
    """See ``DataAccess.approved_cohorts``."""


def decide(
    home: Home,
    policy: Policy,
    request: SiteRequest,
    dataset: Dataset,
    gaps: Sequence[str],
    *,
    idle_gaps: Sequence[str] = (),
    now_s: float | None = None,
    undeclared: Sequence[row_selections.Selection] = (),
    is_repeat: bool = False,
) -> Approval:
    """Return the permission for a request, and store its study for the owner.

    Args:
        home: The site's state directory.
        policy: The owner's policy.
        request: The request.
        dataset: The dataset that it would read.
        gaps: Why the policy does not cover it; empty if it does.
        idle_gaps: Gaps that concern only other requests of the study. A stored study keeps them, but gains none.
        now_s: The current Unix time.
        undeclared: The selections that need an approval.
        is_repeat: Whether the request was admitted before. The decision is the same, but nothing is written.

    Raises:
        NotNowError: While the study is pending, as when its approval has expired or does not cover a gap.
        RefusedError: If the owner rejected or revoked it, or the request is less protected than the centre declared.
        StorageError: If a pending study cannot be stored.
    """
    now_s = time.time() if now_s is None else now_s
    scope = scope_of(request, dataset.name)
    if request.job:
        scope = _bound(scope, request, dataset)
    tested_model = only_testing.tested_model(request) if scope.only_tests else ""
    gaps = [*gaps, *policy_gaps.of_selections(undeclared, dataset)]
    history = dataset_identity.peek(home) if is_repeat else dataset_identity.current(home)
    need = coverage.of_gaps(home, [*gaps, *idle_gaps], dataset.name, history)
    needs_approval = bool(gaps) or policy.approvals.every_study
    needs_holdout = any(it.key == row_selections.HOLDOUT for it in undeclared)
    known = _find(home, scope, need, now_s, needs_holdout=needs_holdout)
    standing: Standing = "pending" if needs_approval else "allowed"
    if known and (kept := [gap for gap in idle_gaps if gap in known.gaps]):
        standing = "pending"
        gaps += kept
    entry = _as_requested(known or _new(home, request, scope, now_s), request, standing, gaps, now_s)
    entry = _with_findings(home, entry, request, need, now_s)
    if not is_repeat:
        _save(home, known, entry, request.bundle)
    state = entry.state(now_s)
    if entry.decision and state in ("rejected", "revoked"):
        reason = f": {entry.decision.reason}" if entry.decision.reason else ""
        refusal = RefusedError(f"the owner {state} study {entry.id}{reason}", code="study_refused")
        refusal.study = entry.id
        raise refusal
    if entry.decision and state == "approved":
        if tested_model:
            only_testing.claim(home, entry, tested_model)
        return Approval(
            id=entry.id,
            is_approved=True,
            columns=entry.scope.columns,
            until_s=entry.decision.until_s,
            digest=entry.scope.digest,
            cohorts=held_studies.released_cohorts(home, entry.scope.digest, store.pinned_key(home)),
        )
    is_exceeded = entry.own_state(now_s) == "approved"
    if needs_approval or is_exceeded or entry.held_by:
        again = ", whose approval has expired" if entry.decision else ""
        if is_exceeded:
            again = ", whose approval must be confirmed"
        is_unmasked = policy_gaps.UNMASKED in need.items and not entry.decision
        causes = [UNMASKED_RESULTS] if is_unmasked else []
        if undeclared:
            causes.append(row_selections.explain(undeclared))
        why = f": {'; '.join(causes)}" if causes else ""
        retry_s = now_s + probe_interval_s(now_s - entry.first_s)  # for a centre that does not back off itself
        reason = f"{PENDING} of study {entry.id}{again}{why}"
        cause = Cause.UNMASKED if is_unmasked else Cause.APPROVAL
        raise NotNowError(reason, until_s=retry_s, code="approval_pending", cause=cause, study=entry.id)
    return Approval(id=entry.id, is_approved=False, digest=entry.scope.digest)


def keep_for_review(home: Home, request: SiteRequest, dataset: str, reason: str) -> str:
    """Store code that a site without approvals refused, and return the study's id; empty if it cannot be stored."""
    try:
        now_s = time.time()
        scope = scope_of(request, dataset)
        known = _find(home, scope, None, now_s)
        entry = _as_requested(known or _new(home, request, scope, now_s), request, "refused", [reason], now_s)
        _save(home, known, entry, request.bundle)
    except FLError:
        return ""
    return entry.id


def scope_of(request: SiteRequest, dataset: str) -> Scope:
    """Compute a request's scope.

    Raises:
        RefusedError: If the request is invalid, too large, or less protected than the centre declared.
    """
    study, job = request.study, request.job
    scope = Scope(
        project=study.project,
        purpose=study.purpose,
        dataset=dataset,
        kind="Flower app",
        app=request.app_digest,
        settings=dict(request.run_config),
        columns=None,
        protection="",
    )
    try:
        if request.is_run_file:
            if job is None:
                raise RefusedError("the message is not a request of fedfleet")
            protection = MinimumProtection.decode(study.protection)
            if not protection.is_met_by(job.request, is_custom=not request.is_builtin):
                raise RefusedError(
                    f"the request is less protected than the centre declared: {protection.describe()}",
                    code="less_protected",
                )
            scope = dataclasses.replace(
                scope,
                kind="built-in task" if request.is_builtin else "custom task",
                app="" if request.is_builtin else request.app_digest,
                settings=task_settings(job.task),
                columns=columns_of(job.task),
                protection=json.dumps(to_dict(protection), sort_keys=True),
                row_rule=row_rule.BY_TERM if row_rule.nullable_in_task(job.task) else None,
                only_tests=study.only_tests or None,
            )
            if base := sent_base.of_request(request):
                scope = dataclasses.replace(scope, base=dataclasses.asdict(base))
        is_too_large = len(scope.text) > store.MAX_SCOPE_BYTES
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err
    except (TypeError, ValueError, AttributeError, RecursionError, OverflowError) as err:
        raise RefusedError("the request's settings are malformed") from err
    if is_too_large:
        raise RefusedError(f"the study's settings exceed {store.MAX_SCOPE_BYTES >> 20} MiB, so they cannot be reviewed")
    return scope


def _bound(scope: Scope, request: SiteRequest, dataset: Dataset) -> Scope:
    """Add what else decides disclosure. A fit whose centre states no output control may have none."""
    assert request.job
    selections = row_selections.selections_of(request.job.task, request.split)
    return dataclasses.replace(
        scope,
        mapping=to_dict(dataclasses.replace(dataset.task, encoding=None)),  # it changes no value's meaning
        holdout=next((it.value for it in selections if it.key == row_selections.HOLDOUT), None),
        min_cell=request.min_cell or (1 if is_fit_request(request.job.request) else None),
    )


def _find(home: Home, scope: Scope, need: Need | None, now_s: float, *, needs_holdout: bool = False) -> Entry | None:
    """Return the stored study that a request belongs to. ``need`` is ``None`` while approvals are off."""

    def applies(entry: Entry) -> bool:
        state = entry.own_state(now_s)
        if entry.scope.row_rule != scope.row_rule and state not in ("approved", "rejected", "revoked"):
            return False  # only a decision is worth keeping for a scope that states no row rule
        if entry.scope.mapping == scope.mapping or state in ("rejected", "revoked"):
            return True
        # An approval that binds no mapping stays valid, but has never allowed an unlisted holdout.
        return state == "approved" and None in (entry.scope.mapping, scope.mapping) and not needs_holdout

    def precedence(entry: Entry) -> tuple[bool, ...]:
        is_same = entry.scope.digest == dataclasses.replace(scope, dataset=entry.scope.dataset).digest
        is_approved = entry.own_state(now_s) == "approved"
        is_covered = is_approved and need is not None and not _excess(entry, need)
        return is_same and (entry.is_blocked or is_approved), entry.is_blocked, is_covered, is_approved, is_same

    candidates = store.matching(home, scope)
    if need:
        candidates += _under_former_names(home, scope, need, now_s)
    return max(filter(applies, candidates), key=precedence, default=None)


def _under_former_names(home: Home, scope: Scope, need: Need, now_s: float) -> Iterator[Entry]:
    """Yield the studies on which the owner decided before the dataset was renamed."""
    identity = dataset_identity.offered_as(need.history, scope.dataset)
    former_names = set(identity.names) - {scope.dataset} if identity else set()
    for name in sorted(former_names):
        for entry in store.matching(home, dataclasses.replace(scope, dataset=name)):
            is_approved = entry.own_state(now_s) == "approved"
            if entry.is_blocked or (is_approved and coverage.is_same_dataset(entry, need, coverage.of_approval(entry))):
                yield entry


def _excess(entry: Entry, need: Need) -> list[str]:
    return coverage.excess(entry, need.with_row_rule(entry), coverage.of_approval(entry))


def _new(home: Home, request: SiteRequest, scope: Scope, now_s: float) -> Entry:
    unstated = dataclasses.replace(scope, row_rule=None)
    if scope.row_rule and (decision := store.read_decision(home, unstated)) and decision.verdict != "approved":
        scope = unstated  # a rejection holds under any row rule, and outlasts the loss of its study's file
    return Entry(
        scope=scope,
        study=request.study,
        name=bundle.name_of(request),
        standing="pending",
        gaps=(),
        first_s=now_s,
        last_s=now_s,
        decision=store.read_decision(home, scope),  # the study's own file may have been lost
        notes=Notes(was_always_held=True),
    )


def _as_requested(entry: Entry, request: SiteRequest, standing: Standing, gaps: Sequence[str], now_s: float) -> Entry:
    texts = tuple(gap[:MAX_GAP_CHARS] for gap in gaps[:_MAX_GAPS])
    return dataclasses.replace(entry, study=request.study, standing=standing, gaps=texts, last_s=now_s)


def _with_findings(home: Home, entry: Entry, request: SiteRequest, need: Need, now_s: float) -> Entry:
    """Add whether the request exceeds the study's approval, and which related studies hold it."""
    is_exceeded = entry.own_state(now_s) == "approved" and _excess(entry, need)
    notes = Notes(
        gaps=sorted(need.items),
        dataset_id=need.coverage.dataset_id,
        path=need.coverage.path,
        app=request.app_digest,
        files=binding.files_digest(home),
        personalisation=_personalisation(request),
        exceeded_s=entry.decision.at_s if entry.decision and is_exceeded else None,
    )
    found = store.with_related(dataclasses.replace(entry, notes=notes), store.remembered(home))
    if found.state(now_s) not in ("pending", "expired"):
        return found
    runs = entry.notes.waiting_runs | {request.study.run: request.run_id}
    notes = dataclasses.replace(
        notes,
        was_always_held=entry.notes.was_always_held and bool(found.held_by),
        waiting_runs=dict([*runs.items()][-_MAX_WAITING_RUNS:]),
    )
    return dataclasses.replace(found, notes=notes)


def _personalisation(request: SiteRequest) -> str:
    training = request.job.training if request.job else None
    table = training.get("personalisation") if isinstance(training, dict) else None
    return str(table.get("method", ""))[: bundle.MAX_NAME_CHARS] if isinstance(table, dict) else ""


def _save(home: Home, known: Entry | None, entry: Entry, bundle: bytes) -> None:
    """Store a study if it is new or has changed. Only a study that needs a first decision must be stored."""
    now_s = entry.last_s
    if known is None:
        try:
            store.add(home, entry, bundle)
        except (StoreFullError, StorageError):
            if entry.state(now_s) != "allowed" and entry.decision is None:
                raise
        store.delete_superseded(home, entry)
        return
    with contextlib.suppress(StorageError):  # the decision does not depend on these writes
        store.keep_code(home, entry.scope, bundle)
        if any(getattr(known, key) != getattr(entry, key) for key in ("study", "standing", "gaps", "notes")):
            store.update(home, entry)
            store.delete_superseded(home, entry)
        elif now_s - known.last_s > store.TOUCH_INTERVAL_S or known.state(known.last_s) != known.state(now_s):
            store.touch(home, known.scope, now_s)
