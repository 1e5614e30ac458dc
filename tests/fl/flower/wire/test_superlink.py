"""The patched SuperLink responds as the unpatched one does."""

import asyncio
import importlib
import re

import httpx
import pytest
from starlette.responses import Response
from starlette.testclient import TestClient

from fl.flower.wire import superlink

PROTOBUF = {"content-type": "application/protobuf", "accept": "application/protobuf"}
REQUESTS = [
    ("GET", "/health", {}),
    ("GET", "/nothing", {}),
    ("POST", "/v1/control/list-runs", PROTOBUF),
    ("POST", "/v1/control/list-runs", {"content-type": "text/plain"}),
    ("POST", "/v1/control/get-login-details", PROTOBUF),
    ("POST", "/v1/fleet/pull-messages", PROTOBUF),
    ("POST", "/v1/fleet/register-node", PROTOBUF),
    ("POST", "/v1/runtime/send-task-heartbeat", PROTOBUF | {"flwr-task-token": "none"}),
    ("POST", "/v1/runtime/acquire-task", PROTOBUF),
]


def answers(module):
    """Status, headers and body of each request, but for times."""
    with TestClient(module.create_app(), raise_server_exceptions=False) as client:
        found = [client.request(method, path, headers=headers) for method, path, headers in REQUESTS]
    return [(answer.status_code, dict(answer.headers), re.sub(rb"[0-9]", b"0", answer.content)) for answer in found]


@pytest.fixture
def module(monkeypatch):
    monkeypatch.setenv("FLWR_DATABASE", ":flwr-in-memory:")
    found = importlib.import_module("flwr.superlink.main")
    monkeypatch.setattr(found, "_get_middleware", found._get_middleware)  # taken back afterwards
    return found


def test_every_request_is_answered_as_by_flowers_own(module):
    plain = answers(module)
    superlink.add_long_polling()
    assert answers(module) == plain
    assert {status for status, _, _ in plain} >= {200, 401, 404}


def test_flowers_middleware_is_neither_wrapped_nor_reordered(module):
    plain = [entry.cls for entry in module._get_middleware()]
    superlink.add_long_polling()
    assert [entry.cls for entry in module._get_middleware()] == [superlink._long_poll, *plain]
    assert {"ControlAuthenticationMiddleware", "NodeAuthMiddleware"} <= {cls.__name__ for cls in plain}


def test_the_routes_of_the_long_poll_are_flowers(module):
    with TestClient(module.create_app(), raise_server_exceptions=False) as client:
        for path in (superlink.START_RUN, superlink.ACQUIRE_TASK):
            assert client.get(path).status_code == 405


def test_an_empty_response_is_delayed_until_a_run_starts_and_a_task_is_returned_immediately(monkeypatch):
    def client(body):
        return httpx.AsyncClient(
            transport=httpx.ASGITransport(superlink._long_poll(Response(body))), base_url="http://it"
        )

    async def scenario():
        async with client(b"") as idle, client(b"a task") as busy, asyncio.timeout(30):
            assert (await busy.post(superlink.ACQUIRE_TASK)).content == b"a task"
            for _ in range(2):
                asking = asyncio.create_task(idle.post(superlink.ACQUIRE_TASK))
                await asyncio.sleep(0.02)
                assert not asking.done()
                await idle.post(superlink.START_RUN)
                assert (await asking).status_code == 200

    monkeypatch.setattr(superlink, "LONG_POLL_S", 3600)
    asyncio.run(scenario())
