"""API replicas share the control plane's state directory and PostgreSQL, and publish each other's events."""

import contextlib
import signal
import ssl
import subprocess

import httpx
import pytest

from fl import cli
from fl.errors import UnreachableError
from fl.system import ports
from fl.system.processes import program
from server.actions import users
from server.client import Client
from server.registry.registrar import Registrar
from server.store.audit import Actor
from server.store.backends import VARIABLE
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
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([*argv, "--listen", address], stdout=log, stderr=log)
        self.ca, self.token = centre.home.control / "authorities.pem", token
        centre.wait(self.answers, "the API")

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
