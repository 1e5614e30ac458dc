"""An operator administers a centre over TLS, from a directory without any of its files."""

import contextlib
import dataclasses
import io
import json
import sys
import types
from pathlib import Path

import pytest
from sqlalchemy import update
from starlette.responses import JSONResponse, RedirectResponse

import fl
from fl import cli
from fl.config import remembered_login
from fl.link.token import decode
from fl.system.network import ports
from fl.system.network.ports import free_port
from server.api.revision import StateRevision
from server.commands import completion
from server.registry import ca
from server.store.tables import User
from server.views import membership
from tests.support import control_planes, members

RECORD = Path("roster-authority.key.signed")


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Run a command on the operator's computer, check its exit status, and return its output."""
    (tmp_path / "laptop").mkdir()
    monkeypatch.chdir(tmp_path / "laptop")
    monkeypatch.setenv(remembered_login.VARIABLE, str(tmp_path / "config" / "login.json"))

    def call(line, stdin="", *, status=0, is_terminal=False, encoding="utf-8"):
        capsys.readouterr()
        stream = io.TextIOWrapper(io.BytesIO(stdin.encode(encoding)))
        stream.isatty = lambda: is_terminal
        monkeypatch.setattr(sys, "stdin", stream)
        actual = cli.run(line.split())
        output = capsys.readouterr()
        assert actual == status, output
        return output

    return call


class Centre:
    """A served centre with an external roster key. ``replies`` replace those of its routes, by method and path."""

    def __init__(self, folder, stack):
        self.registrar = members.make_centre(folder / "home", approval="operator")
        self.home = self.registrar.home
        (self.home.secagg / "authority.key").unlink()
        self.registrar.rosters.create(bytes.fromhex(Path("roster-authority.pub").read_text()))
        self.control_plane = control_planes.create(folder, self.registrar)
        self.replies = {}
        self.requests = []
        self._stack = stack
        stack.callback(self.registrar.close)
        self.url = self.serve(self.registrar.ca, folder / "tls")

    def serve(self, authority, directory):
        async def app(scope, receive, send):
            request = f"{scope.get('method')} {scope.get('path', '').removeprefix('/api/v1')}"
            if scope["type"] == "http":
                self.requests.append(request)
            handler = StateRevision(self.replies[request]) if request in self.replies else self.control_plane.app
            await handler(scope, receive, send)

        authority.refresh_gateway(directory, [], days=7)
        return self._stack.enter_context(control_planes.served(types.SimpleNamespace(app=app), directory))


@pytest.fixture
def centre(run, tmp_path):
    """A centre to which the admin ada is logged in."""
    run("server roster init")
    with contextlib.ExitStack() as stack:
        centre = Centre(tmp_path, stack)
        centre.login = run(
            f"server user add ada --role admin --grant submit-code --login --home {centre.home.path}"
        ).out
        run(f"server login {centre.url}", centre.login)
        yield centre


def enrol(run, centre, site):
    """Invite and approve a site, and return the fingerprint that its owner sees."""
    keys = members.make_keys()
    members.ask(centre.registrar, decode(run(f"server site invite {site}").out.strip()), keys)
    assert keys.public.fingerprint in run("server site approve").out
    assert "fl server roster sign" in run(f"server site approve {site} --fingerprint {keys.public.fingerprint}").err
    return keys.public.fingerprint


def test_sites_are_enrolled_signed_and_revoked_remotely(run, centre):
    rosters = centre.registrar.rosters
    berlin = enrol(run, centre, "berlin")
    lyon = enrol(run, centre, "lyon")
    unsigned = RECORD.read_bytes()
    assert "--fingerprint lyon=FINGERPRINT" in run(f"server roster sign --fingerprint berlin={berlin}", status=2).err
    run(f"server roster sign --fingerprint berlin={lyon} --fingerprint lyon={lyon}", status=2)
    run("server roster sign", "y\ny\n", status=2)
    run("server roster sign", "y\nn\n", status=2, is_terminal=True)
    assert (rosters.signed(), RECORD.read_bytes()) == (b"", unsigned)

    assert lyon in run(f"server roster sign --fingerprint berlin={berlin}", "y\n", is_terminal=True).err
    assert rosters.current().active() == ["berlin", "lyon"]
    assert rosters.signed() == RECORD.read_bytes()
    assert not rosters.draft_file.exists()

    run("server roster sign --revoke lyon", status=2)
    run("server site revoke lyon")
    run("server roster sign", status=2)
    centre.replies["PUT /roster"] = JSONResponse({}, 502)
    assert "repeat this command" in run("server roster sign --revoke lyon", status=4).err
    centre.replies.clear()
    run("server roster sign --revoke lyon")
    run("server roster sign --days 2")
    renewed = rosters.current()
    assert (renewed.version, renewed.active(), renewed.expires_s - renewed.issued_s) == (5, ["berlin"], 2 * 86_400)
    with fl.connect() as client:
        assert [row.who for row in client.audit(action="server.roster")] == ["ada"] * 3
        assert client.users()[0].permissions == ("submit-code",)
    assert not Path(".fedfleet").exists()


def test_a_replaced_key_or_a_control_character_in_the_draft_is_not_signed(run, centre):
    berlin = enrol(run, centre, "berlin")
    state = dataclasses.asdict(membership.roster_state(centre.registrar))
    key = centre.registrar.registry.identities()["berlin"].hex()
    for old, new, cause in ((key, "ab" * 32, "do not have the fingerprint"), ("berlin", r"\u001b[2K", "not a roster")):
        centre.replies["GET /roster"] = JSONResponse(state | {"draft": state["draft"].replace(old, new)})
        message = run(f"server roster sign --fingerprint berlin={berlin}", status=2).err
        assert cause in message
        assert "\x1b" not in message
    assert "PUT /roster" not in centre.requests


def test_the_remembered_token_goes_only_to_its_address_and_only_as_the_last_choice(run, centre, monkeypatch):
    assert remembered_login.path().stat().st_mode & 0o777 == 0o600
    other = centre.url.replace("127.0.0.1", "localhost")
    centre.requests.clear()
    run(f"server login {other}", status=2)
    run("server backup file", status=2)
    for command in ("server site list", "server user list"):
        for option in (f"--server {other}", "--home elsewhere", "--token-file roster-authority.key"):
            run(f"{command} {option}", status=2)
        for variable, value in (("FEDFLEET_SERVER", other), ("FEDFLEET_HOME", "a"), ("FEDFLEET_SERVER_HOME", "a")):
            with monkeypatch.context() as patch:
                patch.setenv(variable, value)
                run(command, status=2)
    Path(".fedfleet/server").mkdir(parents=True)
    assert "remembered centre is not used" in run("server status", status=4).err
    assert centre.requests == []

    Path(".fedfleet/server").rename(".fedfleet/fleet")
    centre.replies["GET /users"] = RedirectResponse(f"{other}/api/v1/me")
    run("server user list", status=4)
    assert centre.requests == ["GET /users"]
    remembered_login.path().chmod(0o644)
    assert "chmod 600" in run("server user list", status=2).err
    run("server logout")
    assert not remembered_login.exists()


def test_a_logout_revokes_the_token_also_of_a_user_whom_a_restore_has_suspended(run, centre):
    login = remembered_login.path().read_text()
    with centre.control_plane.store.write() as session:
        session.execute(update(User).values(disabled_s=1.0))
    assert "is revoked" in run("server logout").err
    assert not remembered_login.exists()
    with centre.control_plane.store.write() as session:
        session.execute(update(User).values(disabled_s=None))
    remembered_login.save(remembered_login.decode(login, "the copy"))
    assert "revoked" in run("server whoami", status=2).err
    assert "already" in run("server logout").err
    assert not remembered_login.exists()


def test_a_logout_that_revokes_nothing_says_so_and_keeps_the_login(run, centre):
    login = remembered_login.load()
    remembered_login.save(dataclasses.replace(login, url=f"https://127.0.0.1:{ports.free_port()}"))
    assert "is not revoked, and you are still logged in" in run("server logout", status=4).err
    remembered_login.path().write_text("{")
    assert "no token was revoked" in run("server logout", status=2).err
    assert "stays valid" in run("server logout --keep-token").err
    assert not remembered_login.exists()
    assert centre.control_plane.users.find_token(login.token)


@pytest.mark.extended
def test_the_other_site_commands_work_as_they_do_locally(run, centre, monkeypatch):
    enrol(run, centre, "berlin")
    for command in ("label berlin a=b", "quarantine berlin", "release berlin", "rejoin berlin"):
        run(f"server site {command}")
    token = decode(run("server site rename berlin bonn").out.strip())
    members.ask(centre.registrar, token, members.make_keys())
    run("server site reject bonn --reason unknown")
    monkeypatch.setattr("time.time", lambda: token.expires_s)
    for command in ("server site list", "server site show bonn"):
        assert run(f"{command} --json").out == run(f"{command} --json --home {centre.home.path}").out
    assert json.loads(run("server show --json").out)["authorities"][0]["pem"] == centre.registrar.ca.bundle().decode()
    assert list(completion.sites(types.SimpleNamespace(params={}))) == ["bonn"]
    monkeypatch.setenv("FEDFLEET_SERVER", centre.url)
    assert "bonn" in run(f"server site list --home {centre.home.path}").out


@pytest.mark.extended
def test_signing_a_file_needs_no_confirmation_and_keeps_the_record(run, centre):
    berlin = enrol(run, centre, "berlin")
    run("server roster fetch draft")
    run("server roster sign-file --roster draft")
    run("server roster install draft")
    run("server roster sign")
    run(f"server roster sign --home {centre.home.path}")
    assert "already signed version 3" in run("server roster sign-file").err
    assert RECORD.read_bytes() == centre.registrar.rosters.signed()
    RECORD.write_text(RECORD.read_text().replace("berlin", "bonn"))
    assert str(RECORD) in run("server roster sign", status=2).err
    RECORD.unlink()
    run("server roster sign", status=2)
    run(f"server roster sign --fingerprint berlin={berlin}")
    assert centre.registrar.rosters.current().version == 4


@pytest.mark.extended
def test_a_colleague_logs_in_with_one_file_until_disabled(run, centre):
    run("server user add bob --login --out bob.login")
    run("server logout")
    run("server login --token-file bob.login")
    run("server login", run("server user token bob --login").out)
    shown = run("server whoami --json").out
    assert json.loads(shown).items() >= {"user": "bob", "role": "viewer", "url": centre.url}.items()
    assert remembered_login.load().token not in shown
    assert "requires operator" in run("server site invite berlin", status=2).err
    centre.control_plane.users.disable_user(control_planes.OPERATOR, "bob")
    assert "fl server user token bob --login" in run("run list", status=2).err


@pytest.mark.extended
def test_a_login_verifies_an_ingress_or_an_address_that_the_certificate_lacks(run, centre, tmp_path, monkeypatch):
    other_ca = ca.TransportCA(tmp_path / "other")
    other_ca.create()
    ingress = centre.serve(other_ca, tmp_path / "ingress")
    centre.requests.clear()
    assert "--ca FILE" in run(f"server login {ingress}", centre.login, status=4).err
    assert (centre.requests, remembered_login.load().url) == ([], centre.url)
    run(f"server login {ingress} --ca {tmp_path}/ingress/authorities.pem", centre.login)
    assert remembered_login.load().ca == other_ca.bundle().decode()
    monkeypatch.setenv("SSL_CERT_FILE", f"{tmp_path}/ingress/authorities.pem")
    run(f"server login {ingress}", centre.login)
    assert remembered_login.load().ca == ""
    monkeypatch.setattr(ca, "LOOPBACK_HOSTS", ())
    run(f"server login {centre.serve(centre.registrar.ca, tmp_path / 'unnamed')}", centre.login)
    assert json.loads(run("server whoami --json").out)["tls_name"] == "gateway.fedfleet"


@pytest.mark.extended
def test_a_login_waits_for_the_centre_and_adopts_the_successor_of_its_ca(run, centre):
    async def unavailable_once(*request):
        centre.replies.clear()
        await JSONResponse({}, 503)(*request)

    centre.replies["GET /me"] = unavailable_once
    centre.registrar.ca.rotate(overlap_days=7)
    assert "trying again" in run("server login").err
    assert remembered_login.load().ca.count("BEGIN CERTIFICATE") == 2


@pytest.mark.extended
def test_a_login_is_read_as_windows_saves_it_and_mistakes_get_a_hint(run, centre, monkeypatch):
    for encoding in ("utf-8-sig", "utf-16"):
        run(f"server login {centre.url}", centre.login.replace("\n", "\r\n"), encoding=encoding)
    assert "is a file" in run(f"server login {remembered_login.path()}", status=2).err
    assert "8444" in run(f"server login https://127.0.0.1:{free_port()} --timeout 0", centre.login, status=4).err
    monkeypatch.setenv("FEDFLEET_HOME", "elsewhere")
    assert "using .fedfleet/server" in run("server site list", status=2).err


def test_bad_input_is_refused_without_quoting_a_secret(run):
    for url in ("localhost", "ftp://localhost", "https://ada:secret@localhost", "https://localhost:x", "https://["):
        assert "secret" not in run(f"server login {url}", "fl_secret", status=2).err
    for text in ("", "[]", "fl_secret\nmore", '{"format": "fl-login/v2", "token": "fl_secret"}'):
        assert "secret" not in run("server login https://localhost", text, status=2).err
    with pytest.raises(fl.errors.ConfigError):
        remembered_login.check_url("http://fl.example.org")
    assert not remembered_login.exists()
