"""The list of studies, a study's page, and the owner's decisions.

Rejecting and revoking read no data, so that they work at once, and also if the review fails.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import shlex
import time
from collections.abc import Callable

from fastapi import APIRouter, HTTPException, Request, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import HTMLResponse, RedirectResponse

from edge._console import page, reviews, worker
from edge._shell import owner_command
from edge.approvals import _binding, _waiting, decisions, store
from edge.approvals._summary import study_summary
from edge.egress import _withheld
from edge.home import Home
from fl.config.time_windows import find_zone
from fl.errors import ConfigError, FLError, InputError

router = APIRouter()

SUGGESTED_VALIDITY = datetime.timedelta(days=90)
FIELD_NAMES = {"--until": "the last valid day", "--reason": "the reason"}
"""The form's name for each option that an error of ``decisions`` mentions."""


@router.get("/")
async def list_studies(request: Request) -> Response:
    """Show the waiting studies, those that may run, and the past ones."""
    home = page.home_of(request)
    policy = page.policy_of(request)
    studies = [study_summary(entry, policy, time.time()) for entry in await _current_entries(request)]
    waiting_digests = {entry.scope.digest for entry in await run_in_threadpool(_waiting.awaited, home)}
    waiting_digests &= {study.digest for study in studies if study.needs_decision}
    others = [study for study in studies if study.digest not in waiting_digests]
    return page.render(
        request,
        "studies.html",
        policy=policy,
        waiting=[study for study in studies if study.digest in waiting_digests],
        permitted=[study for study in others if study.state in ("approved", "allowed")],
        undecided=[study for study in others if study.state == "pending"],
        past=[study for study in others if study.state not in ("approved", "allowed", "pending")],
    )


async def _current_entries(request: Request) -> list[store.Entry]:
    """Return the studies, after a worker has checked the approvals whose last request predates an edit."""
    home = page.home_of(request)
    entries = await run_in_threadpool(store.entries, home)
    files = _binding.files_digest(home)
    approved = (entry for entry in entries if entry.own_state(time.time()) == "approved")
    outdated = {entry.scope.digest: entry.decision for entry in approved if entry.notes.files != files}
    exceeded: dict[str, float | None]
    checked, exceeded = getattr(request.app.state, "checked_approvals", (None, {}))
    if outdated and checked != (files, outdated):
        exceeded = {}
        with contextlib.suppress(FLError):  # the owner must still be able to find a study and revoke it
            exceeded = await worker.call(request, reviews.exceeded, home)
            request.app.state.checked_approvals = (files, outdated), exceeded
    for index, entry in enumerate(entries):
        if entry.scope.digest in outdated and entry.scope.digest in exceeded:
            notes = dataclasses.replace(entry.notes, exceeded_s=exceeded[entry.scope.digest])
            entries[index] = dataclasses.replace(entry, notes=notes)
    return entries


@router.get("/studies/{study_id}")
async def show(request: Request, study_id: str) -> Response:
    """Show a study's review, and the decisions that are possible."""
    return await _study_page(request, study_id, has_review=True)


@router.get("/studies/{study_id}/decision")
async def show_decision(request: Request, study_id: str) -> Response:
    """Show a study's state without its review."""
    return await _study_page(request, study_id, has_review=False)


@router.get("/studies/{study_id}/review.html")
async def download(request: Request, study_id: str) -> Response:
    """Send the printable review as a file."""
    entry = await _find(request, study_id)
    html = await worker.call(request, reviews.printable, page.home_of(request), entry.scope.digest)
    headers = {"Content-Disposition": f'attachment; filename="review-{entry.id}.html"'}
    return HTMLResponse(html.encode(errors="backslashreplace"), headers=headers)


@router.post("/studies/{study_id}/approve")
async def approve(request: Request, study_id: str) -> Response:
    """Approve the study that was shown."""
    entry = await _find(request, study_id)
    form = request.state.form
    approval = reviews.Approval(
        by=_decider(request),
        until=form.get("until", ""),
        shown=form.get("shown", ""),
        fingerprint=form.get("fingerprint", ""),
        accepted_fields=[name for name, value in form.items() if value == "accepted"],
    )
    try:
        _binding.check(entry, approval.shown)  # before the slow count; decisions.approve checks again under a lock
        await worker.call(request, reviews.approve, page.home_of(request), entry.scope.digest, approval)
    except FLError as err:
        return await _study_page(request, study_id, has_review=True, refusal=err)
    return RedirectResponse(f"/studies/{study_id}/decision", 303)


@router.post("/studies/{study_id}/reject")
async def reject(request: Request, study_id: str) -> Response:
    """Reject the study that was shown."""
    return await _decide(request, study_id, decisions.reject, request.state.form.get("reason", ""))


@router.post("/studies/{study_id}/revoke")
async def revoke(request: Request, study_id: str) -> Response:
    """Revoke the approval that was shown."""
    return await _decide(request, study_id, decisions.revoke, request.state.form.get("reason", ""))


@router.post("/studies/{study_id}/lift")
async def lift(request: Request, study_id: str) -> Response:
    """Stop holding the studies that are related to the one that was shown."""
    return await _decide(request, study_id, decisions._lift)


@router.post("/studies/{study_id}/settle")
async def settle(request: Request, study_id: str) -> Response:
    """Settle a removed dataset that a review warns about."""
    await _find(request, study_id)
    name = request.state.form.get("dataset", "")
    try:
        await worker.call(request, reviews.settle, page.home_of(request), name, _decider(request))
    except FLError as err:
        return await _study_page(request, study_id, has_review=False, refusal=err)
    return RedirectResponse(f"/studies/{study_id}", 303)


async def _decide(request: Request, study_id: str, decide: Callable[..., None], *values: str) -> Response:
    entry = await _find(request, study_id)
    form = request.state.form
    shown = form.get("shown", "")
    arguments = (page.home_of(request), page.policy_of(request), entry, *values)
    try:
        _binding.check(entry, shown)
        await run_in_threadpool(decide, *arguments, by=_decider(request), shown=shown)
    except FLError as err:
        return await _study_page(request, study_id, has_review=False, refusal=err)
    return RedirectResponse(f"/studies/{study_id}/decision", 303)


async def _study_page(request: Request, study_id: str, *, has_review: bool, refusal: FLError | None = None) -> Response:
    home = page.home_of(request)
    entry = await _find(request, study_id)
    policy = page.policy_of(request)
    review = None
    review_error = None
    if has_review:
        try:
            review = await worker.call(request, reviews.render, home, entry.scope.digest)
        except FLError as err:
            review_error = err
    today = datetime.datetime.now(find_zone(policy.hours.time_zone)).date()
    until = str(today + SUGGESTED_VALIDITY)
    command = ""
    if review and store.pinned_key(home):
        command = _signing_command(home, entry, until, review)
    return page.render(
        request,
        "study.html",
        status=_status(refusal),
        study=review.summary if review else study_summary(entry, policy, time.time()),
        has_approval=entry.own_state(time.time()) == "approved",
        has_hold=store._is_remembered(home, entry),
        notices=await run_in_threadpool(_notices, home, entry.id),
        decision=entry.decision,
        path=f"/studies/{study_id}",
        shown=_binding.stamp(entry),
        policy=policy,
        review=review,
        review_error=review_error,
        refusal=refusal and _in_form_terms(refusal),
        typed={"until": until, "reason": ""} | (request.state.form if refusal else {}),
        today=today,
        command=command,
        has_task_pods=home.site().pods is not None,
        max_reason_chars=decisions.MAX_REASON_CHARS,
    )


async def _find(request: Request, study_id: str) -> store.Entry:
    try:
        return await run_in_threadpool(store.find, page.home_of(request), study_id)
    except ConfigError:
        raise HTTPException(404, "this site has no such study; a newer request may have replaced it") from None


def _notices(home: Home, study_id: str) -> list[str]:
    with contextlib.suppress(FLError):  # an unreadable log must not hide the study
        return _withheld.notices(home, study_id)
    return []


def _decider(request: Request) -> str:
    return f"{request.state.session.name} (console)"


def _signing_command(home: Home, entry: store.Entry, until: str, review: reviews.RenderedReview) -> str:
    options = ["--home", str(home.path.absolute()), "--reviewed", review.reviewed, "--until", until]
    if review.risks:
        options.append("--accept-risk")
    command = f"fl site study approve {entry.id} {shlex.join(options)}"
    wrapped = owner_command(command, has_stdin=True)
    if wrapped == command:
        return f"{command} --key KEY_FILE"
    return f"{wrapped} --key /dev/stdin < KEY_FILE"  # so that the key is never stored in the pod


def _status(refusal: FLError | None) -> int:
    if refusal is None:
        return 200
    if isinstance(refusal, _binding.ChangedError):
        return 409
    return 400 if isinstance(refusal, InputError) else 503


def _in_form_terms(error: FLError) -> FLError:
    text = error.message
    for option, field in FIELD_NAMES.items():
        text = text.replace(option, field)
    return FLError(text, hint=error.hint)
