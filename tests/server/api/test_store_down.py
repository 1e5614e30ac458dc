"""While its store is unavailable, the control plane returns 503 everywhere, and it recovers automatically."""

import pytest
from sqlalchemy import select

from server import web
from server.store.backends import VARIABLE
from server.store.tables import Run
from tests.support import control_planes
from tests.support.postgres import PostgresServer, programs

HTML = {"accept": "text/html"}


@pytest.fixture(scope="module")
def store_backend():
    """These tests choose their own databases, so they run only once."""


def test_a_stopped_postgresql_gives_503_everywhere_until_it_restarts(tmp_path, monkeypatch):
    if programs() is None:
        pytest.skip("no PostgreSQL is installed")
    server = PostgresServer()
    try:
        monkeypatch.setenv(VARIABLE, server.database())
        control_plane = control_planes.create(tmp_path)
        web.install(control_plane.app)
        control_planes.fill(control_plane.store, tmp_path)
        client = control_plane.client()
        assert client.get("/api/v1/runs").json()["items"]
        server.stop()
        for path in ("/api/v1/runs", "/api/v1/sites", "/metrics"):
            answer = client.get(path)
            assert answer.status_code == 503, answer.text
        assert client.get("/api/v1/runs").json()["title"] == "StorageError"
        page = client.get("/", headers=HTML)
        assert (page.status_code, "PostgreSQL" in page.text) == (503, True)
        assert client.post("/api/v1/sites", json={"id": "east"}).status_code == 503
        assert client.get("/healthz").status_code == 503
        assert client.get("/livez").status_code == 200
        server.start()
        assert client.get("/healthz").status_code == 200
        assert [run["number"] for run in client.get("/api/v1/runs").json()["items"]] == [2, 1]
        assert {site["id"] for site in client.get("/api/v1/sites").json()["sites"]["items"]} == {"north", "south"}
        control_plane.store.close()
    finally:
        server.end()


def test_a_statement_that_postgresql_rejects_is_a_bug_and_not_an_outage(tmp_path, monkeypatch, postgres, caplog):
    monkeypatch.setenv(VARIABLE, postgres.database())
    control_plane = control_planes.create(tmp_path)

    @control_plane.app.get("/overflow")
    def overflow():
        with control_plane.store.read() as session:
            session.execute(select(Run).where(Run.number < 2**31))

    answer = control_plane.client().get("/overflow")
    control_plane.store.close()
    assert (answer.status_code, answer.json()["code"]) == (500, "bug")
    assert "Retry-After" not in answer.headers
    assert "integer out of range" in caplog.text
