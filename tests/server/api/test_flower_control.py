"""Logins, roles, projects and limits of Flower's Control API, called with Flower's own protobuf messages."""

import hashlib

import pytest
from flwr.common.serde import user_config_to_proto
from flwr.proto import control_pb2 as pb
from flwr.proto.fab_pb2 import Fab
from sqlalchemy import func, select

from fl.errors import ConfigError, UnreachableError
from fl.flower.wire import bundles
from fl.journal.app_run import AppRun
from server import web
from server.actions import Actions, device_logins
from server.api import flower_control
from server.api.app import create_app
from server.scheduler.states import TRANSITIONS
from server.store import audit
from server.store.tables import Run
from server.store.tables.device_logins import DeviceLogin
from tests.support import control_planes
from tests.support.databases import stored_bytes
from tests.support.flwr_cli import APP_FILES, approve
from tests.support.forms import open_form
from tests.support.uploads import needs_confinement

pytestmark = pytest.mark.guarantee


@pytest.fixture
def centre(tmp_path, request, monkeypatch):
    """A control plane with run 1 in ``default`` and run 2 in ``radiology``; ``reads`` scripts the log reader."""
    reads = []

    def read_log(name, flower_run, after=0.0):
        return (reads.pop(0)() or "" if reads else ""), after + 1, False

    control_plane = control_planes.create(tmp_path, log=read_log, access=getattr(request, "param", {}))
    control_planes.fill(control_plane.store, tmp_path)
    web.install(control_plane.app)
    control_planes.share_routes(control_plane.app)
    control_plane.reads = reads
    monkeypatch.setattr(flower_control, "POLL_EVERY_S", 0)
    yield control_plane
    control_plane.store.close()


def call(client, name, message=None):
    return client.post(f"/v1/control/{name}", content=message.SerializeToString() if message else b"")


def browser_of(centre, name, role="operator", projects=("default",)):
    centre.users.add_user(control_planes.OPERATOR, name, role, projects)
    browser = centre.client(None)
    browser.post("/api/v1/session", json={"token": centre.users.add_token(control_planes.OPERATOR, name).secret})
    return browser


def start_login(centre):
    return pb.GetLoginDetailsResponse.FromString(call(centre.client(None), "get-login-details").content)


def poll(centre, login):
    return call(centre.client(None), "get-auth-tokens", pb.GetAuthTokensRequest(device_code=login.device_code))


def token_of(centre, browser):
    login = start_login(centre)
    approve(browser, login.verification_uri_complete)
    return pb.GetAuthTokensResponse.FromString(poll(centre, login).content).access_token


def listed(client, **fields):
    response = call(client, "list-runs", pb.ListRunsRequest(**fields))
    assert response.status_code == 200, response.text
    return pb.ListRunsResponse.FromString(response.content).run_dict


def log_of(client, run_id):
    data, chunks = call(client, "stream-logs", pb.StreamLogsRequest(run_id=run_id)).content, []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        chunks.append(pb.StreamLogsResponse.FromString(data[4:end]).log_output)
        data = data[end:]
    return chunks


def submission(config=None, **fields):
    bundle = bundles.pack(APP_FILES)
    fields = {"fab": Fab(hash_str=hashlib.sha256(bundle).hexdigest(), content=bundle), **fields}
    return pb.StartRunRequest(override_config=user_config_to_proto(config or {}), **fields)


def submitter(centre, projects=("default",)):
    client = centre.user("ada", "operator", projects)
    centre.users.set_permission(control_planes.OPERATOR, "ada", "submit-code", is_granted=True)
    return client


def change_run(centre, number, **changes):
    with centre.store.write() as session:
        for key, value in changes.items():
            setattr(session.get_one(Run, number), key, value)


def count(centre, table):
    with centre.store.read() as session:
        return session.scalar(select(func.count()).select_from(table))


def advance(centre, seconds):
    now = centre.users.now
    centre.users.now = lambda: now() + seconds


# ---- login ----


def test_a_login_yields_one_token_after_its_approval_and_is_audited(centre):
    browser, login = browser_of(centre, "ada"), start_login(centre)
    assert login.device_code not in login.verification_uri_complete
    assert (poll(centre, login).status_code, poll(centre, login).content) == (200, b"")
    page = browser.get(login.verification_uri_complete).text
    assert "act as ada in the projects default" in page
    assert "stop runs" in page
    assert "submit Flower apps" not in page
    approve(browser, login.verification_uri_complete)
    assert browser.get(login.verification_uri_complete).status_code == 404
    token = pb.GetAuthTokensResponse.FromString(poll(centre, login).content).access_token
    assert set(listed(centre.client(token))) == {1}
    assert poll(centre, login).status_code == 404
    with centre.store.read() as session:
        entries = [(row.who, row.action) for row in audit.rows(session)]
    assert entries[-2:] == [("ada", "login.approve"), ("ada", "token.add")]
    stored = stored_bytes(centre)
    assert token.encode() not in stored
    assert login.device_code.encode() not in stored


def test_a_login_is_approved_through_another_api_replica(centre):
    actions = Actions(centre.actions.registrar)
    app = create_app(home=actions.home, store=centre.store, actions=actions, live=centre.live)
    web.install(app)
    control_planes.share_routes(app)
    replica = control_planes.ControlPlane(centre.store, actions, centre.live, app, centre.folder)
    assert set(listed(replica.client(token_of(centre, browser_of(replica, "ada"))))) == {1}


@pytest.mark.parametrize("centre", [{"anonymous_view": True}], indirect=True)
def test_an_approval_needs_a_session_its_csrf_token_and_the_same_origin(centre):
    browser, login = browser_of(centre, "ada"), start_login(centre)
    url, anonymous = login.verification_uri_complete, centre.client(None, follow_redirects=False)
    form = {"code": url.rpartition("=")[2], "decision": "approve"}
    csrf = browser.get("/api/v1/me").json()["csrf"]
    assert anonymous.get(url, headers={"Accept": "text/html"}).headers["location"].startswith("/sign-in?to=%2Fflwr")
    assert anonymous.post("/flwr/login", data=form).status_code == 401
    assert browser.post("/flwr/login", data=form).status_code == 403
    assert centre.user("bob").post("/flwr/login", data=form).status_code == 403
    foreign = {"Origin": "https://other.example"}
    assert browser.post("/flwr/login", data={**form, "csrf": csrf}, headers=foreign).status_code == 403
    assert poll(centre, login).content == b""
    for client in (anonymous, browser):  # the Control API has no CSRF check, so it must ignore cookies
        for name in ("start-run", "list-runs", "stop-run", "stream-logs"):
            assert call(client, name).status_code == 401


def test_an_expired_login_is_neither_approved_nor_redeemed_and_frees_its_place(centre, monkeypatch):
    monkeypatch.setattr(device_logins, "MAX_REQUESTS", 2)
    browser, pending, approved = browser_of(centre, "ada"), start_login(centre), start_login(centre)
    approve(browser, approved.verification_uri_complete)
    assert "too many logins" in call(centre.client(None), "get-login-details").json()["detail"]
    advance(centre, pending.expires_in + 1)
    assert browser.get(pending.verification_uri_complete).status_code == 404
    assert poll(centre, approved).status_code == 404
    assert start_login(centre).device_code
    assert count(centre, DeviceLogin) == 1


@pytest.mark.parametrize("centre", [{"sign_ins_per_minute": 0.001}], indirect=True)
def test_logins_are_rate_limited_without_blocking_valid_tokens(centre):
    start_login(centre)
    refused = call(centre.client(None), "get-login-details")
    assert (refused.status_code, "retry-after" in refused.headers) == (429, True)
    assert listed(centre.user("ada"))


def test_the_token_of_a_login_is_valid_only_for_the_control_api(centre):
    token = token_of(centre, browser_of(centre, "ada", "admin"))
    assert centre.client(token).post("/api/v1/users/ada/tokens", json={}).status_code == 401
    assert centre.client(token).get("/metrics").status_code == 401
    assert centre.client(None).post("/api/v1/session", json={"token": token}).status_code == 401
    assert centre.client(token.replace("flcli_", "fl_")).get("/api/v1/me").status_code == 401
    assert set(listed(centre.client(token))) == {1, 2}


def test_a_token_follows_its_users_role_and_ends_on_revocation_or_expiry(centre):
    browser, other = browser_of(centre, "ada"), browser_of(centre, "bob")
    first = centre.client(token_of(centre, browser))
    form = open_form(browser, "/flwr", "/flwr/revoke")
    second = centre.client(token_of(centre, browser))
    assert form["token"] not in other.get("/flwr").text
    assert form.filled(csrf=other.get("/api/v1/me").json()["csrf"]).send(other).status_code == 422
    assert browser.post("/flwr/revoke", data={"token": form["token"]}).status_code == 403
    assert listed(first)
    assert form["token"] not in form.send(browser).text
    assert call(first, "list-runs").status_code == 401
    centre.users.set_role(control_planes.OPERATOR, "ada", "viewer", ["radiology"])
    assert set(listed(second)) == {2}
    assert call(second, "stop-run", pb.StopRunRequest(run_id=2)).status_code == 403
    advance(centre, device_logins.TOKEN_DAYS * 86400 + 1)
    assert call(second, "list-runs").status_code == 401


def test_a_user_who_is_disabled_after_approving_gets_no_token(centre):
    login = start_login(centre)
    approve(browser_of(centre, "ada"), login.verification_uri_complete)
    centre.users.disable_user(control_planes.OPERATOR, "ada")
    assert "ada is disabled" in poll(centre, login).json()["detail"]


def test_the_dashboard_shows_the_connection_and_the_users_federations(centre):
    page = browser_of(centre, "ada").get("/flwr").text
    assert '[superlink.fedfleet]\naddress = "fl.example.org"' in page
    assert "--federation @fedfleet/default" in page


# ---- runs ----


def test_a_run_of_another_project_is_indistinguishable_from_a_missing_one(centre):
    client = centre.user("ada", "operator", ["default"])
    for name, kind in (
        ("list-runs", pb.ListRunsRequest),
        ("stop-run", pb.StopRunRequest),
        ("pull-artifacts", pb.PullArtifactsRequest),
        ("stream-logs", pb.StreamLogsRequest),
    ):
        for run_id in (2, 9, 2**64 - 1):
            response = call(client, name, kind(run_id=run_id))
            assert (response.status_code, response.json()) == (404, {"detail": f"no run {run_id} (hint: flwr list)"})


def test_every_state_has_a_status_and_the_run_id_does_not_change(centre):
    client, found = centre.client(), {}
    for attempt, state in enumerate(TRANSITIONS):
        change_run(centre, 1, state=state, flower_run=str(100 + attempt), title="[/bold]")
        run = listed(client, run_id=1)[1]
        found[state] = run.status.sub_status or run.status.status
        assert (run.run_id, run.fab_id) == (1, "fedfleet/_/bold_")
    assert {state for state, status in found.items() if status == state} >= {"completed", "failed", "stopped"}
    assert (found["queued"], found["paused"], found["interrupted"]) == ("pending", "pending", "starting")
    assert set(listed(client, limit=1)) == {2}
    assert call(client, "list-runs", pb.ListRunsRequest(limit=1001)).status_code == 422


def test_a_submission_needs_the_operator_role_and_the_permission_to_submit_code(centre):
    for role, message in (
        ("viewer", "this requires operator"),
        ("admin", "fl server user grant admin submit-code"),
    ):
        response = call(centre.user(role, role), "start-run", submission())
        assert (response.status_code, message in response.json()["detail"]) == (403, True)
    assert count(centre, Run) == 2


@needs_confinement
@pytest.mark.parametrize(
    ("projects", "fields", "project"),
    [
        (["xray"], {}, "xray"),
        (["xray", "mri"], {"federation": "@fedfleet/mri"}, "mri"),
        (["*"], {"config": {"fedfleet.project": "ct.2026"}}, "ct.2026"),
    ],
)
def test_a_submission_is_confined_and_belongs_to_the_chosen_project(centre, projects, fields, project):
    response = call(submitter(centre, projects), "start-run", submission(**fields))
    started = pb.StartRunResponse.FromString(response.content)
    with centre.store.read() as session:
        run = session.get_one(Run, started.run_id)
    assert (run.project, started.federation) == (project, f"@fedfleet/{project}")
    assert AppRun.load(centre.actions.home.runs / run.name).is_confined


@needs_confinement
def test_an_invalid_submission_is_refused_with_its_reason(centre):
    client, mine = submitter(centre, ["xray", "mri"]), {"federation": "@fedfleet/mri"}
    for message, reason in (
        (submission(), "add --federation with one of @fedfleet/mri, @fedfleet/xray"),
        (submission(federation="@fedfleet/radiology"), "no project radiology"),
        (submission({"fedfleet.project": "radiology"}), "no project radiology"),
        (submission(federation="@ada/mri"), "use --federation @fedfleet/PROJECT"),
        (submission({"fedfleet.project": "xray"}, **mine), "set only one"),
        (submission({"fedfleet.urgency": 1}, **mine), "fedfleet.urgency"),
        (submission({"fedfleet.priority": 5000}, **mine), "1000"),
        (submission({"fedfleet.sites": "region=moon"}, **mine), "no site has the labels region=moon"),
        (submission({"fedfleet.dataset": "lungs"}, **mine), "lungs"),
        (submission({"ronds": 2}, **mine), "rounds"),
        (submission(app_spec="@ada/app", **mine), "does not download apps"),
        (submission(series_id=3, **mine), "series_id"),
        (submission(fab=Fab(hash_str="0", content=b"x"), **mine), "does not match its hash"),
        (submission(fab=Fab(hash_str=hashlib.sha256(b"x").hexdigest(), content=b"x"), **mine), "bundle"),
    ):
        response = call(client, "start-run", message)
        assert response.status_code in (404, 422), reason
        assert reason in response.json()["detail"]
    assert count(centre, Run) == 2


def test_malformed_and_oversized_requests_are_refused(centre):
    client = centre.client()
    for name in ("get-auth-tokens", "start-run", "list-runs", "stop-run", "stream-logs"):
        assert "is not a valid" in client.post(f"/v1/control/{name}", content=b"\xff\xff").json()["detail"]
    for name, limit_mib in (("start-run", 11), ("list-runs", 2)):
        response = client.post(f"/v1/control/{name}", content=bytes(limit_mib * 2**20 + 1))
        assert (response.status_code, response.json()["detail"]) == (413, f"the request is longer than {limit_mib} MiB")


@pytest.mark.parametrize("centre", [{"writes_per_minute": 0.001}], indirect=True)
def test_only_changes_count_towards_the_users_rate_limit(centre):
    client = centre.user("ada", "operator")
    assert listed(client)
    assert call(client, "stop-run", pb.StopRunRequest(run_id=1)).status_code == 200
    assert call(client, "stop-run", pb.StopRunRequest(run_id=2)).status_code == 429
    assert client.post("/api/v1/runs/2/stop").status_code == 429
    assert listed(client)[2].status.status == "pending"


# ---- logs ----


def test_a_log_stream_outlasts_a_restart_of_superlink_and_has_no_control_characters(centre):
    def unreachable():
        raise UnreachableError("no SuperLink answers")

    centre.reads += [lambda: "\x1b[92mone\x1b[0m\x1b]0;title\x07\n", unreachable, unreachable]
    centre.reads += [lambda: change_run(centre, 1, state="completed"), lambda: "last words\n"]
    assert log_of(centre.client(), 1) == [
        "one ]0;title \nfedfleet: run 1 is running\n",
        "fedfleet: cannot read the log: no SuperLink answers\n",
        "",
        "",
        "last words\nfedfleet: run 1 is completed\n",
        "",
    ]


def test_a_log_stream_ends_when_its_user_loses_the_project(centre):
    client = centre.user("ada", "viewer", ["default"])
    centre.reads += [
        lambda: centre.users.set_role(control_planes.OPERATOR, "ada", "viewer", ["xray"]),
        lambda: "secret\n",
    ]
    assert log_of(client, 1) == ["fedfleet: run 1 is running\n", "fedfleet: the log stream ended: no run 1\n"]


def test_the_number_of_a_users_log_streams_is_limited(centre, monkeypatch):
    monkeypatch.setattr(flower_control, "MAX_STREAMS_PER_USER", 1)
    client, statuses = centre.client(), []
    change_run(centre, 1, state="paused")
    centre.reads.append(
        lambda: statuses.append(call(client, "stream-logs", pb.StreamLogsRequest(run_id=1)).status_code)
    )
    assert log_of(client, 1) == log_of(client, 1) == ["fedfleet: run 1 is paused\n"]
    assert statuses == [429]


@needs_confinement
def test_fl_up_refuses_the_app_of_anyone_but_its_local_operator(centre, monkeypatch):
    monkeypatch.setattr("server.home.Home.is_local_federation", True)
    browser_of(centre, "root", "admin", ["*"])
    centre.users.set_permission(control_planes.OPERATOR, "root", "submit-code", is_granted=True)
    runs = centre.app.state.context.actions.runs
    with pytest.raises(ConfigError, match="the sites of fl up"):
        runs.submit_bundle(audit.Actor(who="root", via="api"), bundles.pack(APP_FILES), {})
