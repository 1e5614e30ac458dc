"""The egress report for a period and a study: as a page, as a self-contained file, and as CSV.

Every report verifies the whole log. For years of log that can take longer than a browser or a proxy waits, so the
request is then answered with a page that asks again, while the worker continues.
"""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import re
import urllib.parse
from collections.abc import Iterator
from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse, Response, StreamingResponse
from markupsafe import Markup

from edge.console import file_names, page, views, worker
from edge.console.pages import unavailable
from edge.owner.egress import export
from edge.owner.egress.reader import Reader
from edge.owner.egress.state import Entry
from edge.owner.egress.study_filter import is_selected
from fl.errors import FLError, InputError

router = APIRouter()

DEFAULT_DAYS = 30
WAIT_S = 8.0
"""How long a request waits for its report."""
RETAINED_S = 15.0
"""How long a finished report waits for the browser to ask again."""

_reports: dict[tuple[object, ...], asyncio.Task[dict[str, Any]]] = {}


@dataclasses.dataclass(frozen=True, slots=True)
class Choice:
    """The fields of the page's form. An empty one selects everything."""

    since: str
    until: str
    study: str

    @property
    def query(self) -> str:
        """Empty fields are kept, because an address without any means the last ``DEFAULT_DAYS`` days."""
        return urllib.parse.urlencode(dataclasses.asdict(self))

    def selection(self) -> export.Selection:
        """Return the log's filter, or raise ``InputError`` in the form's own words."""
        since = _time(self.since, "--since", "first")
        until = _time(self.until, "--until", "last")
        if since and until and since > until:
            raise InputError("The first day is after the last day. Swap the two dates.")
        if not re.fullmatch(r"[0-9a-f]{0,64}", self.study):
            raise InputError("That is not the ID of a study. Choose a study from the list.")
        return export.Selection(since=since, until=until)


@router.get("/egress")
async def show(request: Request, since: str = "", until: str = "", study: str = "") -> Response:
    """Show the report; by default, on the last ``DEFAULT_DAYS`` days."""
    if not request.query_params:
        since = _first_of_last(DEFAULT_DAYS)
    return await _report(request, Choice(since, until, study), in_console=True)


@router.get("/egress/report.html")
async def download(request: Request, since: str = "", until: str = "", study: str = "") -> Response:
    """Download the page that ``fl site report`` writes."""
    return await _report(request, Choice(since, until, study), in_console=False)


@router.get("/egress/download")
async def await_download(request: Request, since: str = "", until: str = "", study: str = "") -> Response:
    """Wait for a slow download, and then say that it is ready, because a browser keeps showing its last page."""
    choice = Choice(since, until, study)
    try:
        period = choice.selection()
    except InputError as err:
        return _render(request, choice, status=400, mistake=err.message, purposes={})
    task = await _await_report(request, period, choice.study, False)
    return _waiting_page(request, choice, in_console=False, is_ready=task.done())


@router.get("/egress/log.csv")
def download_entries(request: Request, since: str = "", until: str = "", study: str = "") -> Response:
    """Stream the table of ``fl site log --format csv``, in constant memory."""
    choice = Choice(since, until, study)
    try:
        period = choice.selection()
    except InputError as err:
        return _render(request, choice, status=400, mistake=err.message, purposes={})
    entries = _entries(Reader(page.home_of(request).egress), period, study)
    headers = _attachment(request, choice, "log", suffix="csv")
    return StreamingResponse(export.as_csv(entries), media_type="text/csv", headers=headers)


def _entries(reader: Reader, period: export.Selection, study_id: str) -> Iterator[Entry]:
    """Yield the selected entries, then one for each open gap, because a download has no other way to warn."""
    yield from (entry for entry in reader.forward() if is_selected(entry, period, study_id))
    for finding in reader.open_findings:
        yield {"event": "gap", "damaged": True, "reason": finding.text}


async def _report(request: Request, choice: Choice, *, in_console: bool) -> Response:
    try:
        period = choice.selection()
    except InputError as err:
        return _render(request, choice, status=400, mistake=err.message, purposes={})
    task = await _await_report(request, period, choice.study, in_console)
    if not task.done():
        return _waiting_page(request, choice, in_console=in_console, is_ready=False)
    _discard(task)  # a result is used only once
    try:
        values = task.result()
    except FLError as err:
        return unavailable(request, "The log of what left this site", err)
    html = values["report"]["html"]
    if not in_console:
        headers = _attachment(request, choice, "report", suffix="html")
        return HTMLResponse(html.encode(errors="replace"), headers=headers)
    return _render(request, choice, mistake="", sections=Markup(html), **values)  # noqa: S704 (its template escapes)


async def _await_report(request: Request, *arguments: object) -> asyncio.Task[dict[str, Any]]:
    """Start ``views.egress`` unless its task exists, and return that task when it is done, or after ``WAIT_S``."""
    home = page.home_of(request)
    key = (home.path, *arguments)
    if key not in _reports:
        _reports[key] = asyncio.create_task(worker.call(request, views.egress, home, *arguments))
        _reports[key].add_done_callback(lambda finished: finished.get_loop().call_later(RETAINED_S, _discard, finished))
    task = _reports[key]
    await asyncio.wait([task], timeout=WAIT_S)
    return task


def _discard(finished: asyncio.Task[dict[str, Any]]) -> None:
    for key in [key for key, task in _reports.items() if task is finished]:
        del _reports[key]


def _waiting_page(request: Request, choice: Choice, *, in_console: bool, is_ready: bool) -> Response:
    response = page.render(
        request,
        "egress_wait.html",
        status=200 if is_ready else 202,
        in_console=in_console,
        is_ready=is_ready,
        query=choice.query,
    )
    if in_console:
        response.headers["Refresh"] = "1"
    elif is_ready:
        response.headers["Refresh"] = f"0; url=/egress/report.html?{choice.query}"
    else:
        response.headers["Refresh"] = f"1; url=/egress/download?{choice.query}"
    return response


def _render(request: Request, choice: Choice, **values: Any) -> Response:
    periods = {"Last 30 days": _first_of_last(30), "Last 12 months": _first_of_last(365), "All time": ""}
    return page.render(request, "egress.html", choice=choice, periods=periods, **values)


def _time(day: str, option: str, which: str) -> str:
    if not day:
        return ""
    try:
        return export.parse_time(datetime.date.fromisoformat(day).isoformat(), option)
    except ValueError:
        raise InputError(f"The {which} day is not a date. Enter one such as 2026-03-01.") from None


def _first_of_last(days: int) -> str:
    today = datetime.datetime.now(datetime.UTC).date()
    return (today - datetime.timedelta(days=days - 1)).isoformat()


def _attachment(request: Request, choice: Choice, kind: str, *, suffix: str) -> dict[str, str]:
    period = f"{choice.since or 'start'}-to-{choice.until or _first_of_last(1)}"
    return file_names.attachment(request, kind, period, choice.study and f"study-{choice.study}", suffix=suffix)
