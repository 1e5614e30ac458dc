"""The model server's routes, as plain ASGI applications, because a framework adds CPU time to every request."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from fl import __version__
from fl.serving import status
from fl.serving.access_log import Access, AccessLog
from fl.serving.credentials import UNNAMED, Tokens, authorise
from fl.serving.inference import Engine, InferenceJob
from fl.serving.metrics import Metrics
from fl.serving.protocol import RequestError, Response
from fl.serving.repository import Repository
from fl.system.network.http import OVER_LIMIT

Message = Mapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

BUFFERED_BODIES = 4
"""All request bodies in memory together may have this many times the size of the largest."""

_LINGER_S = 2.0
"""How long a refused ``Expect: 100-continue`` waits for more of a body that the client may be sending anyway."""

_HEALTH = ("/v2/health/live", "/v2/health/ready")
_ROUTES = {"/v2": "server", "/v2/models": "models", "/metrics": "metrics"}
_MODEL_ROUTE = re.compile(r"/v2/models/([^/]+)(?:/versions/([^/]+))?(?:/(infer|ready))?/?")
_ERROR_HEADERS = {401: [(b"www-authenticate", b"Bearer")], 503: [(b"retry-after", b"1")]}


class Api:
    """The applications of the inference port (``inference``) and the status port (``monitoring``).

    Args:
        repository: The models.
        engine: Runs the requests.
        max_body_bytes: The largest request body.
        token: The bearer token of the inference port; health probes need none.
        status_token: The bearer token of the status document.
        access_log: Receives the requests on the inference port, except health probes.
        problems: Returns what is wrong with the server's own files, by kind of file; empty for a file that works.
    """

    def __init__(
        self,
        repository: Repository,
        engine: Engine,
        *,
        max_body_bytes: int,
        token: str,
        status_token: str,
        access_log: AccessLog | None = None,
        problems: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self._repository, self._engine, self._max_body_bytes = repository, engine, max_body_bytes
        self.tokens: Tokens | None = {token.encode(): UNNAMED} if token else None
        self.status_tokens: Tokens | None = {status_token.encode(): UNNAMED} if status_token else None
        self._access_log, self._problems = access_log, problems
        self._metrics = Metrics(repository, engine, problems=problems)
        self._buffered_bytes = 0
        self.is_draining = False

    async def inference(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request on the inference port."""
        began_s, exchange, access = time.perf_counter(), _Exchange(scope, receive, send), Access()
        route, path = _MODEL_ROUTE.fullmatch(scope["path"]), scope["path"].rstrip("/")
        try:
            exchange.check()
            if route and route[3] == "infer" and scope["method"] == "POST":
                response = await self._infer(InferenceJob(route[1], route[2]), exchange, access)
            else:
                if path not in _HEALTH:
                    access.token = authorise(exchange.headers, self.tokens)
                response = self._get(scope, route)
        except RequestError as err:
            response = Response.of({"error": err.message}, err.code)
        if self._access_log and path not in _HEALTH:
            access.client, access.method = (scope.get("client") or [""])[0], scope["method"]
            access.route = (route[3] or "metadata") if route else _ROUTES.get(path, "")
            access.model = route[1] if route and (access.version or route[1] in self._repository.models) else ""
            access.status, access.duration_ms = response.code, round(1000 * (time.perf_counter() - began_s), 2)
            self._access_log.write(access)
        await exchange.finish(response, allowed=b"POST" if route and route[3] == "infer" else b"GET, HEAD")

    async def monitoring(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request on the status port."""
        exchange = _Exchange(scope, receive, send)
        try:
            exchange.check()
            _check_get(scope)
            if scope["path"] == status.PATH:
                authorise(exchange.headers, self.status_tokens)
                problems = tuple(filter(None, self._problems().values()))
                response = Response(
                    dataclasses.replace(self._repository.status(), problems=problems).to_json().encode()
                )
            elif scope["path"] in _HEALTH:
                response = self._health(scope["path"])
            elif scope["path"] == "/metrics":
                response = self._metrics.render()
            else:
                raise RequestError("unknown path; this is the status port, not the inference port", 404)
        except RequestError as err:
            response = Response.of({"error": err.message}, err.code)
        await exchange.finish(response, allowed=b"GET, HEAD")

    def _get(self, scope: Message, route: re.Match[str] | None) -> Response:
        path = scope["path"].rstrip("/")
        if route is None and path not in (*_HEALTH, *_ROUTES):
            raise RequestError("unknown path; inference is POST /v2/models/NAME/infer", 404)
        if route and route[3] == "infer":
            raise RequestError("inference needs the method POST", 405)
        _check_get(scope)
        if route:
            return self._describe(route[1], route[2], only_readiness=route[3] == "ready")
        if path in _HEALTH:
            return self._health(path)
        if path == "/metrics":
            return self._metrics.render()
        if path == "/v2/models":
            return Response.of({"models": list(self._repository.models)})
        return Response.of({"name": "fedfleet", "version": __version__, "extensions": ["binary_tensor_data"]})

    def _health(self, path: str) -> Response:
        if path.endswith("live"):
            return Response.of({"live": True})
        is_ready = self._repository.is_ready and not self.is_draining
        # The specification calls the field "live"; KServe's client reads "ready".
        return Response.of({"live": is_ready, "ready": is_ready}, 200 if is_ready else 503)

    def _describe(self, name: str, number: str | None, *, only_readiness: bool) -> Response:
        model = self._repository.model(name)
        if only_readiness and number is None and model.serving is None:
            return Response.of({"name": name, "ready": False}, 503)
        version = model.select(number)
        if only_readiness:
            return Response.of({"name": name, "ready": True})
        numbers = [str(available.number) for available in model.available]
        return Response.of({"name": name, "versions": numbers, **version.schema.metadata()})

    async def _infer(self, job: InferenceJob, exchange: _Exchange, access: Access) -> Response:
        began_s, headers = time.perf_counter(), exchange.headers
        try:
            access.token = authorise(headers, self.tokens)
            self._repository.model(job.name)
            if headers.get(b"content-encoding", b"identity").lower() != b"identity":
                raise RequestError("compressed requests are not supported", 415)
            self._check_size(_length(headers, "Content-Length") or 0)
            job.json_bytes = _length(headers, "Inference-Header-Content-Length")
            response = await self._read_and_submit(job, exchange.receive)
        except RequestError as err:
            response = Response.of({"error": err.message}, err.code)
        self._metrics.record(job.name, job.version, response.code, job.rows, time.perf_counter() - began_s)
        access.version, access.rows = job.version, job.rows
        return response

    async def _read_and_submit(self, job: InferenceJob, receive: Receive) -> Response:
        parts: list[bytes] = []
        size_bytes, has_more = 0, True
        try:
            while has_more:
                message = await receive()
                if message["type"] == "http.disconnect":
                    raise RequestError("the request was not received completely", 408)
                parts.append(message["body"])
                has_more = message["more_body"]
                size_bytes += len(parts[-1])
                self._buffered_bytes += len(parts[-1])
                self._check_size(size_bytes)
                if self._buffered_bytes > BUFFERED_BODIES * self._max_body_bytes:
                    raise RequestError("too many large requests are in progress; retry later", 503)
            job.body = b"".join(parts)
            parts.clear()
            return await self._engine.submit(job)
        finally:
            self._buffered_bytes -= size_bytes

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._max_body_bytes:
            raise RequestError(f"the body has more than {self._max_body_bytes:,} bytes; split the request", 413)


class _Exchange:
    """One request and its response, with the rules of HTTP that apply to every route."""

    def __init__(self, scope: Message, receive: Receive, send: Send) -> None:
        self._scope, self._receive, self._send = scope, receive, send
        self.headers: dict[bytes, bytes] = dict(scope["headers"])
        self._must_close = bool(scope.get("state", {}).get(OVER_LIMIT))
        self._awaits_continue = self.headers.get(b"expect", b"").lower() == b"100-continue"
        self._has_more_body = b"content-length" in self.headers or b"transfer-encoding" in self.headers

    def check(self) -> None:
        """Raise ``RequestError`` for a request that no route may answer."""
        if self._must_close and self._scope["path"].rstrip("/") != _HEALTH[0]:
            raise RequestError("too many connections; retry later", 503)
        if sum(name == b"host" for name, _ in self._scope["headers"]) > 1:  # RFC 9112, section 3.2
            raise RequestError("the request has more than one Host header")

    async def receive(self) -> Message:
        """Return the next part of the body. The first call sends ``100 Continue`` if the client waits for it."""
        self._awaits_continue = False
        message = await self._receive()
        self._has_more_body = message.get("more_body", False)
        return message

    async def finish(self, response: Response, *, allowed: bytes) -> None:
        """Send the response, and discard the rest of the body.

        Closing a connection with unread data resets it, and the client then loses the response. The connection's
        deadline limits the time that this takes.
        """
        # Whether the body will follow is unknown, so the next request would be indistinguishable from it.
        is_refused = self._awaits_continue
        start = _start(response, close=self._must_close or is_refused)
        if response.code == 405:
            start["headers"].append((b"allow", allowed))
        await self._send(start)
        await self._send({"type": "http.response.body", "body": response.body, "more_body": self._has_more_body})
        if self._has_more_body:
            with contextlib.suppress(TimeoutError):
                while self._has_more_body:
                    async with asyncio.timeout(_LINGER_S if is_refused else None):
                        await self.receive()
            await self._send({"type": "http.response.body", "body": b""})


async def respond(send: Send, response: Response, *, close: bool = False) -> None:
    """Send a response, and optionally close the connection after it."""
    await send(_start(response, close=close))
    await send({"type": "http.response.body", "body": response.body})


def _start(response: Response, *, close: bool) -> dict[str, Any]:
    headers = [(b"content-type", response.content_type), (b"content-length", b"%d" % len(response.body))]
    if response.json_bytes is not None:
        headers.append((b"inference-header-content-length", b"%d" % response.json_bytes))
    if close:
        headers.append((b"connection", b"close"))
    headers += _ERROR_HEADERS.get(response.code, ())
    return {"type": "http.response.start", "status": response.code, "headers": headers}


def _check_get(scope: Message) -> None:
    if scope["method"] not in ("GET", "HEAD"):
        raise RequestError("this path needs the method GET", 405)


def _length(headers: Mapping[bytes, bytes], name: str) -> int | None:
    value = headers.get(name.lower().encode())
    if value is None:
        return None
    if not value.strip().isdigit() or len(value) > 20:
        raise RequestError(f"{name} must be a number of bytes")
    return int(value)
