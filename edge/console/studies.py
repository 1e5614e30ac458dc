"""The list of studies, a study's page, and the owner's decisions.

Rejecting and revoking read no data, so that they work at once, and also if the review fails.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import shlex
import time
import urllib.parse
from collections.abc import Callable, Sequence

from fastapi import APIRouter, HTTPException, Request, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import HTMLResponse, RedirectResponse

from edge.console import assumptions, file_names, page, reviews, worker
from edge.home import Home
from edge.owner.approvals import binding, decisions, history, removed_datasets, states, store
from edge.owner.approvals.records import Assessment
from edge.owner.approvals.summary import StudySummary
from edge.owner.egress import withheld
from edge.shell import owner_command
from fl.config.time_windows import find_zone
from fl.errors import ConfigError, FLError, InputError
from fl.policy.loader import Policy
from fl.web.forms import StaleFormError

router = APIRouter()

SUGGESTED_VALIDITY = datetime.timedelta(days=90)
FIELD_NAMES = {"--until": "the last valid day", "--reason": "the reason"}
"""The form's name for each option that an error of ``decisions`` mentions."""


@router.get("/")
async def list_studies(request: Request) -> Response:
    """Show the waiting studies, those that may run, and the past ones."""
    entries = await run_in_threadpool(store.entries, page.home_of(request))
    studies = await _describe_states(request, entries)
    others = [study for study in studies if not study.is_awaited]
    return page.render(
        request,
        "studies.html",
        policy=page.policy_of(request),
        waiting=[study for study in studies if study.is_awaited],
        permitted=[study for study in others if study.may_run],
        undecided=[study for study in others if study.state == "pending"],
        past=[study for study in others if not study.may_run and study.state != "pending"],
    )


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
    headers = file_names.attachment(request, "review", entry.id, suffix="html")
    return HTMLResponse(html.encode(errors="backslashreplace"), headers=headers)


@router.post("/studies/{study_id}/approve")
async def approve(request: Request, study_id: str) -> Response:
    """Approve the study that was shown."""
    entry = await _find(request, study_id)
    home = page.home_of(request)
    form = request.state.form
    form.check(assumptions.of_decision(home, entry))  # before the slow count; the worker checks again under a lock
    try:
        changes = await worker.call(request, reviews.approve, home, entry.scope.digest, form, decider(request))
    except FLError as err:
        return await _study_page(request, study_id, has_review=True, refusal=err)
    if changes:
        raise StaleFormError(changes)
    return RedirectResponse(f"/studies/{study_id}/decision", 303)


@router.post("/studies/{study_id}/reject")
async def reject(request: Request, study_id: str) -> Response:
    """Reject the study that was shown."""
    return await _decide(request, study_id, decisions.reject, page.entered(request).get("reason", ""))


@router.post("/studies/{study_id}/revoke")
async def revoke(request: Request, study_id: str) -> Response:
    """Revoke the approval that was shown."""
    return await _decide(request, study_id, decisions.revoke, page.entered(request).get("reason", ""))


@router.post("/studies/{study_id}/lift")
async def lift(request: Request, study_id: str) -> Response:
    """Stop holding the studies that are related to the one that was shown."""
    return await _decide(request, study_id, decisions.lift)


@router.post("/studies/{study_id}/settle")
async def settle(request: Request, study_id: str) -> Response:
    """Settle a removed dataset that a review warns about."""
    await _find(request, study_id)
    home = page.home_of(request)
    name = page.entered(request).get("dataset", "")
    async with request.app.state.form_lock:
        request.state.form.check(assumptions.of_removed_dataset(home, name))
        try:
            await run_in_threadpool(removed_datasets.settle, home, name, by=decider(request))
        except FLError as err:
            return await _study_page(request, study_id, has_review=False, refusal=err)
    return RedirectResponse(f"/studies/{study_id}?{urllib.parse.urlencode({'settled': name})}", 303)


async def _decide(request: Request, study_id: str, decide: Callable[..., None], *values: str) -> Response:
    entry = await _find(request, study_id)
    home = page.home_of(request)

    def check(stored: store.Entry) -> None:
        request.state.form.check(assumptions.of_decision(home, stored))

    check(entry)  # first, because a stale form would otherwise get the error of an impossible decision
    try:
        await run_in_threadpool(decide, home, page.policy_of(request), entry, *values, by=decider(request), check=check)
    except StaleFormError:
        raise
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
    study = review.summary if review else (await _describe_states(request, [entry]))[0]
    steps = [] if review else await run_in_threadpool(history.of_study, home, entry.id)
    settled = request.query_params.get("settled", "")
    today = datetime.datetime.now(find_zone(policy.hours.time_zone)).date()
    until = str(today + SUGGESTED_VALIDITY)
    command = ""
    if review and store.pinned_key(home):
        command = _signing_command(home, entry, until, review)
    return page.render(
        request,
        "study.html",
        status=_status(refusal),
        study=study,
        history=steps,
        is_lifted=bool(steps) and steps[-1].outcome == history.LIFTED,
        related=await _related(request, entry),
        settled=settled if settled in removed_datasets.settled(home) else "",
        removed={name: assumptions.of_removed_dataset(home, name) for name in review.removed_datasets}
        if review
        else {},
        has_approval=entry.own_state(time.time()) == "approved",
        has_hold=store.is_remembered(home, entry),
        notices=await run_in_threadpool(_notices, home, entry.id),
        decision=entry.decision,
        path=f"/studies/{study_id}",
        assumed=assumptions.of_decision(home, entry),
        policy=policy,
        review=review,
        review_error=review_error,
        refusal=refusal and _in_form_terms(refusal),
        typed={"until": until, "reason": ""} | page.entered(request),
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


async def _related(request: Request, entry: store.Entry) -> list[StudySummary]:
    if not entry.is_blocked:
        return []
    entries = await run_in_threadpool(store.entries, page.home_of(request))
    return await _describe_states(request, states.related(entry, entries))


def _notices(home: Home, study_id: str) -> list[str]:
    with contextlib.suppress(FLError):  # an unreadable log must not hide the study
        return withheld.notices(home, study_id)
    return []


def decider(request: Request) -> str:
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
    if isinstance(refusal, binding.ChangedError):
        return 409
    return 400 if isinstance(refusal, InputError) else 503


def _in_form_terms(error: FLError) -> FLError:
    text = error.message
    for option, field in FIELD_NAMES.items():
        text = text.replace(option, field)
    return FLError(text, hint=error.hint)


@dataclasses.dataclass(frozen=True, slots=True)
class _CachedAssessment:
    """An assessment, which is valid while its inputs stay the same."""

    inputs: object
    assessment: Assessment | None


async def _describe_states(request: Request, entries: Sequence[store.Entry]) -> list[StudySummary]:
    """Return the studies' states today. If the worker fails, they are those of their last requests.

    A worker makes the assessments, because they read data.
    """
    home = page.home_of(request)
    policy = page.policy_of(request)
    cached: dict[str, _CachedAssessment] = request.app.state.assessments
    files = states.inputs_digest(home)
    due = states.to_assess(home, entries)
    inputs = {entry.scope.digest: (files, dataclasses.replace(entry, last_s=0.0)) for entry in due}

    def is_valid(digest: str) -> bool:
        return digest in cached and cached[digest].inputs == inputs[digest]

    if outdated := [entry for entry in due if not is_valid(entry.scope.digest)]:
        with contextlib.suppress(FLError):  # the owner must still be able to find a study and revoke it
            assessed = await worker.call(request, _assess, home, outdated)
            for digest in (entry.scope.digest for entry in outdated):
                cached[digest] = _CachedAssessment(inputs[digest], assessed.get(digest))
    assessments = {digest: cached[digest].assessment for digest in inputs if is_valid(digest)}
    return await run_in_threadpool(states.summaries, home, policy, entries, assessments)


def _assess(home: Home, entries: Sequence[store.Entry]) -> dict[str, Assessment]:
    return states.assess(home, Policy.from_file(home.policy), entries)
