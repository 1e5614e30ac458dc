"""Reporting rollouts to the control plane's audit log, through the real API."""

import json

import httpx
import pytest
from sqlalchemy import select

from edge.fleet import commands
from edge.fleet import rollout as machine
from edge.fleet.centre import CentreCommand
from edge.fleet.config import CentreSection
from edge.fleet.rollout.audit_reporter import AuditReporter
from edge.fleet.rollout.state import begin
from fl import console
from fl.errors import ConfigError
from server.client import Client
from server.commands.run import run_client, run_list
from server.store import audit
from server.store.tables import Round, Run
from tests.support import control_planes
from tests.support.fleet import made
from tests.support.fleet.fake_centre import FakeCentre


class Transport(httpx.BaseTransport):
    """Hands requests to an app in this process."""

    def __init__(self, app):
        self._client = control_planes.TestClient(app, base_url="https://fl.example.org")

    def handle_request(self, request):
        answer = self._client.request(request.method, str(request.url), headers=request.headers, content=request.read())
        return httpx.Response(answer.status_code, headers=answer.headers, content=answer.content)


@pytest.fixture
def control_plane(tmp_path):
    made = control_planes.create(tmp_path / "centre")
    yield made
    made.store.close()


@pytest.fixture
def section(control_plane, tmp_path):
    """``centre`` of a fleet file, for a user with a role."""

    def section(role="operator", projects=("*",)):
        control_plane.users.add_user(control_planes.OPERATOR, "ada", role, projects)
        file = tmp_path / "token"
        file.touch(mode=0o600)
        file.write_text(control_plane.users.add_token(control_planes.OPERATOR, "ada").secret)
        return CentreSection(control_plane="https://fl.example.org", token_file=file)

    return section


def rows(control_plane):
    with control_plane.store.read() as session:
        audit.verify(audit.rows(session))
        found = [row for row in audit.rows(session) if row.action.startswith("fleet.")]
        return [(row.action, row.subject, row.who, row.via, json.loads(row.after)) for row in found]


@pytest.fixture
def session(tmp_path):
    """A fleet of three fake sites, one of which is the canary."""
    return made.fake_fleet(tmp_path, {"a": {"labels": {"ring": "canary"}}, "b": {}, "c": {}})


def test_a_rollout_and_its_rollback_are_audited_with_the_user_and_each_wave(
    control_plane, section, session, tmp_path, monkeypatch
):
    monkeypatch.setattr(machine, "POLL_S", 0.01)
    config, transport = section(), Transport(control_plane.app)
    monkeypatch.setattr(
        "edge.fleet.rollout.audit_reporter.AuditReporter",
        lambda _, say: AuditReporter(config, say, transport=transport),
    )
    monkeypatch.setattr("edge.fleet.centre.CentreCommand", lambda _: FakeCentre(session))
    monkeypatch.setattr(commands, "open_session", lambda *_: session)
    commands.apply(tmp_path / "fleet.yaml", as_json=True)
    commands.rollback(tmp_path / "fleet.yaml", as_json=True)
    told = rows(control_plane)
    assert {entry[1:4] for entry in told} == {(f"test/{session.store.load().id}", "ada", "api")}
    assert [(action, after.get("wave"), after["status"], after["sites"]) for action, _, _, _, after in told] == [
        ("fleet.begin", None, "running", {"waiting": 3}),
        ("fleet.wave", "canary", "running", {"done": 1, "waiting": 2}),
        ("fleet.wave", "others", "running", {"done": 3}),
        ("fleet.end", None, "completed", {"done": 3}),
        ("fleet.rollback", None, "rolled back", {"rolled back": 3}),
    ]
    assert {after["version"] for *_, after in told} == {"0.7.1"}


def test_a_rollout_finds_the_open_rounds_of_a_control_plane(control_plane, capsys, tmp_path, monkeypatch):
    control_planes.fill(control_plane.store, tmp_path)
    client = Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=Transport(control_plane.app))

    def ask(_, words, **options):
        capsys.readouterr()
        if words[1] == "list":
            run_list.list_runs(client, state="", project="", limit=100, as_json=True)
        else:
            run_client.show(client, words[2], as_json=True)
        return json.loads(capsys.readouterr().out)

    monkeypatch.setattr(CentreCommand, "_run", ask)
    with control_plane.store.read() as session:
        open_rounds = session.execute(
            select(Run.name, Round.number)
            .join(Round, Round.run == Run.number)
            .where(Run.state == "running", Round.state == "open")
        ).all()
    assert open_rounds
    assert CentreCommand(CentreSection()).open_rounds() == dict(map(tuple, open_rounds))


@pytest.mark.parametrize(("role", "projects"), [("viewer", ("*",)), ("operator", ("radiology",))])
def test_a_user_without_permission_records_nothing_and_gets_one_warning(
    control_plane, section, session, role, projects
):
    said = []
    teller = AuditReporter(section(role, projects), said.append, transport=Transport(control_plane.app))
    state = begin(session.fleet, session.wanted, force=True)
    teller.report(state, "begin")
    teller.report(state, "end")
    teller.close()
    assert len(said) == 1
    assert said[0].startswith("could not record this rollout in the control plane's audit log: ")
    assert rows(control_plane) == []


def test_an_offline_control_plane_blocks_no_rollout_and_the_token_is_not_printed(section, session):
    def gone(request):
        raise httpx.ConnectError("connection refused")

    said = []
    config = section()
    teller = AuditReporter(config, said.append, transport=httpx.MockTransport(gone))
    state = begin(session.fleet, session.wanted, force=True)
    for _ in range(3):
        teller.report(state, "begin")
    assert said == ["could not record this rollout in the control plane's audit log: connection refused"]


def test_nothing_is_reported_without_a_control_plane_and_a_token_readable_by_others_is_refused(section, session):
    AuditReporter(CentreSection(), console.say).report(begin(session.fleet, session.wanted, force=True), "begin")
    config = section()
    config.token_file.chmod(0o644)
    with pytest.raises(ConfigError, match="can be read by others"):
        AuditReporter(config, console.say)


@pytest.mark.parametrize(
    ("keys", "complaint"),
    [
        ({"control_plane": "http://fl.example.org", "token_file": "t"}, "must be https"),
        ({"control_plane": "https://fl.example.org"}, "must be set together"),
        ({"token_file": "t"}, "must be set together"),
    ],
)
def test_incomplete_control_plane_settings_are_refused(keys, complaint):
    with pytest.raises(ConfigError, match=complaint):
        CentreSection(**keys)
