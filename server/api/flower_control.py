"""The part of Flower's Control API that ``flwr login``, ``run``, ``list``, ``log``, ``pull`` and ``stop`` use.

The routes call the same actions and views as the REST API; no request is forwarded to SuperLink. They accept only
bearer tokens, never a session cookie, and therefore need no CSRF token. Flower is imported on the first call, because
it is slow to import and an API replica needs it for nothing else.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request, Response
from fastapi.responses import JSONResponse, StreamingResponse
from fastapi.routing import APIRoute
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from fl.config.names import printable
from fl.errors import FLError, InputError, StorageError
from server.actions.device_logins import EXPIRES_IN_S, DeviceLogins
from server.actions.runs import only_project
from server.actions.users import check_project
from server.api.auth import CurrentUser, address_of, flower_cli_user
from server.api.context import context_of
from server.api.errors import RateLimitError, problem, status_of
from server.api.routes.sites import labels_from
from server.scheduler.states import FINISHED
from server.views.page import NotFoundError, find_run
from server.views.run import flower_cli as views
from server.views.run import run_condition
from server.views.run.app_files import directory_of
from server.views.run.run_log import readable

LOGIN_PAGE = "/flwr/login"
POLL_INTERVAL_S = 2
OPTION_PREFIX = "fedfleet."
"""Prefix of the ``--run-config`` keys that are options of the submission, for which ``flwr run`` has no flags."""

POLL_EVERY_S = 0.5
MAX_STREAMS, MAX_STREAMS_PER_USER = 64, 16
"""Limits of one API process."""

_READERS = ThreadPoolExecutor(MAX_STREAMS, thread_name_prefix="flwr-log")
"""A read waits for new output, so streams have their own threads and cannot starve the other routes."""


class _Route(APIRoute):
    """A route whose errors include the hint in ``detail``, the only field that ``flwr`` prints."""

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        handle = super().get_route_handler()

        async def handle_errors(request: Request) -> Response:
            try:
                return await handle(request)
            except FLError as err:
                detail = f"{err.message} (hint: {err.hint})" if err.hint else err.message
                headers = problem(request, err).headers
                kept = {name: headers[name] for name in ("www-authenticate", "retry-after") if name in headers}
                return JSONResponse({"detail": printable(detail, 2000)}, status_of(err), kept)

        return handle_errors


router = APIRouter(prefix="/v1/control", route_class=_Route, include_in_schema=False)


class _Options(BaseModel):
    """The options of a submission, with the limits of the REST API."""

    model_config = ConfigDict(extra="forbid", strict=True)

    project: Annotated[str, Field(max_length=63)] = ""
    priority: Annotated[int, Field(ge=-1000, le=1000)] = 0
    sites: Annotated[str, Field(max_length=10_000)] = ""
    dataset: Annotated[str | None, Field(max_length=63)] = None
    purpose: Annotated[str | None, Field(max_length=10_000)] = None


def _operator(request: Request) -> CurrentUser:
    current = flower_cli_user(request)
    context_of(request).writes.check(current.name, what=f"changes by {current.name}")
    current.check("operator")
    return current


async def _body(request: Request) -> bytes:
    return await request.body()


# Dependencies run in the order of a route's parameters, so the body is read only after authentication.
Viewer = Annotated[CurrentUser, Depends(flower_cli_user)]
Operator = Annotated[CurrentUser, Depends(_operator)]
Body = Annotated[bytes, Depends(_body)]


def public_address(request: Request) -> str:
    """Return the ``host:port`` that this client used; ``control.public_url`` may resolve only inside a cluster."""
    return request.url.netloc


@router.post("/get-login-details")
def start_login(request: Request) -> Response:
    """Start a login, and return the dashboard URL at which the user approves it."""
    from fl.flower.wire import control_server as wire

    context, address = context_of(request), address_of(request)
    # A separate bucket, so that unfinished logins do not block the valid tokens of others behind the same proxy.
    context.sign_ins.check(f"flwr login {address}", what=f"logins from {address}")
    device_code, user_code = DeviceLogins(context.actions.users).start(address)
    url = f"https://{public_address(request)}{LOGIN_PAGE}?code={user_code}"  # flwr logs in only over TLS
    return _respond(wire.login_details(device_code, url, expires_in_s=EXPIRES_IN_S, interval_s=POLL_INTERVAL_S))


@router.post("/get-auth-tokens")
def poll_login(request: Request, body: Body) -> Response:
    """Return the access token once the login is approved."""
    from fl.flower.wire import control_server as wire

    logins = DeviceLogins(context_of(request).actions.users)
    return _respond(wire.auth_tokens(logins.redeem(wire.parse_device_code(body), address_of(request))))


@router.post("/start-run")
def start_run(request: Request, current: Operator, body: Body) -> Response:
    """Queue an uploaded Flower app."""
    from fl.flower.wire import control_server as wire

    context, submission = context_of(request), wire.parse_start_run(body)
    options, overrides = _split_options(submission.overrides)
    project = _choose_project(current, options.project, submission.federation)
    name = context.actions.runs.submit_bundle(
        current.actor,
        submission.bundle,
        overrides,
        project=project,
        priority=options.priority,
        sites=labels_from(options.sites.split()),
        dataset=options.dataset,
        purpose=options.purpose,
    )
    with context.store.read() as session:
        run_id = find_run(session, name, None).number
    note = f"queued as {name}; see https://{public_address(request)}/runs/{name}"
    return _respond(wire.run_started(run_id, views.federation_of(project), note))


@router.post("/list-runs")
def list_runs(request: Request, current: Viewer, body: Body) -> Response:
    """List the newest runs of the user's projects, or one run."""
    from fl.flower.wire import control_server as wire

    context, now_s = context_of(request), time.time()
    run_id, limit = wire.parse_list_runs(body)
    with context.store.read() as session:
        if run_id is None:
            runs = views.newest(session, limit, current.visible)
        else:
            runs = [views.find_by_id(session, run_id, current.visible)]
        listed = [views.describe(session, run, context.home.runs, now_s) for run in runs]
    return _respond(wire.run_list(listed, now_s))


@router.post("/stop-run")
def stop_run(request: Request, current: Operator, body: Body) -> Response:
    """Stop a run."""
    from fl.flower.wire import control_server as wire

    context = context_of(request)
    with context.store.read() as session:
        name = views.find_by_id(session, wire.parse_stop_run(body), current.visible).name
    context.actions.runs.stop(current.actor, name)
    return _respond(wire.run_stopped())


@router.post("/stream-logs")
def stream_logs(request: Request, current: Viewer, body: Body) -> Response:
    """Stream a run's log until the run ends or is paused."""
    from fl.flower.wire import control_server as wire

    run_id, after_s = wire.parse_stream_logs(body)
    with context_of(request).store.read() as session:
        views.find_by_id(session, run_id, current.visible)
    stream = LogStream(request, current.name, run_id, after_s)
    frames = (wire.log_frame(text, latest_s) async for text, latest_s in stream.chunks())
    return StreamingResponse(frames, media_type=wire.STREAM_MEDIA_TYPE, headers={"X-Accel-Buffering": "no"})


@router.post("/pull-artifacts")
def _pull_files(request: Request, current: Viewer, body: Body) -> Response:
    """Return the URL of a run's files. It contains no credential, because ``flwr`` prints it."""
    from fl.flower.wire import control_server as wire

    context = context_of(request)
    with context.store.read() as session:
        run = views.find_by_id(session, wire.parse_pull(body), current.visible)
    directory_of(context.home, run)  # refuses other kinds of run
    scheme = "https" if context.is_secure else request.url.scheme
    return _respond(wire.download_url(f"{scheme}://{public_address(request)}/runs/{run.name}/files.zip"))


@router.post("/{call}")
def refuse_call(call: str) -> Response:
    """Refuse every other call of the Control API."""
    raise NotFoundError(
        f"a fedfleet centre does not support Flower's {call[:60]}",
        hint="it supports flwr login, run, list, log, pull and stop; use fl or the dashboard for everything else",
    )


def _respond(content: bytes) -> Response:
    from fl.flower.wire.control_server import MEDIA_TYPE

    return Response(content, media_type=MEDIA_TYPE)


def _split_options(
    values: dict[str, bool | int | float | str],
) -> tuple[_Options, dict[str, bool | int | float | str]]:
    """Separate the submission's options from the overrides of the app's run config."""
    options = {key.removeprefix(OPTION_PREFIX): value for key, value in values.items() if key.startswith(OPTION_PREFIX)}
    overrides = {key: value for key, value in values.items() if not key.startswith(OPTION_PREFIX)}
    try:
        return _Options.model_validate(options), overrides
    except ValidationError as err:
        first = err.errors()[0]
        raise InputError(
            f"--run-config {OPTION_PREFIX}{first['loc'][0]!s:.80}: {first['msg'].lower()}",
            hint=f"the options are {', '.join(OPTION_PREFIX + name for name in _Options.model_fields)}",
        ) from err


def _choose_project(current: CurrentUser, option: str, federation: str) -> str:
    """Return the project from ``fedfleet.project`` or the federation, or else the user's default project."""
    project = views.project_of(federation) if federation else option
    if option and option != project:
        raise InputError(
            f"{OPTION_PREFIX}project is {option!r}, but the federation is {federation[:80]!r}", hint="set only one"
        )
    if not project and not federation:
        project = only_project(current.visible)
        if current.visible is not None and project not in current.visible:
            known = ", ".join(views.federation_of(name) for name in sorted(current.visible))
            raise InputError("the run names no project", hint=f"add --federation with one of {known}")
    current.check_project(check_project(project))
    return project


class LogStream:
    """One client's stream.

    Args:
        request: The request, which is authenticated again before each read.
        user: The user's name.
        run_id: The run's number.
        after_s: The Unix time after which the log starts.

    Raises:
        RateLimitError: If too many streams are open.
    """

    def __init__(self, request: Request, user: str, run_id: int, after_s: float) -> None:
        self._request, self._user, self._run_id, self._after_s = request, user, run_id, after_s
        self._open = context_of(request).log_streams
        self._state = self._error = ""
        if self._open[user] >= MAX_STREAMS_PER_USER or sum(list(self._open.values())) >= MAX_STREAMS:
            raise RateLimitError("too many log streams are open", again_after_s=30)

    async def chunks(self) -> AsyncIterator[tuple[str, float]]:
        """Yield text and the time of its last line. The first chunk is the whole log so far.

        Empty chunks are yielded too, so that proxies do not close an idle stream.
        """
        self._open[self._user] += 1
        try:
            while True:
                text, is_last = await asyncio.get_running_loop().run_in_executor(_READERS, self._poll)
                yield _for_terminal(text), self._after_s
                if is_last:
                    return
                await asyncio.sleep(POLL_EVERY_S)
        finally:
            self._open[self._user] -= 1

    def _poll(self) -> tuple[str, bool]:
        """Return the new text, and whether the stream ends after it."""
        context = context_of(self._request)
        try:
            current = flower_cli_user(self._request)
            with context.store.read() as session:  # before the log, so that the log's end is not missed
                run = views.find_by_id(session, self._run_id, current.visible)
        except (StorageError, RateLimitError) as err:
            return self._report(f"the log is delayed: {err.message}"), False
        except FLError as err:
            return self._report(f"the log stream ended: {err.message}"), True
        output = notice = ""
        if run.flower_run or run.lives:
            try:
                output, self._after_s, _ = context.log(run.name, run.flower_run, after=self._after_s)
                self._error = ""
            except FLError as err:
                notice = self._report(f"cannot read the log: {err.message}")
        text = readable(output)
        if run.state != self._state:
            self._state = run.state
            label = run_condition.of(run, time.time()).label if run.state == "completed" else run.state
            notice += f"fedfleet: run {run.number} is {label}{f': {run.reason}' if run.reason else ''}\n"
        if notice and text and not text.endswith("\n"):
            text += "\n"
        return text + notice, not output and (run.state in FINISHED or run.state == "paused")

    def _report(self, error: str) -> str:
        """Return a line for an error, unless it repeats the previous one."""
        is_new, self._error = error != self._error, error
        return f"fedfleet: {error}\n" if is_new else ""


def _for_terminal(text: str) -> str:
    """Replace control characters, with which an app's output could control the terminal of another user."""
    return "".join(letter if letter.isprintable() or letter in "\n\t" else " " for letter in text)
