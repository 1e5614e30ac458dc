"""A console token expires, its user and the owner are told, and a renewal replaces it."""

import json
import time

import pytest

from edge import upgrade
from edge.console import users
from edge.link import upkeep
from edge.status import console_users
from edge.status.console_users import DAY_S
from fl import cli
from tests.support.approvals import a_home
from tests.support.owner_console import client, running

pytestmark = pytest.mark.guarantee


@pytest.fixture
def home(tmp_path):
    return a_home(tmp_path)


@pytest.fixture
def fl(home, capsys):
    def run(*arguments, status=0):
        capsys.readouterr()
        assert cli.run(["site", "console", "user", *arguments, "--home", str(home.path)]) == status
        return capsys.readouterr()

    return run


def warnings(home, day):
    return [line for line in upkeep.warnings(home, time.time() + day * DAY_S) if "console token" in line]


def test_a_token_and_its_session_end_after_90_days_with_two_weeks_of_notice(home):
    token = users.add(home, "Kari N")
    with running(home) as console, client(console.url) as http:

        def sign_in(day):
            console.state.sessions.clock = lambda: time.time() + day * DAY_S
            return http.post("/sign-in", data={"token": token})

        assert "Your token" not in sign_in(75).text
        assert "Your token expires on" in sign_in(77).text
        assert sign_in(89.99).url.path == "/"
        console.state.sessions.clock = lambda: time.time() + 90.01 * DAY_S
        assert http.get("/").url.path == "/sign-in"
        refusal = sign_in(90.01)
        assert (refusal.status_code, "This token expired on" in refusal.text) == (403, True)
        assert "fl site console user renew" in refusal.text
    assert warnings(home, 75) == []
    for day, verb in ((77, "expires"), (91, "expired")):
        (warning,) = warnings(home, day)
        assert f"of Kari N {verb} on" in warning
        assert "fl site console user renew 'Kari N'" in warning


def test_a_renewal_ends_the_token_and_its_sessions_and_keeps_the_access(home, fl):
    old = fl("add", "Aud", "--read-only", "--days", "1").out
    assert json.loads(fl("list", "--json").out)[0]["needs_renewal"]
    with running(home) as console, client(console.url) as http:
        http.post("/sign-in", data={"token": old}).raise_for_status()
        new = fl("renew", "aud").out
        assert http.get("/").url.path == "/sign-in"
        assert http.post("/sign-in", data={"token": old}).status_code == 403
        assert "Aud (read-only)" in http.post("/sign-in", data={"token": new}).text
    assert not json.loads(fl("list", "--json").out)[0]["needs_renewal"]
    assert "renewed the read-only console user Aud" in (home.egress / "000001.jsonl").read_text()


@pytest.mark.parametrize("days", ["0", "-1", "731", "nan", "inf"])
def test_an_invalid_validity_or_name_changes_nothing(home, fl, days):
    users.add(home, "Kari")
    before = users.read_all(home)
    assert "days" in fl("add", "Ola", f"--days={days}", status=2).err
    fl("renew", "Kari", f"--days={days}", status=2)
    assert "no user 'Ola'" in fl("renew", "Ola", status=2).err
    assert users.read_all(home) == before


@pytest.mark.parametrize("expiry", ["null", '"never"', "1e999", "NaN", "1e300"])
def test_a_damaged_expiry_authenticates_nobody(home, expiry):
    token = users.add(home, "Kari")
    (file,) = console_users.directory(home).iterdir()
    file.write_text(file.read_text().replace(repr(users.read_all(home)[0].expires_s), expiry))
    assert users.with_token(home, token) is None


@pytest.mark.parametrize("first", ["command", "start"])
def test_a_stored_token_without_an_expiry_counts_from_the_upgrade_once(home, fl, first):
    token = users.add(home, "Kari")
    (file,) = console_users.directory(home).iterdir()
    stored = {"name": "Kari", "added": "2020-01-01T00:00:00Z", "token_sha256": users.sha256(token), "read_only": False}
    file.write_text(json.dumps(stored))
    said = []
    if first == "command":
        said.append(fl("add", "Kari", status=2).err)
    else:
        with upgrade.lock_upgraded(home, said.append):
            pass
    assert "tokens now expire, in 90 days" in said[0]
    user = users.with_token(home, token)
    assert user.expires_s == pytest.approx(time.time() + 90 * DAY_S, abs=600)
    assert "now expire" not in fl("list").err
    assert users.with_token(home, token) == user
