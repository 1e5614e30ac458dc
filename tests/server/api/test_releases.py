"""The routes that upload an artifact and start a release."""

import dataclasses
import errno
import hashlib
import os

import pytest

from server.api.security import MAX_BODY_BYTES
from tests.support.releases import Fleet

URL = "/api/v1/releases/production"
CONTENT = bytes(range(256)) * (MAX_BODY_BYTES // 200)
ARTIFACT = f"{URL}/artifacts/{hashlib.sha256(CONTENT).hexdigest()}"


@pytest.fixture
def fleet(tmp_path):
    made = Fleet(tmp_path)
    yield made
    made.store.close()


def files(fleet):
    return [path.read_bytes() for path in fleet.home.artifacts.glob("*/*")]


def test_an_artifact_may_exceed_the_limit_of_other_requests(fleet):
    client = fleet.control_plane.client()
    assert client.post(URL, content=CONTENT).status_code == 413
    assert client.put(ARTIFACT, content=CONTENT).status_code == 204
    assert client.get(ARTIFACT).json()["size_bytes"] == len(CONTENT)
    assert files(fleet) == [CONTENT]
    assert [row.action for row in fleet.audited()] == ["release.upload"]


@pytest.mark.parametrize(
    ("content", "detail"), [(CONTENT[:-1] + b"x", "has the SHA-256"), (b"", "is empty")], ids=["changed", "empty"]
)
def test_a_wrong_upload_does_not_replace_the_stored_artifact(fleet, content, detail):
    client = fleet.control_plane.client()
    client.put(ARTIFACT, content=CONTENT)
    response = client.put(ARTIFACT, content=content)
    assert response.status_code == 422
    assert detail in response.json()["detail"]
    assert files(fleet) == [CONTENT]


@pytest.mark.parametrize("body", [lambda: CONTENT, lambda: iter([CONTENT])], ids=["with-length", "chunked"])
def test_an_oversized_upload_leaves_nothing(fleet, monkeypatch, body):
    monkeypatch.setattr("server.api.security.MAX_MODEL_BYTES", len(CONTENT) - 1)
    assert fleet.control_plane.client().put(ARTIFACT, content=body()).status_code == 413
    assert files(fleet) == fleet.audited() == []


def test_a_full_disk_is_reported_and_leaves_nothing(fleet, monkeypatch):
    def full(descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    response = fleet.control_plane.client().put(ARTIFACT, content=CONTENT)
    assert (response.status_code, "free some disk space at the centre" in response.json()["hint"]) == (503, True)
    assert files(fleet) == fleet.audited() == []


def test_repeating_the_request_starts_one_rollout(fleet):
    body = {**dataclasses.asdict(fleet.signed(b"model")), "model": 1}
    first, second = (fleet.control_plane.client().post(URL, json=body).json() for _ in range(2))
    assert first == second
    assert [row.action for row in fleet.audited()] == ["release.upload", "release.start"]


@pytest.mark.parametrize(
    ("signed", "changed", "detail"),
    [
        ({}, {"signature": "0" * 128}, "signature does not match"),
        ({"project": "xray"}, {}, "signed for xray/production"),
        ({"alias": "staging"}, {}, "signed for default/staging"),
        ({"number": 2}, {}, "the next release of production is v1"),
        ({"digest": "0" * 64}, {}, "has not been uploaded"),
        ({"size_bytes": 4}, {}, "its artifact has 5 bytes"),
        ({}, {"model": 2}, "production is model 1 now"),
        ({}, {"sites": ["paris"]}, "no site paris"),
        ({}, {"soak_s": 60}, "needs canary sites"),
    ],
)
def test_an_inconsistent_release_is_refused(fleet, signed, changed, detail):
    body = {**dataclasses.asdict(fleet.signed(b"model", **signed)), "model": 1, **changed}
    assert detail in fleet.control_plane.client().post(URL, json=body).json()["detail"]
    assert fleet.serving().releases == ()
