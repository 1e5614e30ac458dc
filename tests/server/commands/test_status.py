"""``fl server status``: the summary, the problems and the active runs."""

import contextlib
import json

import pytest

from fl import cli
from fl.errors import UnreachableError
from server.client import Client
from server.commands import status
from tests.support import control_planes


@pytest.fixture
def client(tmp_path, monkeypatch):
    control_plane = control_planes.create(tmp_path)
    control_planes.fill(control_plane.store, tmp_path)
    with Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=control_plane.client()._transport
    ) as client:
        client.control_plane = control_plane
        monkeypatch.setattr("server.commands.connect.required_client", lambda *_, **__: contextlib.nullcontext(client))
        yield client
    control_plane.store.close()


def test_status_lists_problems_first_with_suggested_commands(client, capsys):
    assert cli.run(["server", "status"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("1 site is offline since ")
    assert lines[3].startswith("south ")
    assert lines[3].endswith("at the site: fl site status")
    assert any(line.startswith("20261126-digits") and "waits for north" in line for line in lines[4:])


def test_status_as_json_matches_the_api(client, capsys):
    assert cli.run(["server", "status", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert [one["subject"] for one in found["troubles"]] == ["south"]
    assert found["sites"] == 2


def test_watch_prints_only_changes_and_survives_a_restart(client, capsys, monkeypatch):
    looks = iter([None, None, UnreachableError("nobody answers"), "back", KeyboardInterrupt()])
    real = client.status

    def look():
        found = next(looks)
        if isinstance(found, BaseException):
            raise found
        if found == "back":
            with client.control_plane.store.write() as session:
                session.merge(control_planes.a_site("south", number=2))
        return real()

    monkeypatch.setattr(client, "status", look)
    monkeypatch.setattr(status, "POLL_INTERVAL_S", 0.0)
    cli.run(["server", "status", "--watch"])
    printed = capsys.readouterr()
    assert printed.out.count("is offline since") == 1
    assert printed.out.count("Healthy: 2 sites, 1 active run, 1 queued run.") == 1
    assert "nobody answers; trying again" in printed.err
