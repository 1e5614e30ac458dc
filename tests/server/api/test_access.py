"""Authentication, roles, project visibility, CSRF protection and rate limits of the API."""

import hashlib
import json

import pytest

from server.api.errors import RateLimitError
from server.api.limits import Limit
from server.store import audit
from server.store.tables import AccessToken, WebSession
from tests.support import control_planes
from tests.support.databases import stored_bytes

pytestmark = pytest.mark.guarantee


def status(answer, code):
    assert answer.status_code == code, answer.text
    return answer


def sign_in(control_plane, user, role="viewer", projects=("*",)):
    """A browser of a user, and its CSRF token."""
    control_plane.users.add_user(control_planes.OPERATOR, user, role, projects)
    browser = control_plane.client(token=None)
    token = control_plane.users.add_token(control_planes.OPERATOR, user)
    response = status(browser.post("/api/v1/session", json={"token": token.secret}), 200)
    return browser, response


# ---- tokens ----


def test_nobody_sees_anything_without_signing_in(control_plane):
    answer = status(control_plane.client(token=None).get("/api/v1/runs"), 401)
    assert answer.headers["www-authenticate"].startswith("Bearer")
    assert "fl server user token" in answer.json()["hint"]


@pytest.mark.parametrize("token", ["", "x", "fl_" + "A" * 43])
def test_a_wrong_token_is_refused(shared_control_plane, token):
    answer = shared_control_plane.client(token=None).get("/api/v1/runs", headers={"Authorization": f"Bearer {token}"})
    assert status(answer, 401).json()["title"] == "SignInError"


def test_a_token_is_invalid_after_expiry_revocation_or_disabling_its_user(control_plane):
    control_plane.users.add_user(control_planes.OPERATOR, "ada", "viewer")
    made = control_plane.users.add_token(control_planes.OPERATOR, "ada", days=1)
    client = control_plane.client(made.secret)
    status(client.get("/api/v1/me"), 200)
    now = control_plane.users.now
    control_plane.users.now = lambda: now() + 2 * 86400
    status(client.get("/api/v1/me"), 401)
    control_plane.users.now = now
    second = control_plane.users.add_token(control_planes.OPERATOR, "ada")
    control_plane.users.revoke_token(
        control_planes.OPERATOR, "ada", hashlib.sha256(made.secret.encode()).hexdigest()[:12]
    )
    status(client.get("/api/v1/me"), 401)
    status(control_plane.client(second.secret).get("/api/v1/me"), 200)
    control_plane.users.disable_user(control_planes.OPERATOR, "ada")
    status(control_plane.client(second.secret).get("/api/v1/me"), 401)


def test_secrets_are_neither_in_the_store_nor_in_the_audit(control_plane):
    browser, _said = sign_in(control_plane, "ada")
    secret = control_plane.users.add_token(control_planes.OPERATOR, "ada").secret
    cookie = browser.cookies["__Host-fedfleet"]
    control_plane.store.close()
    kept = stored_bytes(control_plane)
    assert hashlib.sha256(secret.encode()).hexdigest().encode() in kept
    assert secret.encode() not in kept
    assert cookie.encode() not in kept


# ---- roles and projects ----

CHANGES = [
    ("POST", "/api/v1/users", {"name": "eve"}, "admin"),
    ("PUT", "/api/v1/users/ada/role", {"role": "admin"}, "admin"),
    ("POST", "/api/v1/users/ada/disable", None, "admin"),
    ("POST", "/api/v1/users/eve/tokens", {}, "admin"),
    ("GET", "/api/v1/users", None, "admin"),
    ("GET", "/api/v1/audit", None, "admin"),
    ("GET", "/api/v1/audit/verify", None, "admin"),
    ("GET", "/api/v1/audit/export", None, "admin"),
    ("POST", "/api/v1/runs", {"file": "x"}, "operator"),
    ("POST", "/api/v1/runs/1/stop", None, "operator"),
    ("POST", "/api/v1/sites", {"id": "east"}, "operator"),
    ("POST", "/api/v1/sites/north/revoke", {}, "operator"),
    ("PUT", "/api/v1/aliases/production", {"model": 1}, "operator"),
]


@pytest.fixture(scope="module")
def lower(shared_control_plane):
    """For each role, a client with the next lower role."""
    return {
        "operator": shared_control_plane.user("ada", "viewer"),
        "admin": shared_control_plane.user("bob", "operator"),
    }


@pytest.mark.parametrize(("method", "path", "body", "role"), CHANGES)
def test_a_lower_role_is_refused_and_nothing_changes(shared_control_plane, lower, method, path, body, role):
    with shared_control_plane.store.read() as session:
        before = len(list(audit.rows(session)))
    answer = status(lower[role].request(method, path, json=body), 403)
    assert f"this requires {role}" in answer.json()["detail"]
    with shared_control_plane.store.read() as session:
        assert len(list(audit.rows(session))) == before


def test_a_run_of_another_project_is_indistinguishable_from_a_missing_one(control_plane):
    client = control_plane.user("ada", "operator", ["default"])
    for method, path in (
        ("GET", "runs/20261126-secret"),
        ("GET", "runs/2"),
        ("GET", "runs/2/rounds"),
        ("GET", "runs/2/timeline"),
        ("GET", "runs/2/curves"),
        ("GET", "runs/2/log"),
        ("POST", "runs/2/stop"),
        ("GET", "models/2"),
        ("GET", "models/2/file"),
        ("GET", "events?run=20261126-secret"),
    ):
        hidden = status(client.request(method, f"/api/v1/{path}"), 404).json()
        absent = client.request(method, "/api/v1/" + path.replace("20261126-secret", "9").replace("2", "9")).json()
        assert hidden["title"] == absent["title"] == "NotFoundError"
    assert [run["name"] for run in client.get("/api/v1/runs").json()["items"]] == ["20261126-digits"]
    assert [model["run"] for model in client.get("/api/v1/models").json()["items"]] == ["20261126-digits"]
    assert {row["name"] for row in client.get("/api/v1/usage").json()} == {"20261126-digits"}
    status(client.get("/api/v1/compare?run=1&run=2"), 404)
    status(client.post("/api/v1/runs", json={"file": "x", "project": "radiology"}), 404)
    assert (
        "needs access to all projects" in status(client.post("/api/v1/sites", json={"id": "e"}), 403).json()["detail"]
    )
    status(client.get("/metrics"), 403)


def test_a_site_does_not_name_the_run_of_a_project_that_is_hidden(control_plane):
    client = control_plane.user("ada", "viewer", ["radiology"])
    assert "digits" not in client.get("/api/v1/sites").text
    assert client.get("/api/v1/sites/north").json()["replies"] == []


def test_a_user_creates_tokens_only_for_themselves(control_plane):
    client = control_plane.user("ada")
    made = status(client.post("/api/v1/users/ada/tokens", json={"name": "laptop", "days": 7}), 201).json()
    status(control_plane.client(made["token"]).get("/api/v1/me"), 200)
    control_plane.users.add_user(control_planes.OPERATOR, "bob")
    status(client.post("/api/v1/users/bob/tokens", json={}), 403)
    (me,) = [user for user in control_plane.client().get("/api/v1/users").json() if user["name"] == "ada"]
    token = next(token for token in me["tokens"] if token["name"] == "laptop")
    status(client.delete(f"/api/v1/users/ada/tokens/{token['id']}"), 204)
    status(control_plane.client(made["token"]).get("/api/v1/me"), 401)


def test_the_last_admin_can_neither_be_disabled_nor_demoted(control_plane):
    admin = control_plane.user("ada", "admin")
    assert "last admin" in status(admin.post("/api/v1/users/ada/disable"), 422).json()["detail"]
    status(admin.put("/api/v1/users/ada/role", json={"role": "viewer"}), 422)
    control_plane.users.add_user(control_planes.OPERATOR, "bob", "admin")
    status(admin.put("/api/v1/users/ada/role", json={"role": "viewer"}), 204)


def test_user_changes_are_audited_with_actor_and_address(control_plane):
    admin = control_plane.user("ada", "admin")
    status(admin.post("/api/v1/users", json={"name": "bob", "projects": ["xray"]}), 201)
    status(admin.put("/api/v1/users/bob/role", json={"role": "operator"}), 204)
    rows = admin.get("/api/v1/audit", params={"who": "ada"}).json()["items"]
    assert [(row["action"], row["subject"], row["via"]) for row in rows] == [
        ("user.role", "bob", "api"),
        ("user.add", "bob", "api"),
    ]
    assert rows[0]["before"] == {"role": "viewer", "projects": ["xray"]}
    assert rows[0]["address"] == "testclient"
    assert admin.get("/api/v1/audit/verify").json()["holds"]
    lines = [json.loads(line) for line in admin.get("/api/v1/audit/export").text.splitlines()]
    assert lines[-1]["chain"] == admin.get("/api/v1/audit/verify").json()["chain"]


def test_an_altered_audit_row_is_named(control_plane):
    control_plane.users.add_user(control_planes.OPERATOR, "ada", "admin")
    control_plane.users.add_user(control_planes.OPERATOR, "bob", "admin")
    with control_plane.store.write() as session:
        from server.store.tables import Audit

        session.get_one(Audit, 1).subject = "eve"
    result = control_plane.client().get("/api/v1/audit/verify").json()
    assert not result["holds"]
    assert "audit row 1" in result["problem"]


# ---- browsers ----


def test_a_session_is_a_cookie_that_scripts_cannot_read(control_plane):
    browser, response = sign_in(control_plane, "ada")
    cookie = response.headers["set-cookie"].lower()
    assert cookie.startswith("__host-fedfleet=")
    for part in ("httponly", "secure", "samesite=lax", "path=/"):
        assert part in cookie
    assert browser.get("/api/v1/me").json()["csrf"] == response.json()["csrf"] != ""


def test_a_session_over_plain_http_has_a_cookie_that_plain_http_can_send(tmp_path):
    control_plane = control_planes.create(tmp_path, is_secure=False)
    _browser, response = sign_in(control_plane, "ada")
    assert response.headers["set-cookie"].startswith("fedfleet=")
    assert "secure" not in response.headers["set-cookie"].lower()
    assert "strict-transport-security" not in response.headers


@pytest.mark.parametrize("headers", [{}, {"X-CSRF-Token": ""}, {"X-CSRF-Token": "guess"}])
def test_a_browsers_change_without_its_csrf_token_is_refused(control_plane, headers):
    browser, response = sign_in(control_plane, "ada", "admin")
    answer = status(browser.post("/api/v1/users", json={"name": "eve"}, headers=headers), 403)
    assert "CSRF token" in answer.json()["detail"]
    good = {"X-CSRF-Token": response.json()["csrf"]}
    status(browser.post("/api/v1/users", json={"name": "eve"}, headers=good), 201)


def test_a_cross_origin_change_is_refused_even_with_the_csrf_token(control_plane):
    browser, response = sign_in(control_plane, "ada", "admin")
    headers = {"X-CSRF-Token": response.json()["csrf"], "Origin": "https://evil.example"}
    status(browser.post("/api/v1/users", json={"name": "eve"}, headers=headers), 403)
    headers["Origin"] = "https://fl.example.org"
    status(browser.post("/api/v1/users", json={"name": "eve"}, headers=headers), 201)


def test_a_cross_origin_sign_in_is_refused(control_plane):
    token = control_plane.users
    token.add_user(control_planes.OPERATOR, "ada")
    secret = token.add_token(control_planes.OPERATOR, "ada").secret
    status(
        control_plane.client(None).post(
            "/api/v1/session", json={"token": secret}, headers={"Origin": "https://evil.example"}
        ),
        403,
    )


def test_a_session_ends_on_expiry_and_on_sign_out(control_plane):
    browser, response = sign_in(control_plane, "ada")
    now = control_plane.users.now
    control_plane.users.now = lambda: now() + 13 * 3600
    assert status(browser.get("/api/v1/me"), 401).json()["detail"] == "the session has expired"
    control_plane.users.now = now
    stolen = browser.cookies["__Host-fedfleet"]
    status(browser.delete("/api/v1/session", headers={"X-CSRF-Token": response.json()["csrf"]}), 204)
    with control_plane.store.read() as session:
        assert session.query(WebSession).count() == 0
    again = control_plane.client(None)
    again.cookies.set("__Host-fedfleet", stolen, domain="fl.example.org")
    status(again.get("/api/v1/me"), 401)


def test_the_local_operators_token_opens_no_session(control_plane):
    status(control_plane.client(None).post("/api/v1/session", json={"token": control_planes.LOCAL_TOKEN}), 401)


def test_anonymous_view_allows_reads_but_no_changes(tmp_path):
    control_plane = control_planes.create(tmp_path, access={"anonymous_view": True})
    control_planes.fill(control_plane.store, tmp_path)
    nobody = control_plane.client(None)
    assert len(status(nobody.get("/api/v1/runs"), 200).json()["items"]) == 2
    status(nobody.post("/api/v1/runs/1/stop"), 401)
    status(nobody.get("/api/v1/audit"), 401)
    status(nobody.post("/api/v1/users/anonymous/tokens", json={}), 401)


def test_every_response_has_security_headers(control_plane):
    for path in ("/api/v1/runs", "/api/v1/nothing", "/metrics"):
        headers = control_plane.client().get(path).headers
        policy = headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert headers["x-content-type-options"] == "nosniff"
        assert headers["cache-control"] == "no-store"
        assert "strict-transport-security" in headers


# ---- rate limits ----


def test_invalid_tokens_are_rate_limited(control_plane):
    client = control_plane.client(None)
    for _ in range(10):
        status(client.get("/api/v1/me", headers={"Authorization": "Bearer fl_guess"}), 401)
    answer = status(client.get("/api/v1/me", headers={"Authorization": "Bearer fl_guess"}), 429)
    assert 1 <= int(answer.headers["retry-after"]) <= 6
    status(client.post("/api/v1/session", json={"token": "fl_guess"}), 429)


def test_changes_are_rate_limited_and_reads_are_not(tmp_path):
    control_plane = control_planes.create(tmp_path, access={"writes_per_minute": 3})
    client = control_plane.user("ada")
    for _ in range(3):
        status(client.post("/api/v1/users/ada/tokens", json={}), 201)
    status(client.post("/api/v1/users/ada/tokens", json={}), 429)
    status(client.get("/api/v1/me"), 200)


def test_a_rate_limit_refills_and_evicts_the_least_recently_used_bucket():
    now = [0.0]
    limit = Limit(60, now=lambda: now[0])
    for _ in range(60):
        limit.check("a", what="requests")
    with pytest.raises(RateLimitError, match="too many requests") as refused:
        limit.check("a", what="requests")
    assert refused.value.again_after_s == pytest.approx(1)
    now[0] += 2.0
    limit.check("a", what="requests")
    limit.check("a", what="requests")
    with pytest.raises(RateLimitError):
        limit.check("a", what="requests")
    for number in range(20_000):
        limit.count(f"b{number}")
    assert len(limit._buckets) == 10_000


@pytest.mark.parametrize("body", [b"x" * (2 * 1024 * 1024 + 1), [b"x" * 1024 * 1024] * 3])
def test_a_request_that_is_too_long_is_refused_unread(control_plane, body):
    answer = control_plane.client().post("/api/v1/runs", content=iter(body) if isinstance(body, list) else body)
    assert status(answer, 413).json()["detail"] == "the request is longer than 2 MiB"


def test_a_provider_user_cannot_take_over_an_existing_name(control_plane):
    control_plane.users.add_user(control_planes.OPERATOR, "ada", "admin")
    found = control_plane.users.sign_in_from_provider(control_planes.OPERATOR, "https://idp 1", "ada", "viewer", ["*"])
    assert (found.name, found.role) == ("ada-2", "viewer")
    again = control_plane.users.sign_in_from_provider(
        control_planes.OPERATOR, "https://idp 1", "ada", "operator", ["*"]
    )
    assert (again.name, again.role) == ("ada-2", "operator")
    local = control_plane.users.sign_in_from_provider(
        control_planes.OPERATOR, "https://idp 2", "local", "viewer", ["*"]
    )
    assert local.name != "local"


def test_a_tokens_last_use_is_recorded_once_a_minute(control_plane):
    client = control_plane.user("ada")
    client.get("/api/v1/me")
    with control_plane.store.read() as session:
        used_s = session.query(AccessToken).one().used_s
    assert used_s is not None
    client.get("/api/v1/me")
    with control_plane.store.read() as session:
        assert session.query(AccessToken).one().used_s == used_s
