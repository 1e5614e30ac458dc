"""Uploads of an artifact in parts: the route, and the client behind an unreliable proxy."""

import errno
import hashlib
import os
import random

import httpx
import pytest

from fl.errors import ConfigError, InputError, UnreachableError
from fl.serving.release import MAX_MODEL_BYTES
from server.api.limits import Limit
from server.client import Client
from tests.support.errors import raises_error
from tests.support.releases import Fleet

MIB = 1 << 20
CONTENT = random.Random(0).randbytes(3 * MIB + 5)
SIZE = len(CONTENT)
DIGEST = hashlib.sha256(CONTENT).hexdigest()
ARTIFACT = f"/api/v1/releases/production/artifacts/{DIGEST}"


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.setattr("server.client.upload.RETRY_DELAYS_S", (0, 0))
    made = Fleet(tmp_path)
    yield made
    made.store.close()


def files(fleet):
    return {path.name: path.read_bytes() for path in fleet.home.artifacts.glob("*/*")}


def assert_stored_once(fleet):
    assert files(fleet) == {f"{DIGEST}.onnx": CONTENT}
    assert [row.action for row in fleet.audited()] == ["release.upload"]


def send(client, offset, content=None, size_bytes=SIZE):
    content = CONTENT[offset : offset + MIB] if content is None else content
    return client.patch(ARTIFACT, params={"offset": offset, "size_bytes": size_bytes}, content=content)


def upload(fleet, proxy=lambda request, forward: forward(), content=CONTENT):
    """Upload through a function that stands in for a proxy, and return the reported progress."""
    backend, progress = fleet.control_plane.client(), []

    def handle(request):
        def forward():
            response = backend.request(request.method, str(request.url), content=request.read())
            return httpx.Response(response.status_code, headers=response.headers, content=response.content)

        return forward() if request.method == "GET" else proxy(request, forward)

    file = fleet.control_plane.folder / "model.onnx"
    file.write_bytes(content)
    with Client("https://fl.example.org", "token", transport=httpx.MockTransport(handle)) as client:
        client.upload_artifact("production", file, DIGEST, progress=progress.append)
    return progress


def limited_to(limit_bytes):
    return lambda request, forward: (
        httpx.Response(413, html="<h1>413") if len(request.read()) > limit_bytes else forward()
    )


def test_an_upload_passes_the_default_limit_of_nginx(fleet):
    assert upload(fleet, limited_to(MIB)) == [MIB, 2 * MIB, 3 * MIB, SIZE]
    assert_stored_once(fleet)


def test_a_proxys_refusal_is_reported_as_a_size_limit(fleet):
    with raises_error(ConfigError, "request_too_long"):
        upload(fleet, limited_to(1000))


def test_a_second_call_continues_an_interrupted_upload(fleet):
    def fails_at_the_fourth_part(request, forward):
        return httpx.Response(502) if int(request.url.params["offset"]) >= 3 * MIB else forward()

    with pytest.raises(UnreachableError, match="proxy"):
        upload(fleet, fails_at_the_fourth_part)
    assert fleet.control_plane.client().get(ARTIFACT).status_code == 404
    assert upload(fleet) == [3 * MIB, SIZE]
    assert_stored_once(fleet)


def test_parts_whose_responses_are_lost_are_stored_once(fleet):
    seen = set()

    def loses_each_first_response(request, forward):
        response = forward()
        if request.url not in seen:
            seen.add(request.url)
            raise httpx.ReadError("connection reset")
        return response

    upload(fleet, loses_each_first_response)
    assert_stored_once(fleet)


def test_an_upload_starts_again_if_the_centre_has_lost_its_parts(fleet):
    requests = []

    def deletes_before_the_third_part(request, forward):
        requests.append(request)
        if len(requests) == 3:
            next(fleet.home.artifacts.glob("*/*.part")).unlink()
        return forward()

    assert upload(fleet, deletes_before_the_third_part) == [MIB, 2 * MIB, 0, MIB, 2 * MIB, 3 * MIB, SIZE]
    assert_stored_once(fleet)


@pytest.mark.parametrize(
    ("content", "detail"), [(b"x" + CONTENT[1:], "SHA-256"), (b"", "empty")], ids=["other", "empty"]
)
def test_a_wrong_file_is_discarded_and_does_not_block_the_right_one(fleet, content, detail):
    with pytest.raises(InputError, match=detail):
        upload(fleet, content=content)
    assert files(fleet) == {}
    upload(fleet)
    assert_stored_once(fleet)


def test_a_part_after_a_gap_is_not_written(fleet):
    client = fleet.control_plane.client()
    assert [send(client, offset).json()["received_bytes"] for offset in (MIB, 0, 2 * MIB)] == [0, MIB, MIB]
    assert list(files(fleet).values()) == [CONTENT[:MIB]]


def test_parts_are_authorised_and_limited_in_size(fleet):
    client = fleet.control_plane.client()
    assert send(fleet.control_plane.client(None), 0).status_code == 401
    assert send(fleet.control_plane.user("vera", "viewer"), MIB).status_code == 403
    assert send(client, 0, CONTENT).status_code == 413
    assert send(client, 0, size_bytes=MAX_MODEL_BYTES + 1).status_code == 422
    assert send(client, 0, size_bytes=MIB - 1).status_code == 422
    assert files(fleet) == {}


def test_an_upload_counts_as_one_change_for_the_rate_limit(fleet):
    object.__setattr__(fleet.control_plane.app.state.context, "writes", Limit(1))
    upload(fleet)
    assert_stored_once(fleet)
    client = fleet.control_plane.client()
    assert send(client, 0).status_code == send(client, "00", b"x").status_code == 429


def test_a_full_disk_keeps_the_parts(fleet, monkeypatch):
    def full(descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    client = fleet.control_plane.client()
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        assert [send(client, part * MIB).status_code for part in range(4)] == [200, 200, 200, 503]
    assert upload(fleet) == [SIZE]
    assert_stored_once(fleet)
