"""Dashboard pages for one run: metrics, sites, rounds and timeline or a query's result, its log, and its actions."""

from __future__ import annotations

import dataclasses
import time
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from fl.aggregation.private import describe_guarantee
from fl.config.run_kinds import ANALYSIS, APP, EVALUATION, QUERY, TRAINING, RunKind, is_masked
from fl.errors import FLError, InputError
from fl.metrics import CLIPPED_LOSS
from fl.report import diagnostics, formatting
from fl.report.advice import result_concerns
from fl.report.analysis import AnalysisResult
from fl.report.breakdown import Breakdown, SiteRow
from fl.report.export import table_file_names
from fl.report.facts import Outcome
from fl.report.render import charts, view
from fl.report.summary import RunSummary
from fl.web.forms import State
from server.api import run_output
from server.api.context import Context, context_of
from server.api.routes import run_files
from server.api.routes.runs import visible_run
from server.scheduler.timing import Timing
from server.store.database import Session
from server.store.tables import Run
from server.views.open_requests import SiteActivity, newest_round, queued_s
from server.views.page import MAX_PAGE_SIZE, Visible, find_run
from server.views.run import run_results, stage_runs
from server.views.run import runs as views
from server.views.run.activity import Activity
from server.views.run.resume_choices import MAX_SITES
from server.views.run.rounds import RoundRow, SiteSpans, Span, Timeline, rounds, timeline
from server.views.run.run_log import readable
from server.views.usage import of_run
from server.web import form_states, timeline_parts
from server.web.forms import OperatorForm
from server.web.page import authenticate_view, number, redirect_with_message, render

router = APIRouter()

ROUNDS = 50
"""Page size of the table of rounds."""

LANES = 100
"""Maximum number of sites in the timeline."""

REBUILD_WAIT_S = 2.0
"""How long a request waits for the breakdown of a run that has none yet."""

QUESTIONS = {"readiness": "Data check", "statistics": "Data statistics", "evaluation": "Evaluation", "vote": "Vote"}

KEYS = {"asked": "waiting", "landed": "answered", "late": "late", "missing": "silent", "failed": "failed"}
"""The report's colour key for each outcome."""

SEVERITY_ORDER = ("failed", "missing", "late", "waits", "asked", "landed")


@dataclasses.dataclass(frozen=True, slots=True)
class Lane:
    """A site's row in the timeline: bars as colour key, position and width, and a text description."""

    site: str
    worst: str
    bars: tuple[tuple[str, float, float], ...]
    words: str
    size_bytes: int
    activity: str = dataclasses.field(default="", kw_only=True)
    """What the site is doing now."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Grid:
    """The site × round grid, with each site's latest metrics."""

    breakdown: Breakdown
    rows: Sequence[tuple[SiteRow, view.Strip]]
    legend: Mapping[Outcome, str]
    rounds_per_cell: int
    metrics: Sequence[tuple[formatting.Place, str]]


@dataclasses.dataclass(frozen=True, slots=True)
class _PageRequest:
    """The run that a page shows, for whom, and which of its rounds."""

    context: Context
    visible: Visible
    run: Run
    detail: views.RunDetail
    now_s: float
    before: str
    round: int | None


@router.get("/runs/{name}")
def show_run(request: Request, name: str, before: str = "", round: str = "") -> Response:
    """Render a run's details."""
    current, context = authenticate_view(request), context_of(request)
    selected_round = number(round, "round", least=1, most=2**31 - 1) if round else None
    with context.store.read() as session:
        now_s, visible = time.time(), current.visible
        run = find_run(session, name, visible)
        found = views.run(session, now_s, name, visible=visible, prices=context.prices, with_usage=False)
        origin = stage_runs.origin(session, run.number)
    template, variables_of = _PAGES[found.run_kind]
    variables = variables_of(_PageRequest(context, visible, run, found, now_s, before, selected_round))
    concerns = result_concerns(found.summary or RunSummary())
    return render(request, template, current, run=found, origin=origin, concerns=concerns, **variables)


def _round_variables(page: _PageRequest) -> dict[str, Any]:
    run, found, visible = page.run, page.detail, page.visible
    with page.context.store.read() as session:
        curves = views.curves(session, run.name, visible=visible)
        table = rounds(session, run.name, limit=ROUNDS, after=page.before, visible=visible)
        last = page.round or (table.items[0].number if table.items else None)
        shown = timeline(session, run.name, first=last, last=last, now_s=page.now_s, visible=visible)
        newest = newest_round(session, run)
    by_site = run_results.breakdown(page.context.home, run, timeout_s=REBUILD_WAIT_S)
    summary = found.summary or RunSummary()
    return {
        "promise": describe_guarantee(run.run_file),
        "cards": _cards(found.newest, is_app=run.is_app),
        "summary": summary,
        "metric": summary.format_metric,
        "charts": curve_charts(curves, summary.format_metric, by_site, is_app=run.is_app),
        "personalisation": summary.personalisation,
        "panels": diagnostics.panels(summary.other_tables(), found.config),
        "grid": site_grid(by_site) if by_site else None,
        "tooltips": view.TOOLTIPS,
        "reported": formatting.reported,
        "rounds": table,
        "durations": _durations(table.items),
        "before": page.before,
        **_timeline_variables(page, shown, is_current=newest is None or shown.last == newest.number),
    }


def _timeline_variables(page: _PageRequest, shown: Timeline, *, is_current: bool) -> dict[str, Any]:
    activity = page.detail.activity if is_current else None
    if activity:
        shown = timeline_parts.with_requests(shown, activity, page.now_s)
    attempts = [attempt for attempt in Timing.of(page.run.summary).attempts if attempt.round == shown.last]
    has_stages = is_masked(page.run.run_file)
    if not (has_stages or any(attempt.abandoned for attempt in attempts)):
        attempts = []
    return {
        "timeline": shown,
        "activity": activity,
        "attempts": [timeline_parts.attempt_lane(shown, attempt, has_stages=has_stages) for attempt in attempts],
        "lanes": lanes(shown, shown.to_s, activity=activity),
    }


def _result_variables(page: _PageRequest) -> dict[str, Any]:
    answer, error = None, None
    if page.run.state == "completed":
        try:
            with page.context.store.read() as session:
                answer = run_results.query_result(session, page.context.home, page.run, page.visible)
        except FLError as err:
            error = err
    variables = _timeline_variables(page, Timeline(0, 0, page.now_s, page.now_s, ()), is_current=True)
    return variables | {"answer": answer, "error": error, "sums": (page.detail.summary or RunSummary()).sums or 0}


def _query_variables(page: _PageRequest) -> dict[str, Any]:
    question = page.detail.run_kind.question(page.detail.config)
    promise = describe_guarantee(page.detail.config) if question != "readiness" else ""
    return _result_variables(page) | {"question": QUESTIONS.get(question, "Query"), "promise": promise}


_PAGES: Mapping[RunKind, tuple[str, Callable[[_PageRequest], dict[str, Any]]]] = {
    TRAINING: ("run.html", _round_variables),
    APP: ("run.html", _round_variables),
    ANALYSIS: ("analysis.html", _result_variables),
    EVALUATION: ("query.html", _query_variables),
    QUERY: ("query.html", _query_variables),
}
"""The template of each kind of run, and the function that returns its variables."""


@router.get("/runs/{name}/result.csv")
def download_csv(request: Request, name: str, table: str | None = None) -> Response:
    """Download a table of an analysis, by default its main table."""
    run_name, result = _analysis_result(request, name)
    content = result.to_csv(table)
    tables = list(result.tables)
    part = table_file_names(tables)[0 if table is None else tables.index(table)]
    return _attachment(content, f"{run_name}-{part}.csv", "text/csv")


@router.get("/runs/{name}/result.json")
def download_json(request: Request, name: str) -> Response:
    """Download the result of an analysis."""
    run_name, result = _analysis_result(request, name)
    return _attachment(result.to_json(), f"{run_name}.json", "application/json")


def _analysis_result(request: Request, name: str) -> tuple[str, AnalysisResult]:
    current, context = authenticate_view(request), context_of(request)
    with context.store.read() as session:
        run = find_run(session, name, current.visible)
        found = run_results.query_result(session, context.home, run, current.visible)
    return run.name, AnalysisResult.from_dict(found.result)


def _attachment(content: str, file_name: str, media_type: str) -> Response:
    disposition = f'attachment; filename="{urllib.parse.quote(file_name, safe="")}"'
    return Response(content, media_type=media_type, headers={"Content-Disposition": disposition})


@router.get("/runs/{name}/usage")
def show_usage(request: Request, name: str) -> Response:
    """Render a run's resource usage, which the run's page also embeds."""
    current, context = authenticate_view(request), context_of(request)
    with context.store.read() as session:
        run = find_run(session, name, current.visible)
        row, amount = views.run_row(run, time.time()), of_run(session, run, context.prices)
    return render(request, "usage.html", current, row=row, used=amount)


@router.get("/runs/{name}/log")
def show_log(request: Request, name: str, everything: str = "") -> Response:
    """Render the ServerApp's log; ``everything`` includes its HTTP requests to SuperLink."""
    current, context = authenticate_view(request), context_of(request)
    with context.store.read() as session:
        run = find_run(session, name, current.visible)
        row, flower_run = views.run(session, time.time(), name, with_usage=False).row, run.flower_run
    text, error = "", None
    try:
        text, _, _ = run_output.with_timestamps(context.log)(row.name, flower_run)
    except FLError as err:
        error = err
    return render(request, "log.html", current, row=row, text=text if everything else readable(text), error=error)


@router.get("/runs/{name}/files")
def _show_files(request: Request, name: str, after: str = "") -> Response:
    current = authenticate_view(request)
    files = run_files.list_run_files(request, current, name, MAX_PAGE_SIZE, after)
    return render(request, "files.html", current, run=visible_run(request, current, name).name, files=files)


@router.get("/runs/{name}/files.zip")
def _download_files(request: Request, name: str) -> Response:
    """Serve the URL of ``flwr pull``. Unlike the API's route, it sends a browser to the sign-in page."""
    return run_files.download_run_archive(request, authenticate_view(request), name)


@router.post("/runs/{name}/resume")
def resume_run(
    request: Request,
    form: OperatorForm,
    name: str,
    choice: Annotated[Literal["", "without", "reset_missing_state"], Form()] = "",
    without: Annotated[list[str] | None, Form(max_length=MAX_SITES)] = None,
) -> Response:
    """Resume a run, with one of the choices of ``fl run resume`` or with none."""
    run_name = visible_run(request, form.current, name).name
    actor, runs = form.current.actor, form.context.actions.runs

    def state(session: Session) -> State:
        run = find_run(session, run_name, None)
        return form_states.run_resumption(run.state, run.changed_s)

    def resume() -> Response:
        runs.resume(actor, run_name, reset_missing_state=choice == "reset_missing_state")
        return redirect_with_message(f"/runs/{run_name}", "The run was queued again.")

    def finish_without() -> Response:
        if not without:
            raise InputError("no site is chosen, so nothing was done", hint="go back, and tick at least one site")
        if visible_run(request, form.current, name).state != "queued":
            runs.resume(actor, run_name)
        runs.continue_without(actor, run_name, without)  # last, because no rollback undoes its entry in the journal
        return redirect_with_message(f"/runs/{run_name}", f"The run no longer waits for {formatting.names(without)}.")

    return form.apply(finish_without if choice == "without" else resume, state=state)


@router.post("/runs/{name}/{change}")
def interrupt_run(request: Request, form: OperatorForm, name: str, change: Literal["pause", "stop"]) -> Response:
    """Pause or stop a run."""
    run_name = visible_run(request, form.current, name).name
    runs = form.context.actions.runs

    def state(session: Session) -> State:
        run = find_run(session, run_name, None)
        return form_states.run_interruption(run.state, run.resume_disabled)

    def act() -> Response:
        interrupt = runs.pause if change == "pause" else runs.stop
        interrupt(form.current.actor, run_name)
        return redirect_with_message(f"/runs/{run_name}", f"The run was asked to {change}.")

    return form.apply(act, state=state)


def _cards(
    newest: Mapping[str, Mapping[str, float | None]], *, is_app: bool
) -> dict[str, list[tuple[str, float | None]]]:
    """Return the headline metrics, each with its last value per place."""
    places = {"centre": "at the centre", "sites": "at the sites", "training": "in training"}
    names = views.headline_metrics(newest) if is_app else ["accuracy", "loss", CLIPPED_LOSS, "epsilon"]
    found = {
        name: [(label, newest[place][name]) for place, label in places.items() if name in newest.get(place, {})]
        for name in names
    }
    return {name: rows for name, rows in found.items() if rows}


def curve_charts(
    curves: Mapping[str, Sequence[tuple[float | None, ...]]],
    format_metric: Callable[[str, float | None], str] = formatting.metric,
    by_site: Breakdown | None = None,
    *,
    is_app: bool = False,
) -> list[charts.Chart]:
    """Return the report's chart of each metric: one line per place, in a band that spans the sites' values."""
    by_site = by_site or Breakdown()
    points = {key: {int(at or 0): value for at, value in curve} for key, curve in curves.items()}
    ranges = {key: {int(at): (low, high) for at, low, high in band} for key, band in by_site.ranges.items()}
    drawn = []
    for name in view.sorted_metrics(key.partition("/")[2] for key in curves):
        keys = {place: f"{place}/{name}" for place in formatting.PLACES if f"{place}/{name}" in curves}
        numbers = sorted({*by_site.rounds, *(at for key in keys.values() for at in points[key])})
        values = {place: [points[key].get(at) for at in numbers] for place, key in keys.items()}
        ends = {
            place: [ranges[key].get(at, (None, None)) for at in numbers] for place, key in keys.items() if key in ranges
        }
        if keys:
            is_private = "training/epsilon" in curves
            drawn.append(
                view.metric_chart(name, numbers, values, ends, format_metric, is_private=is_private, is_app=is_app)
            )
    return drawn


def site_grid(by_site: Breakdown) -> Grid:
    """Prepare the report's site × round grid."""
    seen = {letter for site in by_site.sites for letter in set(site.cells)}
    return Grid(
        breakdown=by_site,
        rows=[(site, view.strip_of(site.cells)) for site in by_site.sites],
        legend={outcome: text for outcome, text in view.OUTCOMES.items() if view.LETTERS[outcome] in seen},
        rounds_per_cell=view.rounds_per_cell(len(by_site.rounds)),
        metrics=view.site_metrics(by_site.sites),
    )


def lanes(shown: Timeline, now_s: float, *, activity: Activity | None = None) -> list[Lane]:
    """Return the timeline's rows, sites with problems first. ``activity`` adds the states of the open requests."""
    current = {site.site: site for site in activity.sites} if activity else {}
    worst = {
        site.site: min((span.outcome for span in site.spans), key=SEVERITY_ORDER.index, default="asked")
        for site in shown.sites
    }
    ordered = sorted(
        shown.sites, key=lambda site: (SEVERITY_ORDER.index(worst[site.site]), site.site not in current, site.site)
    )
    return [_lane(shown, site, worst[site.site], current.get(site.site), now_s) for site in ordered[:LANES]]


def _lane(shown: Timeline, site: SiteSpans, worst: str, current: SiteActivity | None, now_s: float) -> Lane:
    periods: list[timeline_parts.Period] = []
    for span in site.spans:
        is_evaluated = span.phase == "evaluate" and span.outcome == "landed"
        key = "evaluated" if is_evaluated else KEYS.get(span.outcome, "spare")
        if span.to_s is None and current and current.state == "answered":  # a secure stage has no time of reply
            key = "answered"
        periods.append((key, span.from_s, span.to_s or now_s))
        if in_queue_s := queued_s(span.report):
            periods.append(("queued", span.from_s, span.from_s + in_queue_s))
    ended = [span for span in site.spans if span.to_s is not None]
    if current and (current.submitted_s or len(ended) < len(site.spans)):
        periods += timeline_parts.request_periods(current, now_s)
        words = _describe_spans(ended, now_s)
        activity = current.words
    else:
        words = _describe_spans(site.spans, now_s)
        activity = ""
    size_bytes = sum(span.size_bytes for span in site.spans)
    return Lane(site.site, worst, timeline_parts.bars(shown, periods), words, size_bytes, activity=activity)


def _describe_spans(spans: Sequence[Span], now_s: float) -> str:
    verbs = {"train": "training", "evaluate": "evaluation", "secagg": "secure aggregation", "other": "other messages"}
    parts = []
    for span in spans:
        phase, outcome = verbs.get(span.phase, span.phase), span.outcome
        took = formatting.seconds((span.to_s or now_s) - span.from_s)
        reason_suffix = f": {span.reason}" if span.reason else ""
        text = {
            "landed": f"answered after {took}",
            "asked": f"no answer after {took}",
            "late": f"answered too late, after {took}",
            "missing": f"no answer within {took}",
            "waits": "postponed",
        }.get(outcome, f"failed after {took}")
        parts.append(f"{phase}: {text}{reason_suffix}")
    return "; ".join(parts)


def _durations(rows: Sequence[RoundRow]) -> charts.Chart | None:
    """Return a bar chart of the rounds' durations."""
    done = [row for row in reversed(rows) if row.took_s is not None]
    if not done:
        return None
    series = charts.Series("training", "from opening to commit", [row.took_s for row in done])
    return charts.bars("round duration", [row.number for row in done], [series], _format_seconds)


def _format_seconds(value: float | None) -> str:
    return formatting.NOTHING if value is None else f"{formatting.count(value) if value >= 10 else f'{value:.2g}'} s"
