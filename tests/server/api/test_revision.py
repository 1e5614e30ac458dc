"""A client and a centre of different revisions refuse each other before anything changes; plain callers are served."""

import json
import subprocess
import time

import httpx
import pytest

from edge.fleet.config import CentreSection
from edge.fleet.rollout.audit_reporter import AuditReporter
from edge.fleet.rollout.state import RolloutState
from fl import cli
from fl.errors import ConfigError, RefusedError, UnreachableError
from fl.protocol.handshake import API_HEADER, REVISION
from server.client import Client
from tests.support import control_planes, old_release
from tests.support.errors import raises_error

URL = "https://fl.example.org"


@pytest.fixture
def centre(tmp_path):
    made = control_planes.create(tmp_path)
    yield made
    made.store.close()


class Proxy(httpx.BaseTransport):
    """Records the requests to a centre, and can change the revision that its responses state."""

    def __init__(self, centre, revision=REVISION):
        self._transport = centre.client()._transport
        self.revision = revision
        self.requests = []

    def handle_request(self, request):
        self.requests.append(f"{request.method} {request.url.path.removeprefix('/api/v1')}")
        response = self._transport.handle_request(request)
        assert response.headers.pop(API_HEADER) == str(REVISION)
        if self.revision is not None:
            response.headers[API_HEADER] = str(self.revision)
        return response


def connect(transport, token=control_planes.LOCAL_TOKEN):
    return Client(URL, token, transport=transport)


@pytest.mark.parametrize(
    ("headers", "code", "step"),
    [
        ({API_HEADER: str(REVISION - 1)}, "outdated_client", "upgrade fedfleet on this computer"),
        ({"User-Agent": "fl/0.5.0"}, "outdated_client", "upgrade fedfleet on this computer"),
        ({API_HEADER: str(REVISION + 1)}, "outdated_centre", "upgrade the centre first"),
        ({API_HEADER: "two"}, "config", "must be a number"),
    ],
)
def test_a_client_of_another_revision_is_refused_and_changes_nothing(centre, headers, code, step):
    response = centre.client().post("/api/v1/users", json={"name": "ada", "role": "viewer"}, headers=headers)
    assert (response.status_code, response.json()["code"]) == (422, code)
    assert step in response.json()["detail"]
    assert response.headers[API_HEADER] == str(REVISION)
    assert "ada" not in centre.client().get("/api/v1/users").text


@pytest.mark.parametrize("agent", ["curl/8.5.0", "Prometheus/3.1.0", "python-httpx/0.28.1", "flwr/1.0", "Mozilla/5.0"])
def test_a_caller_that_states_no_revision_is_served(centre, agent):
    for path in ("/api/v1/status", "/metrics", "/healthz"):
        assert centre.client().get(path, headers={"User-Agent": agent}).status_code == 200


def test_each_kind_of_error_states_the_revision(centre):
    centre.app.add_api_route("/bug", lambda: 1 / 0)
    client = centre.client(raise_server_exceptions=False)
    responses = [
        centre.client("fl_wrong").get("/api/v1/me"),
        client.get("/api/v1/nothing"),
        client.post("/api/v1/users", content=bytes(3 << 20)),
        client.get("/bug"),
    ]
    assert [response.status_code for response in responses] == [401, 404, 413, 500]
    assert {response.headers[API_HEADER] for response in responses} == {str(REVISION)}


def test_only_a_change_as_the_first_request_costs_another_one(centre):
    with connect(reads_first := Proxy(centre)) as client:
        client.users()
        client.add_user("ada", "viewer", ["*"])
    with connect(changes_first := Proxy(centre)) as client:
        client.add_user("bob", "viewer", ["*"])
        client.add_user("eve", "viewer", ["*"])
    assert reads_first.requests == ["GET /users", "POST /users"]
    assert changes_first.requests == ["GET /me", "POST /users", "POST /users"]


@pytest.mark.parametrize("revision", [None, REVISION - 1])
def test_an_outdated_centre_is_refused_and_gets_no_change(centre, revision):
    with connect(proxy := Proxy(centre, revision)) as client:
        calls = [client.users, lambda: client.run("unknown"), lambda: next(client.export_audit())]
        for call in (*calls, lambda: client.add_user("ada", "viewer", ["*"])):
            with raises_error(ConfigError, "outdated_centre"):
                call()
        assert "POST /users" not in proxy.requests
        proxy.revision = REVISION
        client.add_user("ada", "viewer", ["*"])


def test_a_wrong_token_is_tried_once(centre):
    with connect(proxy := Proxy(centre), "fl_wrong") as client, raises_error(RefusedError, "invalid_token"):
        client.add_user("ada", "viewer", ["*"])
    assert proxy.requests == ["GET /me"]


@pytest.mark.parametrize("status", [200, 404, 502])
def test_the_page_of_a_proxy_is_not_taken_for_an_outdated_centre(status):
    with connect(httpx.MockTransport(lambda _: httpx.Response(status, html="<h1>Sign in"))) as client:
        for call in (client.users, lambda: client.add_user("ada", "viewer", ["*"])):
            with pytest.raises(UnreachableError):
                call()


def test_a_rollout_reports_nothing_to_an_outdated_centre_and_says_so_once(centre, tmp_path):
    (token := tmp_path / "token").write_text(control_planes.LOCAL_TOKEN)
    token.chmod(0o600)
    said = []
    proxy = Proxy(centre, None)
    reporter = AuditReporter(CentreSection(control_plane=URL, token_file=token), said.append, transport=proxy)
    state = RolloutState(id="1", fleet="hospitals", version="1.0", digests={}, started="", waves=(), sites={})
    for _ in range(2):
        reporter.report(state, "begin")
    (message,) = said
    assert "upgrade the centre first" in message
    assert set(proxy.requests) == {"GET /me"}


@pytest.mark.extended
def test_a_running_centre_of_the_previous_release_is_refused_and_gets_no_change(tmp_path, capsys):
    previous = [old_release.install(tmp_path / "previous", "f28274a1"), "-P", "-m", "fl.cli"]
    home = ["--home", str(tmp_path / "home")]
    argv = [*previous, "up", "--num-sites", "1", *home]
    with (tmp_path / "log").open("w") as log, subprocess.Popen(argv, cwd=tmp_path, stdout=log, stderr=log) as up:
        try:
            deadline = time.monotonic() + 240
            while not (tmp_path / "home/server/control.json").exists():
                assert up.poll() is None, (tmp_path / "log").read_text()
                assert time.monotonic() < deadline
                time.sleep(0.2)
            for command in ("run list", "server user add ada"):
                assert cli.run([*command.split(), *home]) == ConfigError.exit_status
                assert capsys.readouterr().err.count("upgrade the centre first") == 1
            users = subprocess.check_output([*previous, "server", "user", "list", "--json", *home], cwd=tmp_path)
            assert "ada" not in [user["name"] for user in json.loads(users)]
        finally:
            up.terminate()
