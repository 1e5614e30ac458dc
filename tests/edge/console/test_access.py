"""Who can use the console, and from where."""

import json
import logging
import re

import pytest

from edge.console import app, sessions, users
from edge.owner.approvals import store
from edge.site_file import ConsoleSettings
from fl import cli
from fl.errors import ConfigError, StorageError
from tests.support.approvals import a_home
from tests.support.owner_console import client, running, sign_in, submit_form

pytestmark = pytest.mark.guarantee

ROUTES = [
    (method, re.sub(r"\{\w+\}", "abc", route.path))
    for router in app.ROUTERS
    for route in router.routes
    for method in route.methods
    if route.path != "/sign-in"
]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return a_home(tmp_path_factory.mktemp("site"))


@pytest.fixture(scope="module")
def console(home):
    with running(home, url="https://Console.example.org:443/") as console:
        yield console


@pytest.fixture
def http(console, home):
    with client(console.url) as http:
        yield http
    for user in users.read_all(home):
        users.remove(home, user.name)


def is_signed_in(http):
    return http.get("/").url.path == "/"


def test_every_route_needs_a_session_and_no_page_is_framed_or_stored(http):
    for method, path in ROUTES:
        page = http.request(method, path)
        assert page.url.path == "/sign-in"
        assert "frame-ancestors 'none'" in page.headers["content-security-policy"]
        assert page.headers["cache-control"] == "no-store"


def test_every_form_needs_its_token_and_its_origin(http, home):
    csrf = re.search(r'name="csrf" value="(.+?)"', sign_in(http, home).text)[1]
    for path in (path for method, path in ROUTES if method == "POST"):
        for wrong in ("", "é"):
            assert http.post(path, data={"csrf": wrong}).status_code == 403
        for origin in ("", "null", "http://127.0.0.1:1", "https://centre.example.org"):
            assert http.post(path, data={"csrf": csrf}, headers={"origin": origin}).status_code == 403
    assert is_signed_in(http)


def test_a_read_only_user_reads_every_page_and_can_only_sign_out(http, home, capsys):
    assert cli.run(["site", "console", "user", "add", "Aud", "--read-only", "--home", str(home.path)]) == 0
    page = http.post("/sign-in", data={"token": capsys.readouterr().out})
    assert "Aud (read-only)" in page.text
    csrf = re.search(r'name="csrf" value="(.+?)"', page.text)[1]
    for method, path in [*ROUTES, ("DELETE", "/a-later-route")]:
        if method != "GET" and path != "/sign-out":
            refusal = http.request(method, path, data={"csrf": csrf})
            assert (refusal.status_code, "access is read-only" in refusal.text) == (403, True)
    for path in ("/", "/activity", "/results", "/datasets", "/policy", "/privacy"):
        shown = http.get(path).raise_for_status()
        assert re.findall(r'method="post" action="(.*?)"', shown.text) == ["/sign-out"]
    submit_form(http, page, "sign-out")
    assert not is_signed_in(http)


def test_the_egress_log_has_each_added_and_removed_user(tmp_path):
    home = a_home(tmp_path)
    token = users.add(home, "Aud", read_only=True)
    users.remove(home, "aud")
    text = (home.egress / "000001.jsonl").read_text()
    entries = [entry for entry in map(json.loads, text.splitlines()) if entry["event"] == "console_user"]
    facts = [(entry["outcome"], entry["name"], entry["read_only"]) for entry in entries]
    assert facts == [("added", "Aud", True), ("removed", "Aud", True)]
    assert token not in text
    assert cli.run(["site", "log", "verify", "--home", str(home.path)]) == 0


def test_without_a_writable_log_a_user_can_be_removed_but_not_added(tmp_path, capsys):
    home = a_home(tmp_path)
    users.add(home, "Kari")
    home.egress.rename(tmp_path / "moved")
    home.egress.touch()
    with pytest.raises(StorageError):
        users.add(home, "Ola")
    users.remove(home, "Kari")
    assert not users.read_all(home)
    assert "not in the egress log" in capsys.readouterr().err


def test_failed_sign_ins_are_logged_without_the_token_and_cannot_flood_the_log(home, caplog):
    with running(home) as console, client(console.url) as http:
        for _ in range(12):
            http.post("/sign-in", data={"token": "my password"})
    assert caplog.text.count("failed sign-in from 127.0.0.1") == 10
    assert "password" not in caplog.text


def test_another_website_can_link_to_a_page_but_not_embed_it(http, home):
    sign_in(http, home)
    for use, status in (("document", 200), ("iframe", 403), ("image", 403)):
        assert http.get("/", headers={"sec-fetch-site": "same-site", "sec-fetch-dest": use}).status_code == status


def test_a_rebound_name_learns_nothing(http):
    for host in ("centre.example.org", "localhost.example.org:8600", "a@localhost", "localhost:x"):
        page = http.get("/sign-in", headers={"host": host})
        assert page.status_code == 421
        assert "berlin" not in page.text


def test_each_tunnel_and_a_proxy_get_a_cookie_of_their_own(http, home):
    token = users.add(home, "Kari")
    names = set()
    for origin in (
        "http://localhost:9001",
        "http://localhost:9002",
        "http://[::1]:9001",
        "https://console.example.org",
    ):
        headers = {"host": origin.partition("//")[2], "origin": origin}
        answer = http.post("/sign-in", data={"token": token}, headers=headers, follow_redirects=False)
        cookie = answer.headers["set-cookie"]
        assert "HttpOnly" in cookie
        assert ("; Secure" in cookie) == cookie.startswith("__Host-") == origin.startswith("https")
        names.add(cookie.partition("=")[0])
    assert len(names) == 4


def test_sign_in_never_leads_to_another_website(http, home):
    sign_in(http, home)
    for to in ("//example.org", "/\\example.org", "https://example.org", "/a\n"):
        assert http.get("/sign-in", params={"to": to}, follow_redirects=False).headers["location"] == "/"


def test_a_token_is_printed_once_and_its_removal_ends_the_session(http, home, capsys, caplog):
    def fl(*arguments, status=0):
        assert cli.run(["site", "console", "user", *arguments, "--home", str(home.path)]) == status
        return capsys.readouterr().out.strip()

    caplog.set_level(logging.INFO)
    token = fl("add", "Åse Ødegård")
    fl("add", "åse ødegård", status=2)
    fl("add", "two\nlines", status=2)
    assert [user["name"] for user in json.loads(fl("list", "--json"))] == ["Åse Ødegård"]
    page = http.post("/sign-in", data={"token": f" {token}\n"})
    assert "Åse Ødegård" in page.text
    (file,) = home.path.glob("console/users/*")
    assert file.stat().st_mode & 0o777 == 0o600
    assert token not in file.read_text() + caplog.text + page.text
    fl("remove", "Åse Ødegård")
    users.add(home, "Åse Ødegård")
    assert not is_signed_in(http)
    assert http.post("/sign-in", data={"token": token}).status_code == 403


def test_neither_a_stored_digest_nor_the_token_of_another_site_signs_in(http, home, tmp_path):
    users.add(home, "Kari")
    for token in ("", users.read_all(home)[0].token_sha256, users.add(a_home(tmp_path), "Kari")):
        assert http.post("/sign-in", data={"token": token}).status_code == 403


def test_signing_out_invalidates_a_copy_of_the_cookie(http, home):
    page = sign_in(http, home)
    cookies = dict(http.cookies)
    submit_form(http, page, "sign-out")
    http.cookies.update(cookies)
    assert "nothing was changed" in submit_form(http, page, "sign-out").text


def test_a_session_ends_after_an_idle_hour_or_eight_hours(http, home, console, monkeypatch):
    now_s = 0
    monkeypatch.setattr(console.state.sessions, "clock", lambda: now_s)
    sign_in(http, home)
    now_s += sessions.IDLE_S
    assert not is_signed_in(http)
    sign_in(http, home, "Ola")
    for hour in range(1, 10):
        now_s += 3599
        assert is_signed_in(http) == (hour <= 8)


def test_a_long_form_is_refused_even_without_a_declared_length(http):
    assert http.post("/sign-in", content=iter([b"a" * 9000] * 2)).status_code == 413


def test_an_unexpected_error_is_neither_shown_nor_logged(http, home, monkeypatch, caplog):
    sign_in(http, home)
    monkeypatch.setattr(store, "entries", lambda home: float("Ola Hansen"))
    page = http.get("/")
    assert page.status_code == 503
    assert "ValueError" in caplog.text
    assert "Hansen" not in page.text + caplog.text


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"address": "[::]:8600", "url": "https://a.example.org"}, "address"),
        ({"address": "[::]:8600", "tls_cert": "a", "tls_key": "b"}, "address"),
        ({"address": "localhost"}, "address"),
        ({"tls_cert": "a"}, "tls_key"),
        ({"url": "http://a.example.org"}, "url"),
        ({"url": "https://a.example.org/console"}, "url"),
    ],
)
def test_unsafe_settings_are_refused(settings, key):
    with pytest.raises(ConfigError) as caught:
        ConsoleSettings(**settings)
    assert caught.value.key == f"console.{key}"
