"""API replicas share the control plane's state directory and PostgreSQL, and publish each other's events."""

import contextlib
import signal
import ssl
import subprocess
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import tomli_w

from fl import cli
from fl.errors import UnreachableError
from fl.system.network import ports
from fl.system.processes.supervision import program
from server.actions import users
from server.client import Client
from server.registry.registrar import Registrar
from server.store.audit import Actor
from server.store.backends import VARIABLE
from tests.support.forms import open_form
from tests.support.members import make_centre
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN = {
    "run": {"name": "trial", "rounds": 2, "seed": 3},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 2, "quorum": 1.0},
    "secagg": False,
}


@pytest.fixture(scope="module")
def centre(tmp_path_factory, postgres):
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv(VARIABLE, postgres.database())
        made = RealCentre(tmp_path_factory.mktemp("centre"), control={"listen": f"127.0.0.1:{ports.free_port()}"})
        try:
            yield made
        finally:
            made.end()


class Api:
    """An API replica process."""

    def __init__(self, centre, folder, token):
        address = f"127.0.0.1:{ports.free_port()}"
        self.url, self.log = f"https://{address}", folder / "api.log"
        with centre.client() as main:
            argv = [program("fl"), "server", "api", "--home", str(centre.home.path), "--control-plane", main.url]
        self.ca, self.token = centre.home.control / "authorities.pem", token
        self._centre = centre
        self._argv = [*argv, "--listen", address]
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._argv, stdout=log, stderr=log)
        self._centre.wait(self.answers, "the API")

    def answers(self):
        assert self.process.poll() is None, self.log.read_text()
        try:
            with self.client() as client:
                return client.me()
        except UnreachableError:
            return None

    def client(self):
        return Client(self.url, self.token, ca=self.ca)

    def end(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(30) == 0, self.log.read_text()


@pytest.fixture(scope="module")
def apis(centre, tmp_path_factory):
    registrar = Registrar(centre.home)
    users.UserActions(registrar.registry.store).add_user(Actor(who="test", via="cli"), "ada", "admin")
    token = users.UserActions(registrar.registry.store).add_token(Actor(who="test", via="cli"), "ada", "test").secret
    registrar.close()
    with contextlib.ExitStack() as ends:
        made = [Api(centre, tmp_path_factory.mktemp(f"api{number}"), token) for number in (1, 2)]
        for one in made:
            ends.callback(one.end)
        yield made


def change(api, path, body):
    """POST a change to an API replica with a bearer token."""
    trust = ssl.create_default_context(cafile=str(api.ca))
    with httpx.Client(verify=trust, headers={"Authorization": f"Bearer {api.token}"}) as http:
        answer = http.post(f"{api.url}/api/v1{path}", json=body)
        assert answer.status_code == 204, answer.text


def test_an_operator_logs_in_to_a_replica_and_signs_the_roster(centre, apis, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDFLEET_LOGIN_FILE", str(tmp_path / "login.json"))
    issue = f"{program('fl')} server user token ada --login --home {centre.home.path}"
    subprocess.run(["sh", "-c", f"{issue} | {program('fl')} server login {apis[0].url}"], check=True, timeout=120)
    with contextlib.closing(Registrar(centre.home)) as registrar:
        centre.wait(lambda: len(registrar.rosters.current().active()) == 2, "both sites")
        options = [f"--fingerprint={site.site}={site.fingerprint}" for site in registrar.registry.all()]
        key = (centre.home.secagg / "authority.key").rename(tmp_path / "roster-authority.key")
        try:
            assert cli.run(["server", "roster", "sign", *options]) == 0
        finally:
            key.rename(centre.home.secagg / "authority.key")
        assert registrar.rosters.signed() == (tmp_path / "roster-authority.key.signed").read_bytes()


def test_a_run_is_started_at_one_replica_and_followed_at_another(centre, apis):
    with apis[0].client() as first, apis[1].client() as second:
        name = first.start_run(config=RUN)
        seen = []
        for event in second.events(run=name):
            seen.append(event.topic)
            if second.run(name).row.state in ("completed", "failed"):
                break
        assert second.run(name).row.state == "completed"
        assert {"run", "round"} <= set(seen)
        # Only SuperLink has the log, and it listens on the control plane's loopback interface.
        assert "round 2" in first.log(name).text
        assert [row.name for row in first.runs()] == [row.name for row in second.runs()]


def sign_in(page, api, path):
    page.goto(api.url + path)
    page.get_by_label("Access token").fill(api.token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Sign out").wait_for()


def read_form(page, button):
    form = page.get_by_role("button", name=button).locator("xpath=ancestor::form")
    return form.evaluate("form => [form.getAttribute('action'), [...new FormData(form)]]")


def send_to(page, api, form):
    """Send a form to a replica, as a load balancer would. The ports of a host share their cookies."""
    page.goto(f"{api.url}/flwr")
    submit = """([action, fields]) => {
        const create = (tag, properties) => Object.assign(document.createElement(tag), properties);
        const form = create("form", { method: "post", action });
        form.append(...fields.map(([name, value]) => create("textarea", { name, value })));
        document.body.appendChild(form).submit();
    }"""
    with page.expect_navigation():
        page.evaluate(submit, form)


def audited(api, action):
    trust = ssl.create_default_context(cafile=str(api.ca))
    with httpx.Client(verify=trust, headers={"Authorization": f"Bearer {api.token}"}) as http:
        rows = http.get(f"{api.url}/api/v1/audit", params={"action": action}).json()["items"]
    return [row["subject"] for row in rows if row["via"] == "web"]


@pytest.mark.browser
def test_a_repeated_form_acts_once_at_another_replica_and_after_a_restart(apis, chromium):
    with chromium.new_context(ignore_https_errors=True) as context:
        page = context.new_page()
        sign_in(page, apis[0], "/admin/users/ada")
        page.locator("summary", has_text="Create a token").click()
        token_form = read_form(page, "Yes, create a token")
        page.get_by_role("button", name="Yes, create a token").click()
        token = page.locator("#token").inner_text()
        page.goto(f"{apis[0].url}/runs/new")
        page.get_by_label("Run file, TOML").fill(tomli_w.dumps(RUN))
        page.get_by_label("Earliest start").fill("2100-01-01T00:00")
        run_form = read_form(page, "Check and start")
        page.get_by_role("button", name="Check and start").click()
        page.get_by_text("Submitted by ada").wait_for()
        run_path = urllib.parse.urlsplit(page.url).path

        apis[0].process.kill()
        apis[0].process.wait()
        apis[0].start()
        for api in reversed(apis):
            send_to(page, api, token_form)
            assert page.locator("#token").inner_text() == token
            send_to(page, api, run_form)
            assert urllib.parse.urlsplit(page.url).path == run_path
    assert (audited(apis[1], "token.add"), len(audited(apis[1], "run.start"))) == (["ada"], 1)


@pytest.mark.browser
def test_input_that_one_replica_kept_is_restored_by_another(apis, chromium):
    with chromium.new_context(ignore_https_errors=True) as context:
        page = context.new_page()
        sign_in(page, apis[0], "/admin/projects")
        page.get_by_label("Description").fill("typed at the first replica")
        page.get_by_label("Name").fill("eyes")
        context.clear_cookies()
        page.get_by_role("button", name="Create the project").click()
        page.get_by_text("Your session had ended").wait_for()
        sign_in(page, apis[1], "/admin/projects")
        assert page.get_by_label("Description").input_value() == "typed at the first replica"
    assert audited(apis[1], "project.add") == []


def test_simultaneous_copies_of_a_form_at_two_replicas_act_once(apis):
    trust = ssl.create_default_context(cafile=str(apis[0].ca))
    with httpx.Client(verify=trust, base_url=apis[0].url) as browser:
        browser.post("/sign-in", data={"token": apis[0].token})
        form = open_form(browser, "/admin/invitations", "/admin/invitations/invite").filled(site="twice")
        with ThreadPoolExecutor(6) as pool:
            answers = list(pool.map(lambda api: browser.post(api.url + form.action, data=form.fields), apis * 3))
    assert {(answer.status_code, answer.text) for answer in answers} == {(200, answers[0].text)}
    assert audited(apis[1], "site.add") == ["twice"]


def test_a_site_revoked_at_one_replica_is_revoked_at_all(centre, apis):
    with apis[0].client() as first, apis[1].client() as second, centre.client() as main:
        events = second.events()
        next(events)
        change(apis[0], "/sites/site-2/revoke", {"reason": "a test"})
        assert next(event for event in events if event.topic == "site").facts["name"] == "site-2"
        assert {client.site("site-2").row.state for client in (first, second, main)} == {"revoked"}


def test_an_api_replica_requires_postgresql(tmp_path, monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    registrar = make_centre(tmp_path / "home")
    registrar.close()
    argv = [
        program("fl"),
        "server",
        "api",
        "--home",
        str(registrar.home.path),
        "--control-plane",
        "https://127.0.0.1:1",
    ]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "an API replica needs a store in PostgreSQL" in done.stderr


def test_the_certificate_is_verified_against_the_requested_name(apis):
    with Client(apis[0].url, apis[0].token, ca=apis[0].ca, name="localhost") as client:
        assert client.me().name == "ada"
    with (
        Client(apis[0].url, apis[0].token, ca=apis[0].ca, name="elsewhere.example") as client,
        pytest.raises(UnreachableError),
    ):
        client.me()
