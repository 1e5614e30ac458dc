"""API routes for runs: list, show, start, pause, stop, resume and compare; also the queue and resource usage."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, cast

from fastapi import APIRouter, Query, Request, Response
from fastapi import Path as InPath
from pydantic import BaseModel, ConfigDict, Field

from fl.config.toml import parse_toml
from fl.errors import InputError
from fl.projects import uploads
from fl.runfile import raw_tables
from server import journals
from server.actions.users import LOCAL, check_project
from server.api import run_output
from server.api.auth import CurrentUser, Operator, Viewer
from server.api.context import context_of
from server.api.errors import ForbiddenError
from server.api.idempotency import KeyField, KeyHeader, submit_once
from server.scheduler.states import ACTIVE
from server.settings.submission import Submission
from server.store.tables import Run
from server.views import usage as usages
from server.views.page import MAX_PAGE_SIZE, NotFoundError, Page, find_run
from server.views.run import queue as queues
from server.views.run import run_comparison, run_list
from server.views.run import runs as views
from server.views.run.rounds import RoundRow, Timeline, rounds, timeline
from server.views.run.run_tags import TagsAndNote
from server.views.site import datasets

router = APIRouter(tags=["runs"])

Name = Annotated[str, InPath(max_length=128, description="A run's name or number.")]
Limit = Annotated[int, Query(ge=1, le=MAX_PAGE_SIZE, description="Page size.")]
After = Annotated[str, Query(max_length=64, description="`next` of the previous page.")]
ResetState = Annotated[bool, Query(description="Let a site that lacks its state continue with an empty one.")]
Number = Annotated[int | None, Query(ge=0, le=2**31 - 1)]
StateFilter = Annotated[str, Query(max_length=40, description="A state, or active, waiting or finished.")]
ProjectFilter = Annotated[str, Query(max_length=63)]
TextFilter = Annotated[str, Query(max_length=128, description="Part of a name, title or note.")]
CategoryFilter = Annotated[Literal["", "training", "analysis", "evaluation", "query"], Query()]
TagFilter = Annotated[list[str] | None, Query(description="Only runs with this tag; repeatable.")]
Tags = Annotated[list[str], Field(max_length=1000, description="A run has up to 20 tags of up to 63 characters.")]
Note = Annotated[str, Field(description="Up to 2,000 characters. Neither tags nor note are sent to sites.")]
SiteLabels = Annotated[dict[str, str], Field(max_length=50, description="Labels that a site must have to take part.")]


class SubmissionRequest(BaseModel):
    """The fields that ``POST /runs`` and ``POST /apps`` share."""

    model_config = ConfigDict(extra="forbid")

    priority: Annotated[int, Field(ge=-1000, le=1000, description="Higher starts first, within a project.")] = 0
    sites: SiteLabels = {}
    start_s: Annotated[float, Field(ge=0, le=1e11, description="Earliest start, Unix time; 0 for now.")] = 0
    app_config: Annotated[
        dict[str, bool | int | float | str], Field(max_length=200, description="Overrides of the app's run config.")
    ] = {}
    tags: Tags = []
    note: Note = ""
    idempotency_key: KeyField = None

    def submission(self, current: CurrentUser, project: str, *, is_named: bool) -> Submission:
        """Return the options if the user may use the project, which the request names or else is their default."""
        if not is_named and current.visible is not None and project not in current.visible:
            known = ", ".join(sorted(current.visible))
            raise NotFoundError("the run names no project", hint=f"name one with --project; your projects: {known}")
        current.check_project(check_project(project))
        return cast(Submission, self.model_dump(include=set(Submission.__annotations__)) | {"project": project})


class RunRequest(SubmissionRequest):
    """A run to start: a run file's text, or its tables."""

    file: Annotated[str, Field(max_length=1_000_000, description="The run file, TOML.")] = ""
    config: Annotated[dict[str, Any] | None, Field(description="The run file as JSON, instead of `file`.")] = None
    project: Annotated[
        str, Field(max_length=63, description="If omitted: the evaluated model's project, or the user's only project.")
    ] = "default"
    beside: Annotated[
        str | None,
        Field(max_length=4096, description="Directory of a custom task; local operator only."),
    ] = None
    app: Annotated[
        str | None,
        Field(max_length=4096, description="Directory of a Flower app to run instead; local operator only."),
    ] = None
    dataset: Annotated[
        str | None, Field(max_length=63, description="The dataset of a Flower app; a run file has `run.dataset`.")
    ] = None
    purpose: Annotated[
        str | None, Field(max_length=10_000, description="The purpose of a Flower app; a run file has `run.purpose`.")
    ] = None
    upload: Annotated[
        dict[str, str] | None,
        Field(description="A custom task's files in Base64, by relative path; needs the permission `submit-code`."),
    ] = None


class RunChange(BaseModel):
    """A change to a run's tags and note; omitted fields change nothing."""

    model_config = ConfigDict(extra="forbid")

    add_tags: Tags = []
    remove_tags: Tags = []
    note: Annotated[str | None, Field(description="Up to 2,000 characters; empty removes the note.")] = None


class RunName(BaseModel):
    """A run that was created or changed."""

    name: str


class Log(BaseModel):
    """Log output of a run's ServerApp."""

    text: str
    after: float
    """Pass as `after` to get subsequent output."""
    is_finished: bool


@router.get("/runs")
def list_runs(
    request: Request,
    current: Viewer,
    state: StateFilter = "",
    project: ProjectFilter = "",
    text: TextFilter = "",
    limit: Limit = 50,
    after: After = "",
    category: CategoryFilter = "",
    tag: TagFilter = None,
    sort: Annotated[
        str, Query(max_length=81, description="A metric, as `name` or `place/name`; missing values come last.")
    ] = "",
    value: Annotated[Literal["last", "best"], Query(description="Which value of the metric to sort by.")] = "last",
    order: Annotated[Literal["", "asc", "desc"], Query(description="By default, the newest or best first.")] = "",
) -> Page[views.RunRow]:
    """List runs with their metrics and tags, newest first or sorted by a metric."""
    with context_of(request).store.read() as session:
        return run_list.runs(
            session,
            time.time(),
            state=state,
            project=project,
            text=text,
            category=category,
            tags=tag or (),
            sort=sort,
            value=value,
            order=order,
            limit=limit,
            after=after,
            visible=current.visible,
        )


@router.get("/run-facets")
def show_run_facets(
    request: Request,
    current: Viewer,
    state: StateFilter = "",
    project: ProjectFilter = "",
    text: TextFilter = "",
    category: CategoryFilter = "",
    tag: TagFilter = None,
) -> run_list.Facets:
    """Count the matching runs by category and tag, and list their metrics."""
    wanted = run_list.RunFilter(
        state=state, project=project, text=text, category=category, tags=tag or (), visible=current.visible
    )
    with context_of(request).store.read() as session:
        return run_list.facets(session, wanted)


@router.post("/runs", status_code=201)
def start_run(
    request: Request, response: Response, current: Operator, body: RunRequest, key: KeyHeader = None
) -> RunName:
    """Submit a run to the queue. The response header `Fedfleet-Note` names any ignored simulation tables."""
    given_sources = [bool(body.file), body.config is not None, body.app is not None]
    if given_sources.count(True) != 1:
        raise InputError("a run needs exactly one of file, config and app", hint="file is the text of a run file")
    if body.app is None and (body.dataset is not None or body.purpose is not None):
        raise InputError("dataset and purpose belong to an app", hint="in a run file, set run.dataset and run.purpose")
    if body.upload is not None and (body.app is not None or body.beside is not None):
        raise InputError("upload cannot be combined with app or beside")
    runs = context_of(request).actions.runs
    run_file = body.file or body.config or {}
    is_named = "project" in body.model_fields_set
    project = body.project if is_named else runs.default_project(run_file, current.visible)
    submission = body.submission(current, project, is_named=is_named)
    if (body.beside is not None or body.app is not None) and current.name != LOCAL:
        raise ForbiddenError(
            "only the local operator can name a directory on the centre's host",
            hint="fl run start uploads a Flower app or a custom task from any machine",
        )
    if body.app is not None:
        app = current.actor, Path(body.app), body.app_config
        submit = partial(runs.submit_app, *app, dataset=body.dataset, purpose=body.purpose, **submission)
    else:
        beside = Path(body.beside) if body.beside else None
        upload = None if body.upload is None else uploads.decode(body.upload)
        submit = partial(runs.submit, current.actor, run_file, beside=beside, upload=upload, **submission)
    name = submit_once(request, response, current.name, body, key, submit)
    if note := raw_tables.ignored_note(body.config or parse_toml(body.file, "the run file")):
        response.headers["Fedfleet-Note"] = note
    return RunName(name=name)


@router.get("/runs/{name}")
def show_run(request: Request, current: Viewer, name: Name) -> views.RunDetail:
    """Get the details of a run; rounds and curves have separate routes."""
    context = context_of(request)
    with context.store.read() as session:
        return views.run(session, time.time(), name, visible=current.visible, prices=context.prices)


@router.patch("/runs/{name}")
def change_run(request: Request, current: Operator, name: Name, body: RunChange) -> TagsAndNote:
    """Add or remove a run's tags, or replace its note."""
    return context_of(request).actions.run_tags.edit(
        current.actor, name, add=body.add_tags, remove=body.remove_tags, note=body.note, visible=current.visible
    )


@router.get("/runs/{name}/rounds")
def list_rounds(request: Request, current: Viewer, name: Name, limit: Limit = 100, after: After = "") -> Page[RoundRow]:
    """List the rounds of a run, newest first."""
    with context_of(request).store.read() as session:
        return rounds(session, name, limit=limit, after=after, visible=current.visible)


@router.get("/runs/{name}/timeline")
def show_timeline(request: Request, current: Viewer, name: Name, first: Number = None, last: Number = None) -> Timeline:
    """Get each site's activity in a range of rounds; the last ten unless `first` is given."""
    with context_of(request).store.read() as session:
        return timeline(session, name, first=first, last=last, now_s=time.time(), visible=current.visible)


@router.get("/runs/{name}/curves")
def show_curves(
    request: Request,
    current: Viewer,
    name: Name,
    place: Annotated[Literal["", "training", "sites", "centre"], Query()] = "",
    metric: Annotated[str, Query(max_length=64)] = "",
) -> dict[str, views.Curve]:
    """Get metrics by `place/metric` as pairs of round and value; non-finite values are null."""
    with context_of(request).store.read() as session:
        return views.curves(session, name, place=place, metric=metric, visible=current.visible)


@router.get("/runs/{name}/log")
def show_log(
    request: Request,
    current: Viewer,
    name: Name,
    after: Annotated[float, Query(ge=0, le=1e11)] = 0.0,
    timestamps: bool = False,
) -> Log:
    """Get the ServerApp's log of all attempts since `after`. With `timestamps`, each line starts with its UTC time."""
    context, run = context_of(request), visible_run(request, current, name)
    read = run_output.with_timestamps(context.log) if timestamps else context.log
    text, after, is_finished = read(run.name, run.flower_run, after=after)
    return Log(text=text, after=after, is_finished=is_finished and run.state not in ACTIVE | {"queued"})


@router.get("/runs/{name}/measured")
def show_measured(request: Request, current: Viewer, name: Name) -> dict[str, Any]:
    """Get the result of a federated analytics or evaluation run (`[measure]`)."""
    return journals.read_query_result(context_of(request).home.runs / visible_run(request, current, name).name)


@router.post("/runs/{name}/pause", status_code=202)
def pause_run(request: Request, current: Operator, name: Name) -> RunName:
    """Pause a run after its current step, until it is resumed manually."""
    found = visible_run(request, current, name).name
    context_of(request).actions.runs.pause(current.actor, found)
    return RunName(name=found)


@router.post("/runs/{name}/stop", status_code=202)
def stop_run(request: Request, current: Operator, name: Name) -> RunName:
    """Stop a run. It can be resumed later, unless `resume_disabled` gives a reason."""
    found = visible_run(request, current, name).name
    context_of(request).actions.runs.stop(current.actor, found)
    return RunName(name=found)


@router.post("/runs/{name}/resume", status_code=202)
def resume_run(request: Request, current: Operator, name: Name, reset_missing_state: ResetState = False) -> RunName:
    """Resume a paused, stopped or failed run from where it ended."""
    found = visible_run(request, current, name).name
    context_of(request).actions.runs.resume(current.actor, found, reset_missing_state=reset_missing_state)
    return RunName(name=found)


class ContinuationRequest(BaseModel):
    """The body of ``POST /runs/{name}/continue-without``."""

    model_config = ConfigDict(extra="forbid")

    sites: Annotated[list[str], Field(min_length=1, max_length=1000, description="Sites that have trained in the run.")]


@router.post("/runs/{name}/continue-without", status_code=202)
def continue_run_without(request: Request, current: Operator, name: Name, body: ContinuationRequest) -> RunName:
    """Stop waiting for some sites after the last round. A paused, stopped or failed run must then be resumed."""
    found = visible_run(request, current, name).name
    context_of(request).actions.runs.continue_without(current.actor, found, body.sites)
    return RunName(name=found)


@router.get("/datasets")
def list_datasets(request: Request, current: Viewer) -> list[datasets.Offer]:
    """List the named datasets that sites offer to the user's projects."""
    with context_of(request).store.read() as session:
        return datasets.offers(session, visible=current.visible)


@router.get("/queue")
def show_queue(request: Request, current: Viewer) -> tuple[queues.Queued, ...]:
    """List queued runs in start order."""
    context = context_of(request)
    with context.store.read() as session:
        return queues.queue(session, time.time(), visible=current.visible, weights=context.weights)


@router.get("/compare")
def compare_runs(
    request: Request,
    current: Viewer,
    run: Annotated[list[str], Query(min_length=2, max_length=10, description="Names of two to ten runs.")],
) -> run_comparison.Compared:
    """Compare runs: differing settings, curves and resource usage."""
    context = context_of(request)
    with context.store.read() as session:
        return run_comparison.compare(session, time.time(), run, visible=current.visible, prices=context.prices)


@router.get("/usage")
def show_usage(
    request: Request,
    current: Viewer,
    by: Annotated[Literal["run", "site", "project"], Query()] = "run",
    run: Annotated[str, Query(max_length=128)] = "",
    site: Annotated[str, Query(max_length=63)] = "",
    limit: Limit = 100,
) -> tuple[usages.UsageRow, ...]:
    """Get resource usage: energy (where measured), time, bytes and cost, highest first."""
    context = context_of(request)
    with context.store.read() as session:
        return usages.usage(
            session, by=by, run=run, site=site, prices=context.prices, limit=limit, visible=current.visible
        )


def visible_run(request: Request, current: CurrentUser, name: str) -> Run:
    """Return a run by name or number, if the user may see it."""
    with context_of(request).store.read() as session:
        return find_run(session, name, current.visible)
