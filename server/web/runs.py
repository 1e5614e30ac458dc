"""Dashboard pages for runs: the list and queue, the submission form, and the form for tags and notes."""

from __future__ import annotations

import dataclasses
import datetime
import time
import urllib.parse
from typing import Annotated, Any

from fastapi import APIRouter, Form, Query, Request
from fastapi.responses import Response

from fl.config import unknown
from fl.config.run_kinds import CATEGORY_TITLES
from fl.config.toml import parse_toml
from fl.errors import FLError, InputError
from fl.runfile import RunConfig, raw_tables
from fl.web.forms import State
from server import journals
from server.actions.authorisation import server_config
from server.actions.idempotency import AlreadySubmittedError
from server.actions.runs import only_project
from server.actions.users import check_project
from server.api.auth import CurrentUser
from server.api.context import context_of
from server.api.errors import status_of
from server.api.routes.sites import labels_from
from server.store.database import Session
from server.views import projects as project_views
from server.views.page import find_run
from server.views.run import queue as queues
from server.views.run import run_list, run_metrics
from server.views.run import runs as views
from server.views.run.run_tags import normalise_tags, split_tags
from server.views.site.datasets import offers
from server.web import form_states
from server.web.forms import OperatorForm
from server.web.page import authenticate_view, number, redirect_with_message, render

router = APIRouter()

Field = Annotated[str, Form(max_length=128)]
LongField = Annotated[str, Form(max_length=100_000)]
"""Longer than any valid value, so that the action reports the limit and the form keeps the input."""
Repeated = Annotated[list[str] | None, Query()]

TABS = CATEGORY_TITLES | {"all": "All"}
MAX_COLUMNS = 8
"""Maximum number of metric columns."""
MAX_QUEUED = 10
"""Number of queued runs that are shown above the list."""
PLACEHOLDER = """\
[run]
name = "digits"
rounds = 10

[task]
name = "digits"
"""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ListState:
    """The query parameters of the run list, from which its links and forms are built."""

    category: str
    text: str
    state: str
    project: str
    tag: list[str]
    sort: str
    value: str
    order: str
    metric: list[str]

    @property
    def is_filtered(self) -> bool:
        """Whether anything but the category restricts the list."""
        return bool(self.text or self.state or self.project or self.tag)

    def fields(self, **changes: str | list[str]) -> list[tuple[str, str]]:
        """Return the parameters that are set, with changes."""
        values = {**dataclasses.asdict(self), **changes}
        pairs = (
            (key, each) for key, value in values.items() for each in ([value] if isinstance(value, str) else value)
        )
        return [(key, each) for key, each in pairs if each and (key, each) != ("value", "last")]

    def url(self, **changes: str | list[str]) -> str:
        """Return the address of the list's first page, with changes."""
        return f"/runs?{urllib.parse.urlencode(self.fields(**changes))}"

    def direction(self, key: str) -> str:
        """Return the ``aria-sort`` of a metric's column, or of the submission time if ``key`` is empty."""
        if key != self.sort:
            return ""
        return "ascending" if (self.order or run_list.default_order(key)) == "asc" else "descending"

    def sort_url(self, key: str) -> str:
        """Return the address that sorts by a column, or reverses its order."""
        return self.url(sort=key, order={"ascending": "desc", "descending": "asc", "": ""}[self.direction(key)])


@router.get("/runs")
def list_runs(
    request: Request,
    state: str = "",
    project: str = "",
    text: str = "",
    after: str = "",
    category: str = "",
    tag: Repeated = None,
    sort: str = "",
    value: str = "last",
    order: str = "",
    metric: Repeated = None,
) -> Response:
    """Render the queue and the list of runs."""
    current, context = authenticate_view(request), context_of(request)
    chosen, tags = list(dict.fromkeys(filter(None, metric or ()))), normalise_tags(filter(None, tag or ()))
    if len(chosen) > MAX_COLUMNS:
        raise InputError(f"{len(chosen)} metric columns were chosen, but the limit is {MAX_COLUMNS}")
    now_s, visible, project, text, value = time.time(), current.visible, project[:63], text[:128], value or "last"
    with context.store.read() as session:
        wanted = run_list.RunFilter(state=state, project=project, text=text, tags=tags, visible=visible)
        by_category = run_list.count_by_category(session, wanted)
        if not category:  # a link to a state or tag must find runs of any category
            category = "all" if state or text or tags or not by_category["training"] else "training"
        wanted = dataclasses.replace(wanted, category="" if category == "all" else category)
        sort = run_list.find_metric(session, sort, wanted) if sort else ""
        found = run_list.runs(
            session, now_s, **dataclasses.asdict(wanted), sort=sort, value=value, order=order, after=after
        )
        if not order and (declared := run_list.best_first(session, sort, wanted)) != run_list.default_order(sort):
            order = declared
        facets = run_list.facets(session, wanted)
        queue = queues.queue(session, now_s, visible=visible, weights=context.weights, limit=MAX_QUEUED)
        num_queued = views.counts(session, visible=visible).get("queued", 0)
        projects = views.projects(session, visible=visible)
    chosen = [run_metrics.resolve(each, facets.metrics) or each[:81] for each in chosen]
    columns = list(dict.fromkeys(filter(None, (*(chosen or facets.key_metrics), sort))))
    asked = ListState(
        category=category,
        text=text,
        state=state,
        project=project,
        tag=tags,
        sort=sort,
        value=value,
        order=order,
        metric=chosen,
    )
    counts = {**by_category, "all": sum(by_category.values())}
    return render(
        request,
        "runs.html",
        current,
        runs=found,
        asked=asked,
        is_first_page=not after,
        tabs=[(key, title, counts[key]) for key, title in TABS.items()],
        columns=columns,
        metrics=sorted({*facets.metrics, *columns}, key=run_metrics.display_order),
        max_columns=MAX_COLUMNS,
        tags=facets.tags,
        projects=projects,
        queue=queue,
        num_queued=num_queued,
    )


@router.get("/runs/new")
def ask_for_run(request: Request) -> Response:
    """Render the form for submitting a run."""
    current = authenticate_view(request, role="operator")
    form = dict.fromkeys(("file", "sites", "start", "dataset", "purpose", "tags", "note"), "")
    return _run_form(request, current, {**form, "project": only_project(current.visible), "priority": "0"})


@router.post("/runs/new")
def start_run(
    request: Request,
    form: OperatorForm,
    file: Annotated[str, Form(max_length=1_000_000)] = "",
    project: Field = "default",
    priority: Field = "0",
    sites: Field = "",
    start: Field = "",
    dataset: Field = "",
    purpose: Annotated[str, Form(max_length=10_000)] = "",
    tags: LongField = "",
    note: LongField = "",
) -> Response:
    """Submit a run. On an error, render the form again with the error and the entered values.

    Validation is too slow for the store's write lock, so the run's row holds the form's key, as for the API.
    """
    current, context = form.current, context_of(request)
    try:
        if not file.strip():
            raise InputError("the run file is empty", hint="paste one, or choose a file")
        tables = parse_toml(file, "the run file")
        with context.store.read() as session:
            form.idempotency.check_unused(session, current.name)
        current.check_project(check_project(project))
        if project not in (known := _projects(request, current)):
            raise unknown("project", project, list(known))
        config = journals.with_study(RunConfig.from_dict(tables), dataset.strip() or None, purpose.strip() or None)
        name = context.actions.runs.submit(
            current.actor,
            config.to_dict(),
            idempotency=form.idempotency,
            project=project,
            priority=number(priority or "0", "priority", least=-1000, most=1000),
            sites=labels_from(sites.split()),
            start_s=_parse_start_time(start),
            tags=split_tags(tags),
            note=note,
        )
    except AlreadySubmittedError as earlier:
        name = earlier.run
    except FLError as err:
        entered = {"file": file, "project": project, "priority": priority, "sites": sites, "start": start}
        entered |= {"dataset": dataset, "purpose": purpose, "tags": tags, "note": note}
        return _run_form(request, current, entered, err)
    notes = ["The run was submitted", raw_tables.ignored_note(tables)]
    return redirect_with_message(f"/runs/{name}", "; ".join(filter(None, notes)) + ".")


@router.get("/runs/{name}/tags")
def ask_for_tags(request: Request, name: str) -> Response:
    """Render the form for a run's tags and note."""
    current = authenticate_view(request, role="operator")
    return _tags_form(request, current, name)


@router.post("/runs/{name}/tags")
def save_tags(
    request: Request,
    form: OperatorForm,
    name: str,
    tags: LongField = "",
    note: LongField = "",
    old_tags: LongField = "",
    old_note: LongField = "",
) -> Response:
    """Apply only what the user changed, so that a stale form does not undo another user's change, such as ``keep``."""
    current = form.current
    is_note_edited = note.splitlines() != old_note.splitlines()

    def state(session: Session) -> State:
        run = find_run(session, name, current.visible)
        return form_states.note(run.note) if is_note_edited else {}

    def act() -> Response:
        new = set(normalise_tags(split_tags(tags)))
        old = set(normalise_tags(split_tags(old_tags)))
        saved = context_of(request).actions.run_tags.edit(
            current.actor,
            name,
            add=new - old,
            remove=old - new,
            note=note if is_note_edited else None,
            visible=current.visible,
        )
        return redirect_with_message(f"/runs/{urllib.parse.quote(saved.name)}", "The tags and the note are saved.")

    try:
        return form.apply(act, state=state)
    except InputError as err:
        entered = {"tags": tags, "note": note, "old_tags": old_tags, "old_note": old_note}
        return _tags_form(request, current, name, entered, err)


def _tags_form(
    request: Request, current: CurrentUser, name: str, form: dict[str, str] | None = None, error: FLError | None = None
) -> Response:
    with context_of(request).store.read() as session:
        row = views.run_row(find_run(session, name, current.visible), time.time())
    status = status_of(error) if error else 200
    return render(request, "run_tags.html", current, status=status, row=row, form=form, error=error)


def _run_form(request: Request, current: CurrentUser, form: dict[str, str], error: FLError | None = None) -> Response:
    with context_of(request).store.read() as session:
        datasets = sorted({offer.dataset for offer in offers(session, visible=current.visible)})
    facts: dict[str, Any] = {"form": form, "error": error, "placeholder": PLACEHOLDER, "datasets": datasets}
    facts["projects"] = [name for name, is_archived in _projects(request, current).items() if not is_archived]
    return render(request, "new.html", current, status=status_of(error) if error else 200, **facts)


def _projects(request: Request, current: CurrentUser) -> dict[str, bool]:
    """Return the user's projects, each with whether it is archived. ``default`` needs no creation."""
    context = context_of(request)
    with context.store.read() as session:
        rows = project_views.projects(session, server_config(context.home))
    projects = {"default": False} | {row.name: row.archived_s is not None for row in rows}
    return {name: projects[name] for name in projects if current.visible is None or name in current.visible}


def _parse_start_time(text: str) -> float:
    """Parse a ``datetime-local`` field as UTC to a Unix time; 0 if it is empty."""
    if not text:
        return 0.0
    try:
        return datetime.datetime.fromisoformat(text).replace(tzinfo=datetime.UTC).timestamp()
    except ValueError as err:
        raise InputError(f"invalid start time {text[:40]!r}", hint="for example 2026-11-26T20:00, UTC") from err
