"""Access ends: a token's sessions and streams end with it, and the admin sees the tokens that outlive it."""

import contextlib
import html
import json
import time
import urllib.parse

import httpx
import pytest
import sqlalchemy as sa

from fl import cli
from fl.errors import RefusedError
from server import web
from server.actions.device_logins import DeviceLogins
from server.actions.users import DAY_S, UserActions, digest
from server.store import Store
from server.store.audit import Actor
from server.store.backends import SqliteFile
from server.store.tables import Audit, WebSession
from tests.server.api.test_events import served
from tests.support import schemas
from tests.support.control_planes import LOCAL_TOKEN, OPERATOR
from tests.support.forms import open_form

pytestmark = pytest.mark.guarantee

API = "/api/v1"


def id_of(secret):
    return digest(secret)[:12]


def add_user(control_plane, name, role="admin", days=90):
    control_plane.users.add_user(OPERATOR, name, role)
    return control_plane.users.add_token(OPERATOR, name, days=days).secret


def browser_of(control_plane, secret):
    browser = control_plane.client(None, follow_redirects=False)
    browser.headers["X-CSRF-Token"] = browser.post(f"{API}/session", json={"token": secret}).json()["csrf"]
    return browser


def create(client, user):
    return client.post(f"{API}/users/{user}/tokens", json={}).json()["token"]


def works(client):
    return client.get(f"{API}/me").status_code == 200


def listed(answer):
    return [(token["user"], token["id"]) for token in answer.json()["created"]]


@pytest.fixture
def family(control_plane):
    """Ada's token `leaked` has a session, which made `child`, which made `hidden`, now revoked, which made `bobs`."""
    web.install(control_plane.app)
    tokens = {"root": add_user(control_plane, "root"), "leaked": add_user(control_plane, "ada")}
    tokens["unrelated"] = add_user(control_plane, "bob", "operator")
    tokens["child"] = create(browser_of(control_plane, tokens["leaked"]), "ada")
    tokens["hidden"] = create(control_plane.client(tokens["child"]), "ada")
    tokens["bobs"] = create(control_plane.client(tokens["hidden"]), "bob")
    control_plane.users.revoke_token(OPERATOR, "ada", id_of(tokens["hidden"]))
    return tokens


def test_revoking_a_token_ends_its_sessions_and_no_others(control_plane):
    secret = add_user(control_plane, "ada")
    browsers = [browser_of(control_plane, secret) for _ in range(2)]
    other = browser_of(control_plane, control_plane.users.add_token(OPERATOR, "ada").secret)
    assert control_plane.client().delete(f"{API}/users/ada/tokens/{id_of(secret)}").status_code == 204
    assert [works(browser) for browser in (*browsers, other)] == [False, False, True]
    assert browsers[0].post(f"{API}/users/ada/tokens", json={}).status_code == 401
    with control_plane.store.read() as session:
        assert session.query(WebSession).count() == 1


def test_a_session_expires_with_its_token(control_plane):
    browser = browser_of(control_plane, add_user(control_plane, "ada", days=1 / 24))
    control_plane.users.now = lambda: time.time() + 3500
    assert works(browser)
    control_plane.users.now = lambda: time.time() + 3700
    assert not works(browser)


def test_the_api_lists_what_a_revoked_token_created_also_through_revoked_tokens(control_plane, family):
    admin, path = control_plane.client(family["root"]), f"{API}/users/ada/tokens/{id_of(family['leaked'])}"
    expected = [("ada", id_of(family["child"])), ("bob", id_of(family["bobs"]))]
    assert listed(admin.delete(path)) == expected
    with control_plane.store.read() as session:
        recorded = json.loads(session.scalar(sa.select(Audit.after).order_by(Audit.number.desc())))
    assert recorded == {"still_valid": [" ".join(pair) for pair in expected]}
    tokens = [token for user in admin.get(f"{API}/users").json() for token in user["tokens"]]
    assert [(token["user"], token["id"]) for token in tokens if token["has_outlived_parent"]] == expected

    browser = browser_of(control_plane, family["bobs"])
    assert listed(admin.delete(path, params={"with_created": True})) == expected
    assert {name for name, secret in family.items() if works(control_plane.client(secret))} == {"root", "unrelated"}
    assert not works(browser)


@pytest.mark.parametrize(
    ("method", "path", "body"), [("POST", "disable", None), ("PUT", "role", {"role": "viewer"})], ids=str
)
def test_a_disabled_or_demoted_admins_tokens_for_others_are_listed(control_plane, family, method, path, body):
    answer = control_plane.client().request(method, f"{API}/users/ada/{path}", json=body)
    assert listed(answer) == [("bob", id_of(family["bobs"]))]


def test_only_an_admin_sees_or_revokes_the_created_tokens_of_others(control_plane, family):
    control_plane.users.set_role(OPERATOR, "ada", "viewer")
    ada, path = control_plane.client(family["child"]), f"{API}/users/ada/tokens/{id_of(family['leaked'])}"
    assert ada.delete(path, params={"with_created": True}).status_code == 403
    assert listed(ada.delete(path)) == [("ada", id_of(family["child"]))]


def test_the_dashboard_shows_the_created_tokens(control_plane, family):
    browser = browser_of(control_plane, family["root"])
    form = open_form(browser, "/admin/users/ada", "/admin/users/ada/revoke", token=id_of(family["leaked"]))
    target = form.send(browser).headers["location"]
    named = f"stay valid: {id_of(family['child'])} of ada, {id_of(family['bobs'])} of bob."
    assert named in urllib.parse.unquote_plus(target)
    page = html.unescape(browser.get("/admin/users/ada").text)
    assert f"ada with {id_of(family['leaked'])} (ended)" in page
    assert f"{id_of(family['bobs'])}</code> of bob" in page
    assert 'action="/admin/users/bob/revoke"' in page
    form = open_form(browser, "/admin/users/ada", "/admin/users/ada/revoke", token=id_of(family["child"]))
    form.filled(with_created="1").send(browser)
    assert not works(control_plane.client(family["bobs"]))


@pytest.mark.parametrize("is_running", [True, False])
def test_the_command_shows_the_created_tokens(control_plane, family, tmp_path, capsys, is_running):
    (file := tmp_path / "token").touch(0o600)
    file.write_text(family["root"])
    with served(control_plane.app) as url:
        centre = ["--server", url, "--token-file", str(file)]
        if not is_running:
            centre = ["--home", str(control_plane.actions.home.path)]
        command = ["server", "user", "revoke-token", "ada", id_of(family["leaked"]), *centre]
        for options, words in (([], "stay valid"), (["--with-created"], "revoked too")):
            assert cli.run([*command, *options]) == 0
            output = capsys.readouterr()
            assert {name for name in ("child", "bobs", "unrelated") if id_of(family[name]) in output.out} == {
                "child",
                "bobs",
            }
            assert words in output.err


def test_a_request_that_a_revocation_overtakes_creates_no_token(control_plane):
    secret = add_user(control_plane, "ada")
    actor = Actor(who="ada", via="web", token_sha256=digest(secret))
    logins = DeviceLogins(control_plane.users)
    device_code, user_code = logins.start("")
    logins.decide(actor, user_code, is_approved=True)
    control_plane.users.revoke_token(OPERATOR, "ada", id_of(secret))
    with pytest.raises(RefusedError, match="has ended"):
        control_plane.users.add_token(actor, "ada")
    with pytest.raises(RefusedError, match="has ended"):
        logins.redeem(device_code, "")


def test_a_flwr_login_counts_as_created_by_the_approving_sessions_token(control_plane):
    web.install(control_plane.app)
    secret, logins = add_user(control_plane, "ada"), DeviceLogins(control_plane.users)
    device_code, user_code = logins.start("")
    browser = browser_of(control_plane, secret)
    open_form(browser, f"/flwr/login?code={user_code}", "/flwr/login").filled(decision="approve").send(browser)
    login = logins.redeem(device_code, "")
    assert [token.id for token in control_plane.users.revoke_token(OPERATOR, "ada", id_of(secret))] == [id_of(login)]


def test_signing_out_of_the_dashboard_ends_the_session_for_a_copy_of_its_cookie(control_plane):
    web.install(control_plane.app)
    browser, copy = browser_of(control_plane, add_user(control_plane, "ada")), control_plane.client(None)
    copy.cookies.update(browser.cookies)
    assert works(copy)
    browser.post("/sign-out", data={"csrf": browser.headers["X-CSRF-Token"]})
    assert not works(copy)


def test_a_token_revokes_itself_and_nothing_else_does(control_plane, family):
    statuses = [control_plane.client(token).delete(f"{API}/token").status_code for token in (None, "fl_x", LOCAL_TOKEN)]
    assert statuses == [401, 401, 403]
    assert browser_of(control_plane, family["leaked"]).delete(f"{API}/token").status_code == 401
    holder = control_plane.client(family["leaked"])
    assert listed(holder.delete(f"{API}/token")) == [("ada", id_of(family["child"]))]
    assert not works(holder)


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
@pytest.mark.parametrize("ending", ["revoked", "expired", "disabled", "signed out"])
def test_an_open_stream_ends_at_once_also_if_another_process_ends_the_access(control_plane, ending, is_busy):
    secret = add_user(control_plane, "ada", "viewer", days=0.25)
    cookie = browser_of(control_plane, secret).cookies["__Host-fedfleet"]
    replica = UserActions(control_plane.store)  # which, like a command or a replica, publishes nothing here
    end = {
        "revoked": lambda: replica.revoke_token(OPERATOR, "ada", id_of(secret)),
        "expired": lambda: setattr(control_plane.users, "now", lambda: time.time() + 0.3 * DAY_S),
        "disabled": lambda: replica.disable_user(OPERATOR, "ada"),
        "signed out": lambda: replica.close_session(OPERATOR, cookie),
    }[ending]
    headers = {"Cookie": f"__Host-fedfleet={cookie}"}
    with (
        served(control_plane.app) as url,
        httpx.stream("GET", f"{url}{API}/events", headers=headers, timeout=10, trust_env=False) as stream,
    ):
        chunks = stream.iter_text()
        next(chunks)
        replica.add_user(OPERATOR, "unrelated")
        control_plane.live.publish("site", "before")
        assert "before" in next(chunks)
        end()
        if is_busy:
            control_plane.live.publish("site", "after")
        assert list(chunks) == []


def test_the_upgrade_ends_stored_sessions_and_finds_who_created_each_token(tmp_path):
    place = SqliteFile(tmp_path / "store.db")
    engine, later_s = schemas.migrate("0013", place), time.time() + 3600
    facts = json.dumps({"id": id_of("token")})
    with engine.begin() as connection:
        for statement in (
            "users (number, name, role, projects, created_s) VALUES (1, 'ada', 'admin', '[]', 1)",
            f"access_tokens VALUES ('{digest('token')}', 1, '', 1, {later_s}, NULL, NULL)",
            f"web_sessions VALUES ('{digest('cookie')}', 1, 'csrf', 1, {later_s})",
            f"""audit (number, at_s, who, via, address, action, subject, before, after, chain)
            VALUES (1, 1, 'eve', 'web', '', 'token.add', 'ada', '', '{facts}', '')""",
        ):
            connection.exec_driver_sql(f"INSERT INTO {statement}")
    engine.dispose()
    with contextlib.closing(Store(place)) as store:
        assert UserActions(store).find_session("cookie") is None
        assert UserActions(store).find_token("token").name == "ada"
        assert schemas.contents(store.engine)["access_tokens"][0]["created_by"] == "eve"
