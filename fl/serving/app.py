"""The model server's routes, as plain ASGI applications, because a framework adds CPU time to every request."""

from __future__ import annotations

import hmac
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from fl import __version__
from fl.serving import status
from fl.serving.inference import Engine, Job
from fl.serving.metrics import Metrics
from fl.serving.protocol import RequestError, Response
from fl.serving.repository import Repository

Message = Mapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

BUFFERED_BODIES = 4
"""All request bodies in memory together may have this many times the size of the largest."""

_HEALTH = ("/v2/health/live", "/v2/health/ready")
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
    """

    def __init__(
        self, repository: Repository, engine: Engine, *, max_body_bytes: int, token: str, status_token: str
    ) -> None:
        self._repository, self._engine, self._max_body_bytes = repository, engine, max_body_bytes
        self._token, self._status_token = token.encode(), status_token.encode()
        self._metrics = Metrics(repository, engine)
        self._buffered_bytes = 0
        self.is_draining = False

    async def inference(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request on the inference port."""
        route = _MODEL_ROUTE.fullmatch(scope["path"])
        try:
            if route and route[3] == "infer" and scope["method"] == "POST":
                response = await self._infer(Job(route[1], route[2]), dict(scope["headers"]), receive)
            else:
                response = self._get(scope, route)
        except RequestError as err:
            response = Response.of({"error": err.message}, err.code)
        await respond(send, response)

    async def monitoring(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request on the status port."""
        try:
            _check_get(scope)
            if scope["path"] == status.PATH:
                _authorise(dict(scope["headers"]), self._status_token)
                response = Response(self._repository.status().to_json().encode())
            elif scope["path"] in _HEALTH:
                response = self._health(scope["path"])
            elif scope["path"] == "/metrics":
                response = self._metrics.render()
            else:
                raise RequestError("unknown path; this is the status port, not the inference port", 404)
        except RequestError as err:
            response = Response.of({"error": err.message}, err.code)
        await respond(send, response)

    def _get(self, scope: Message, route: re.Match[str] | None) -> Response:
        path = scope["path"].rstrip("/")
        if path not in _HEALTH:
            _authorise(dict(scope["headers"]), self._token)
        if route is None and path not in (*_HEALTH, "/v2", "/v2/models", "/metrics"):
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

    async def _infer(self, job: Job, headers: Mapping[bytes, bytes], receive: Receive) -> Response:
        began_s = time.perf_counter()
        try:
            _authorise(headers, self._token)
            self._repository.model(job.name)
            if headers.get(b"content-encoding", b"identity").lower() != b"identity":
                raise RequestError("compressed requests are not supported", 415)
            self._check_size(_length(headers, "Content-Length") or 0)
            job.json_bytes = _length(headers, "Inference-Header-Content-Length")
            response = await self._read_and_submit(job, receive)
        except RequestError as err:
            response = Response.of({"error": err.message}, err.code)
        self._metrics.record(job.name, job.version, response.code, job.rows, time.perf_counter() - began_s)
        return response

    async def _read_and_submit(self, job: Job, receive: Receive) -> Response:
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


async def respond(send: Send, response: Response, *, close: bool = False) -> None:
    """Send a response, and optionally close the connection after it."""
    headers = [(b"content-type", response.content_type), (b"content-length", b"%d" % len(response.body))]
    if response.json_bytes is not None:
        headers.append((b"inference-header-content-length", b"%d" % response.json_bytes))
    if close:
        headers.append((b"connection", b"close"))
    headers += _ERROR_HEADERS.get(response.code, ())
    await send({"type": "http.response.start", "status": response.code, "headers": headers})
    await send({"type": "http.response.body", "body": response.body})


def _authorise(headers: Mapping[bytes, bytes], token: bytes) -> None:
    if token:
        scheme, _, given = headers.get(b"authorization", b"").partition(b" ")
        if scheme.lower() != b"bearer" or not hmac.compare_digest(given.strip(), token):
            raise RequestError("missing or wrong token; send the header Authorization: Bearer TOKEN", 401)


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
