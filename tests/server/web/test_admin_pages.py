"""An admin manages users, projects and site invitations through the dashboard's forms."""

import html
import re
import time

import pytest
from sqlalchemy import select, update

from fl.errors import RefusedError
from fl.link.token import decode
from server import web
from server.store.tables import Audit, Request, Token, User
from tests.support import control_planes, members
from tests.support.forms import post_current

DIGITS = '[task]\nname = "digits"\n'


class Browser:
    """A signed-in browser that submits forms with its CSRF token."""

    def __init__(self, control_plane, token):
        self.http = control_plane.client(token=None, follow_redirects=True)
        self.http.headers.update({"accept": "text/html"})
        self.csrf = re.search(r'name="csrf" value="([^"]+)"', self.http.post("/sign-in", data={"token": token}).text)[1]

    def submit(self, path, status=200, **fields):
        response = post_current(self.http, f"/admin/{path}", self.csrf, fields)
        assert response.status_code == status, response.text
        return html.unescape(response.text)

    def token_from(self, path, **fields):
        return re.search(r'<pre id="token"[^>]*>([^<]+)', self.submit(path, **fields))[1]


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory, store_backend):
    made = control_planes.create(tmp_path_factory.mktemp("admin"), access={"writes_per_minute": 1e6})
    web.install(made.app)
    yield made
    made.store.close()


@pytest.fixture(scope="module")
def admin(control_plane):
    control_plane.users.add_user(control_planes.OPERATOR, "ada", "admin")
    return Browser(control_plane, control_plane.users.add_token(control_planes.OPERATOR, "ada").secret)


def audited(control_plane, subject):
    with control_plane.store.read() as session:
        return list(session.scalars(select(Audit.action).where(Audit.subject == subject, Audit.via == "web")))


def project_of(control_plane, name):
    return next(row for row in control_plane.client().get("/api/v1/projects").json() if row["name"] == name)


def test_a_new_user_can_work_until_they_are_disabled(control_plane, admin):
    token = admin.token_from("users", name=" bob+x@example.org ", role="operator", project=["xray", "mri"])
    bob, path = control_plane.client(token), "users/bob%2Bx%40example.org"
    assert bob.get("/api/v1/me").json()["projects"] == ["mri", "xray"]
    assert token not in admin.http.get(f"/admin/{path}").text
    assert "submit-code" in admin.submit(f"{path}/access", role="viewer", project="*", submit_code="1")
    (user,) = [user for user in control_plane.client().get("/api/v1/users").json() if user["name"].startswith("bob")]
    assert (user["role"], user["projects"], user["permissions"]) == ("viewer", ["*"], ["submit-code"])
    laptop = control_plane.client(admin.token_from(f"{path}/token", purpose="laptop", days="7"))
    admin.submit(f"{path}/revoke", token=user["tokens"][0]["id"])
    assert [client.get("/api/v1/me").status_code for client in (bob, laptop)] == [401, 200]
    admin.submit(f"{path}/disable")
    admin.submit(f"{path}/enable")
    assert laptop.get("/api/v1/me").status_code == 401
    assert {"user.add", "user.role", "user.grant", "token.revoke", "user.disable"} < set(
        audited(control_plane, user["name"])
    )


@pytest.mark.parametrize(
    ("path", "fields", "message"),
    [
        ("users", {"name": "eve", "role": "viewer"}, "no project is selected"),
        ("users", {"name": "eve", "role": "viewer", "project": ["*", "xray"]}, "both all projects and single"),
        ("users", {"name": "ada", "role": "admin"}, "user ada already exists"),
        ("users/ada/access", {"role": "viewer", "project": "*", "submit_code": "1"}, "ada is the last admin"),
        ("users/ada/token", {"days": "9999"}, "must be 1 to 730"),
        ("projects", {"name": "Chest X-ray"}, "is not valid as a project"),
        ("projects", {"name": "bell", "description": "\x07"}, "the description is invalid"),
        ("invitations/invite", {"site": "oslo", "hours": "a day"}, "the validity in hours"),
        ("invitations/withdraw", {"site": "nowhere"}, "nowhere"),
    ],
)
def test_an_invalid_form_is_explained_and_changes_nothing(control_plane, admin, path, fields, message):
    before = control_plane.client().get("/api/v1/audit/verify").json()["rows"]
    assert message in re.search(r'role="alert">(.*)', admin.submit(path, 422, **fields))[1]
    assert control_plane.client().get("/api/v1/audit/verify").json()["rows"] == before


def test_a_form_without_the_csrf_token_is_rejected(admin):
    assert admin.http.post("/admin/projects", data={"name": "forged"}).status_code == 403


def test_members_are_added_and_removed_and_the_project_outlives_them(control_plane, admin):
    cy = control_plane.user("cy", "operator", ["sepsis"])
    admin.submit("projects", name="stroke", description="<b>CT</b>")
    assert "&lt;b&gt;CT" in admin.http.get("/admin/projects").text
    assert "already exists" in admin.submit("projects", 422, name="sepsis")
    assert "cy's only project" in admin.submit("projects/sepsis/remove", 422, user="cy")
    assert "ada has access to all projects" in admin.submit("projects/stroke/add", 422, user="ada")
    admin.submit("projects/stroke/add", user="cy")
    admin.submit("projects/sepsis/remove", user="cy")
    assert cy.get("/api/v1/me").json()["projects"] == ["stroke"]
    assert [project_of(control_plane, name)["members"] for name in ("stroke", "sepsis")] == [["cy"], []]


def test_the_identity_provider_decides_its_users_projects(control_plane, admin):
    control_plane.users.add_user(control_planes.OPERATOR, "dee", "viewer", ["eyes", "ears"])
    with control_plane.store.write() as session:
        session.execute(update(User).where(User.name == "dee").values(subject="https://id.example.org 1"))
    assert "identity provider" in admin.submit("projects/eyes/remove", 422, user="dee")
    assert 'name="role"' not in admin.submit("users/dee/access", submit_code="1")
    assert project_of(control_plane, "eyes")["members"] == ["dee"]


def test_an_archived_project_starts_and_resumes_no_runs(control_plane, admin):
    api, body = control_plane.client(), {"file": DIGITS, "project": "old"}
    run = api.post("/api/v1/runs", json=body).json()["name"]
    api.post(f"/api/v1/runs/{run}/stop")
    admin.submit("projects/old/archive")
    for response in (api.post("/api/v1/runs", json=body), api.post(f"/api/v1/runs/{run}/resume")):
        assert (response.status_code, "project old is archived" in response.text) == (409, True)
    assert [path.name for path in control_plane.actions.home.runs.iterdir()] == [run]
    admin.submit("projects/old/unarchive")
    assert api.post(f"/api/v1/runs/{run}/resume").is_success
    assert (audited(control_plane, "old"), project_of(control_plane, "old")["runs"]) == (["project.update"] * 2, 1)


def test_only_the_latest_join_token_works_until_it_is_withdrawn(control_plane, admin):
    def states():
        return {row["site"]: row["state"] for row in control_plane.client().get("/api/v1/invitations").json()["items"]}

    def join(token):
        return members.ask(control_plane.actions.registrar, decode(token), members.make_keys())

    first = admin.token_from("invitations/invite", site="berlin", hours="2")
    second = admin.token_from("invitations/reinvite", site="berlin")
    assert states() == {"berlin": "open"}
    admin.submit("invitations/withdraw", site="berlin")
    for token in (first, second):
        with pytest.raises(RefusedError, match="was withdrawn at"):
            join(token)
    assert states() == {}
    admin.token_from("invitations/invite", site="lyon")
    with control_plane.store.write() as session:
        session.execute(update(Token).values(expires_s=time.time() - 1))
    assert join(admin.token_from("invitations/reinvite", site="berlin")).state == "approved"
    assert states() == {"lyon": "expired"}
    assert "no unused join token" in admin.submit("invitations/withdraw", 422, site="berlin")
    with control_plane.store.write() as session:
        session.execute(update(Request).values(state="waiting"))
    assert states() == {"berlin": "pending", "lyon": "expired"}
    assert audited(control_plane, "berlin") == ["site.add", "site.rejoin", "site.withdraw", "site.rejoin"]
