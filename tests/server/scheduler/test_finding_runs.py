"""Only SuperLink's answer that a run is unknown means that the run is gone."""

import json
import types

import httpx
import pytest
from flwr.supercore.error import ApiErrorCode, FlowerError

from fl.errors import UnreachableError
from fl.flower.wire.control import Control
from server.flower import certificates
from server.scheduler.app_submissions import find_flower_run


@pytest.fixture
def find(tmp_path, monkeypatch):
    def find(status, text):
        monkeypatch.setattr(httpx.HTTPTransport, "handle_request", lambda *_: httpx.Response(status, text=text))
        with Control("127.0.0.1:1", certificates.create(tmp_path).ca) as control:
            return find_flower_run(control, types.SimpleNamespace(flower_run="7"))

    return find


def test_an_unknown_run_is_gone(find):
    body = FlowerError(ApiErrorCode.RUN_ID_NOT_FOUND, "unknown").to_json("Run ID not found.")
    assert find(404, json.dumps(body)) is None


def test_a_server_error_says_nothing_about_the_run(find):
    with pytest.raises(UnreachableError, match="status 500"):
        find(500, "Internal Server Error")
