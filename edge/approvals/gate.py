"""Checks each request against the owner's decisions. The runner calls it after the limits that nobody can approve."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Literal

from edge.approvals import _base, store
from edge.approvals.scope import Scope, task_settings
from edge.approvals.store import Entry, Standing, StoreFullError
from fl.config import to_dict
from fl.data import _row_rule
from fl.errors import ConfigError, FLError, NotNowError, RefusedError, StorageError
from fl.flower import signing
from fl.policy import _selections
from fl.policy._request import is_fit_request
from fl.protocol._causes import Cause, with_cause
from fl.protocol.approval import PENDING, probe_interval_s
from fl.protocol.protection import MinimumProtection
from fl.tasks.columns import columns_of

if TYPE_CHECKING:
    from edge.datasets import Dataset
    from edge.home import Home
    from edge.request import SiteRequest
    from fl.policy.loader import Policy

MAX_NAME_CHARS, MAX_GAP_CHARS, MAX_CACHED_SIGNERS = 200, 2000, 64

_MAX_GAPS = 100

_signers: dict[tuple[str, str | None], list[str]] = {}
"""The keys that signed a bundle, by its digest and task."""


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
    row_rule: Literal["terms"] | None = None
    """The approved study's ``Scope.row_rule``."""


def decide(
    home: Home,
    policy: Policy,
    request: SiteRequest,
    dataset: Dataset,
    gaps: Sequence[str],
    *,
    idle_gaps: Sequence[str] = (),
    now_s: float | None = None,
    undeclared: Sequence[_selections.Selection] = (),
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

    Raises:
        NotNowError: While the study is pending, or after its approval has expired.
        RefusedError: If the owner rejected or revoked it, or the request is less protected than the centre declared.
        StorageError: If a pending study cannot be stored.
    """
    now_s = time.time() if now_s is None else now_s
    gaps = [*gaps, *(f"{it.description}, which is not declared" for it in undeclared[:_MAX_GAPS])]
    scope, needs_approval = scope_of(request, dataset.name), bool(gaps) or policy.approvals.every_study
    if policy.controls_selections and request.job:
        scope = _bound(scope, request, dataset)
    standing: Standing = "pending" if needs_approval else "allowed"
    needs_holdout = any(it.key == _selections.HOLDOUT for it in undeclared)
    entry = _register(home, request, scope, standing, gaps, now_s, idle_gaps, needs_holdout=needs_holdout)
    state = entry.state(now_s)
    if entry.decision and state in ("rejected", "revoked"):
        reason = f": {entry.decision.reason}" if entry.decision.reason else ""
        raise RefusedError(f"the owner {state} study {entry.id}{reason}", code="study_refused")
    if entry.decision and state == "approved":
        return Approval(
            id=entry.id,
            is_approved=True,
            columns=entry.scope.columns,
            until_s=entry.decision.until_s,
            row_rule=entry.scope.row_rule,
        )
    if needs_approval:
        again = ", whose approval has expired" if entry.decision else ""
        why = f": {_selections.explain(undeclared)}" if undeclared else ""
        retry_s = now_s + probe_interval_s(now_s - entry.first_s)  # for a centre that does not back off itself
        reason = with_cause(f"{PENDING} of study {entry.id}{again}{why}", Cause.APPROVAL)
        raise NotNowError(reason, until_s=retry_s, code="approval_pending")
    return Approval(id=entry.id, is_approved=False)


def keep_for_review(home: Home, request: SiteRequest, dataset: str, reason: str) -> str:
    """Store code that a site without approvals refused, and return the study's id; empty if it cannot be stored."""
    try:
        return _register(home, request, scope_of(request, dataset), "refused", [reason], time.time()).id
    except FLError:
        return ""


def is_signed(request: SiteRequest, trusted_keys: Collection[str]) -> bool:
    """Return whether one of these keys has signed all files of the request's bundle."""
    if not trusted_keys or (request.is_run_file and request.job is None):
        return False
    task = _task_name(request) if request.is_run_file else None
    if (request.app_digest, task) not in _signers:
        if len(_signers) >= MAX_CACHED_SIGNERS:
            _signers.clear()
        try:
            _signers[request.app_digest, task] = signing.signers(_files_of(request), task)
        except RefusedError:
            return False
    return any(key in trusted_keys for key in _signers[request.app_digest, task])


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
            if not protection.is_met_by(job.request):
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
                row_rule=_row_rule.BY_TERM if _row_rule.nullable_in_task(job.task) else None,
            )
            if base := _base.of_request(request):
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
    selections = _selections.selections_of(request.job.task, request.split)
    return dataclasses.replace(
        scope,
        mapping=to_dict(dataset.task),
        holdout=next((it.value for it in selections if it.key == _selections.HOLDOUT), None),
        min_cell=request.min_cell or (1 if is_fit_request(request.job.request) else None),
    )


def _register(
    home: Home,
    request: SiteRequest,
    scope: Scope,
    standing: Standing,
    gaps: Sequence[str],
    now_s: float,
    idle_gaps: Sequence[str] = (),
    *,
    needs_holdout: bool = False,
) -> Entry:
    """Return the stored study that a request belongs to, after adding or updating it."""

    def applies(entry: Entry) -> bool:
        state = entry.state(now_s)
        if entry.scope.row_rule != scope.row_rule and state not in ("approved", "rejected", "revoked"):
            return False  # only a decision keeps a study under the old rule
        if entry.scope.mapping == scope.mapping or state in ("rejected", "revoked"):
            return True
        # An approval under another policy version stays valid, but has never allowed an unlisted holdout.
        return state == "approved" and None in (entry.scope.mapping, scope.mapping) and not needs_holdout

    def precedence(entry: Entry) -> tuple[bool, ...]:
        state, is_same = entry.state(now_s), entry.scope.digest == scope.digest
        is_blocked = state in ("rejected", "revoked")
        return is_same and (is_blocked or state == "approved"), is_blocked, state == "approved", is_same

    gaps = tuple(gap[:MAX_GAP_CHARS] for gap in gaps)
    known = max(filter(applies, store.matching(home, scope)), key=precedence, default=None)
    if known is None:
        older = dataclasses.replace(scope, row_rule=None)
        if scope.row_rule and (decision := store.read_decision(home, older)) and decision.verdict != "approved":
            scope = older  # a rejection outlasts the loss of its study's file
        entry = Entry(
            scope=scope,
            study=request.study,
            name=_name_of(request),
            standing=standing,
            gaps=gaps,
            first_s=now_s,
            last_s=now_s,
            decision=store.read_decision(home, scope),  # the study's own file may have been lost
        )
        try:
            store.add(home, entry, request.bundle)
        except (StoreFullError, StorageError):
            if standing != "allowed" and entry.decision is None:
                raise
        store._delete_superseded(home, entry)
        return entry
    if kept := [gap for gap in idle_gaps if gap in known.gaps]:
        standing, gaps = "pending", (*gaps, *kept)
    entry = dataclasses.replace(known, study=request.study, standing=standing, gaps=gaps, last_s=now_s)
    with contextlib.suppress(StorageError):  # the decision does not depend on these writes
        store.keep_code(home, scope, request.bundle)
        if (known.study, known.standing, known.gaps) != (entry.study, standing, gaps):
            store.update(home, entry)
            store._delete_superseded(home, entry)
        elif now_s - known.last_s > store.TOUCH_INTERVAL_S or known.state(known.last_s) != known.state(now_s):
            store.touch(home, known.scope, now_s)
    return entry


def _name_of(request: SiteRequest) -> str:
    """Return the name of a request's task or app.

    Raises:
        RefusedError: If the owner could not review its code.
    """
    files = {} if request.is_builtin else _files_of(request)
    if request.is_run_file:
        return _task_name(request)[:MAX_NAME_CHARS]
    try:
        project = signing.project_of(files)
        return f"{project['tool']['flwr']['app']['publisher']}/{project['project']['name']}"[:MAX_NAME_CHARS]
    except (ConfigError, LookupError, TypeError) as err:
        raise RefusedError("the app's pyproject.toml does not name the app and its publisher") from err


def _task_name(request: SiteRequest) -> str:
    return str(request.job.task.get("name", "")) if request.job and isinstance(request.job.task, dict) else ""


def _files_of(request: SiteRequest) -> dict[str, bytes]:
    if hashlib.sha256(request.bundle).hexdigest() != request.app_digest:
        raise RefusedError(f"the app's bundle does not match the digest {request.app_digest[:64]}", code="app_digest")
    try:
        return signing.read_bundle(request.bundle)
    except ConfigError as err:
        raise RefusedError(err.message) from err
