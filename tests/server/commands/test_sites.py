"""``fl server`` and ``fl site`` as an operator types them."""

import contextlib
import json
import shutil
import sqlite3
import stat

import pytest

from fl import cli
from fl.link.token import decode
from fl.secagg.roster import parse_roster
from server.home import Home
from server.registry.registrar import Registrar
from tests.support import members


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    path = tmp_path_factory.mktemp("made") / "server"
    assert cli.run(["server", "init", "--address", "fl.example.org:443", "--roster-key-here", "--home", str(path)]) == 0
    return path


@pytest.fixture
def path(made, tmp_path):
    return shutil.copytree(made, tmp_path / "server")


@pytest.fixture
def fl(path, capsys):
    def run(*words, status=0):
        capsys.readouterr()
        assert cli.run([*words, "--home", str(path)]) == status
        return capsys.readouterr()

    return run


def add(fl, site="berlin"):
    return decode(json.loads(fl("server", "site", "invite", site, "--json").out)["token"])


def asks(path, token, keys=None):
    """Request enrolment as a site would through the gateway."""
    keys = keys or members.make_keys()
    return keys, members.ask(Registrar(Home(path)), token, keys)


def test_only_the_token_goes_to_stdout_and_instructions_go_to_stderr(fl):
    output = fl("server", "site", "invite", "berlin")
    token = decode(output.out)
    assert output.out.count("\n") == 1
    assert (token.site, token.gateways) == ("berlin", ("fl.example.org:443",))
    assert token.fingerprint in output.err
    assert "works once" in output.err
    assert "fl site join -" in output.err


def test_a_token_file_is_private_and_the_token_is_not_printed(fl, tmp_path):
    file = tmp_path / "berlin.token"
    output = fl("server", "site", "invite", "berlin", "--out", str(file))
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert decode(file.read_text()).site == "berlin"
    assert "fl1." not in output.out + output.err
    assert "token" not in json.loads(fl("server", "site", "rejoin", "berlin", "--out", str(file), "--json").out)


def test_a_site_is_added_once(fl):
    add(fl)
    output = fl("server", "site", "invite", "berlin", status=2)
    assert "site berlin already exists" in output.err
    assert "fl server site rejoin berlin" in output.err


def test_an_operator_lists_pending_sites_and_approves_the_right_keys(fl, path):
    token = add(fl)
    keys, _ = asks(path, token)
    assert keys.public.fingerprint in fl("server", "site", "approve").out
    assert json.loads(fl("server", "site", "approve", "--json").out)[0]["site"] == "berlin"
    assert "pending approval" in fl("server", "site", "list").out
    wrong = fl("server", "site", "approve", "berlin", "--fingerprint", members.make_keys().public.fingerprint, status=2)
    assert "do not approve" in wrong.err
    unasked = fl("server", "site", "approve", "berlin", status=2)  # no terminal to ask in
    assert "--fingerprint FINGERPRINT" in unasked.err
    assert keys.public.fingerprint not in unasked.err + wrong.err
    done = fl("server", "site", "approve", "berlin", "--fingerprint", keys.public.fingerprint)
    assert "berlin is approved" in done.err
    assert "signed roster version 1 with 1 site" in done.err
    assert "nodes will be synchronised later: no SuperLink is running in" in done.err
    assert asks(path, token, keys)[1].state == "approved"
    assert fl("server", "site", "approve", "--json").out.strip() == "[]"


def test_an_operator_rejects_a_site(fl, path):
    token = add(fl)
    keys, _ = asks(path, token)
    fl("server", "site", "reject", "berlin", "--reason", "who is this?")
    assert asks(path, token, keys)[1].message == "who is this?"


def test_the_lifecycle_of_a_site_in_commands(fl, path):
    token = add(fl)
    keys, _ = asks(path, token)
    fl("server", "site", "approve", "berlin", "--fingerprint", keys.public.fingerprint)
    fl("server", "site", "quarantine", "berlin", "--reason", "odd updates")
    (facts,) = json.loads(fl("server", "site", "list", "--json").out)
    assert (facts["state"], facts["reason"], facts["node_id"]) == ("quarantined", "odd updates", 0)
    fl("server", "site", "release", "berlin")
    renamed = fl("server", "site", "rename", "berlin", "potsdam")
    assert decode(renamed.out).new_keys
    assert "cannot connect until it joins again" in renamed.err
    fl("server", "site", "revoke", "potsdam", "--reason", "sold")
    shown = json.loads(fl("server", "site", "show", "potsdam", "--json").out)
    assert [event["what"] for event in shown["events"]] == [
        "invited", "asked", "approved", "quarantined", "active", "renamed", "invited", "revoked"
    ]  # fmt: skip
    assert "revoked: sold" in fl("server", "site", "show", "potsdam").out
    assert "berlin" in fl("server", "site", "show", "berlin", status=2).err


def test_each_change_is_audited_with_its_actor_and_values_before_and_after(fl, path, monkeypatch):
    monkeypatch.setenv("LOGNAME", "ada")
    keys, _ = asks(path, add(fl))
    fl("server", "site", "approve", "berlin", "--fingerprint", keys.public.fingerprint)
    fl("server", "site", "quarantine", "berlin", "--reason", "odd updates")
    fl("server", "site", "release", "berlin")
    fl("server", "site", "label", "berlin", "region=north")
    fl("server", "site", "rename", "berlin", "potsdam")
    fl("server", "site", "revoke", "potsdam", "--reason", "sold")
    token = decode(fl("server", "site", "rejoin", "potsdam").out)
    _, _ = asks(path, token)
    fl("server", "site", "reject", "potsdam", "--reason", "who is this?")
    fl("server", "site", "revoke", "potsdam", status=2)  # already revoked, so not audited
    fl("server", "site", "rename", "potsdam", "no id!", status=2)
    assert "11 rows verified" in fl("server", "audit", "verify").err
    rows = [json.loads(line) for line in fl("server", "audit", "export").out.splitlines()]
    asked = [row for row in rows if row["via"] == "gateway"]
    assert [(row["action"], row["subject"], row["who"]) for row in asked] == [
        ("site.ask", "berlin", "fl"),
        ("site.ask", "potsdam", "fl"),
    ]
    rows = [row for row in rows if row not in asked]
    assert {(row["who"], row["via"]) for row in rows} == {("ada", "cli")}
    active, held = {"state": "active", "reason": ""}, {"state": "quarantined", "reason": "odd updates"}
    out = {"state": "invited", "reason": ""}
    entries = [
        (row["action"], row["subject"], *(json.loads(row[key] or "{}") for key in ("before", "after"))) for row in rows
    ]
    for _, _, _, after in entries:
        after.pop("expires_s", None)
    assert entries == [
        ("site.add", "berlin", {}, {}),
        ("site.approve", "berlin", out, {**active, "fingerprint": keys.public.fingerprint}),
        ("site.quarantine", "berlin", active, held),
        ("site.release", "berlin", held, active),
        ("site.label", "berlin", {"labels": {}}, {"labels": {"region": "north"}}),
        ("site.rename", "berlin", {"id": "berlin", **active}, {"id": "potsdam", **out}),
        ("site.revoke", "potsdam", out, {"state": "revoked", "reason": "sold"}),
        ("site.rejoin", "potsdam", {"state": "revoked", "reason": "sold"}, {"new_keys": True}),
        ("site.refuse", "potsdam", {}, {"reason": "who is this?"}),
    ]


@pytest.mark.parametrize(
    "words",
    [
        ("server", "site", "list"),
        ("server", "site", "invite", "berlin"),
        ("server", "show"),
        ("server", "audit", "list"),
    ],
)
def test_a_store_of_a_newer_release_is_refused_in_one_line_and_not_modified(fl, path, words):
    with contextlib.closing(sqlite3.connect(path / "store.db")) as store, store:
        store.execute("UPDATE alembic_version SET version_num = '9999'")
    before = (path / "store.db").read_bytes()
    output = fl(*words, status=2)
    first, *others = output.err.strip().splitlines()
    assert "store.db has schema revision 9999, but this fl supports only up to" in first
    assert len(others) <= 1  # the hint
    assert "install the newer fedfleet" in output.err
    assert "Traceback" not in output.err
    assert (path / "store.db").read_bytes() == before


def test_the_centre_is_shown(fl, path):
    add(fl)
    facts = json.loads(fl("server", "show", "--json").out)
    assert facts["sites"] == {"invited": 1}
    assert facts["addresses"] == ["fl.example.org:443"]
    assert "not signed yet" in fl("server", "show").out
    assert (
        "is already a centre's state directory"
        in fl("server", "init", "--address", "a:1", "--roster-key-here", status=2).err
    )


def test_the_ca_rotates_with_overlap_or_at_once(fl, path):
    first = json.loads(fl("server", "show", "--json").out)["authorities"]
    output = fl("server", "rotate-ca")
    assert "signs the gateway's certificate from" in output.err
    both = json.loads(fl("server", "show", "--json").out)["authorities"]
    assert [one["number"] for one in both] == [2, 1]
    assert both[1] == first[0]
    assert len(decode(fl("server", "site", "invite", "berlin").out).authorities) == 2
    assert "takes over at" in fl("server", "rotate-ca", status=2).err
    assert "0 sites have to join again" in fl("server", "rotate-ca", "--immediately").err
    rows = [json.loads(line) for line in fl("server", "audit", "export").out.splitlines()]
    entries = [
        (row["subject"], json.loads(row["after"])["at_once"]) for row in rows if row["action"] == "server.rotate_ca"
    ]
    assert entries == [("authority 2", False), ("authority 3", True)]
    assert [one["number"] for one in json.loads(fl("server", "show", "--json").out)["authorities"]] == [3]


def test_backup_and_restore_are_audited(fl, path, tmp_path, capsys):
    fl("server", "backup", str(tmp_path / "centre.backup"))
    rows = [json.loads(line) for line in fl("server", "audit", "export").out.splitlines()]
    assert [(row["action"], row["subject"]) for row in rows] == [("server.backup", str(tmp_path / "centre.backup"))]
    other = ["--home", str(tmp_path / "other")]
    assert cli.run(["server", "restore", str(tmp_path / "centre.backup"), *other]) == 0
    capsys.readouterr()
    assert cli.run(["server", "audit", "export", *other]) == 0
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [row["action"] for row in rows] == ["server.restore"]  # the backup precedes its own audit entry


def test_a_roster_signed_elsewhere_is_installed(tmp_path, capsys):
    """The roster signing key never reaches the centre."""
    safe, path = tmp_path / "safe", tmp_path / "server"
    safe.mkdir()
    files = ["--roster", str(safe / "fleet.roster"), "--key", str(safe / "authority.key")]
    assert cli.run(["server", "roster", "init", *files]) == 0
    public = capsys.readouterr().out.strip()
    home = ["--home", str(path)]
    init = ["server", "init", "--address", "a:1", "--roster-authority", public, "--approval", "automatic"]
    assert cli.run([*init, *home]) == 0
    capsys.readouterr()
    assert cli.run(["server", "site", "invite", "berlin", "--json", *home]) == 0
    keys, reply = asks(path, decode(json.loads(capsys.readouterr().out)["token"]))
    assert (reply.state, reply.roster) == ("approved", b"")
    draft = path / "secagg" / "draft.roster"
    assert parse_roster(draft.read_bytes()).key_of("berlin") == keys.public.identity
    unsigned = cli.run(["server", "roster", "install", str(draft), *home])
    assert unsigned == 2
    assert "is not signed" in capsys.readouterr().err
    (safe / "draft.roster").write_bytes(draft.read_bytes())
    sign = [
        "server",
        "roster",
        "sign-file",
        "--roster",
        str(safe / "draft.roster"),
        "--key",
        str(safe / "authority.key"),
    ]
    assert cli.run(sign) == 0
    assert cli.run(["server", "roster", "install", str(safe / "draft.roster"), *home]) == 0
    assert "the roster has version 1, 1 site" in capsys.readouterr().err
    assert not draft.exists()
    assert not list(path.rglob("authority.key"))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["server", "init", "--address", "nowhere", "--roster-key-here"], "'nowhere' is not an address"),
        (["server", "init", "--address", "a:1"], "either --roster-authority KEY or --roster-key-here"),
        (
            ["server", "init", "--address", "a:1", "--roster-key-here", "--approval", "me"],
            "unknown value of --approval me",
        ),
        (
            ["server", "init", "--address", "a:1", "--roster-key-here", "--certificate-days", "0"],
            "certificate_days is 0",
        ),
        (["server", "init", "--address", "a:1", "--roster-authority", "xyz"], "neither 64 hexadecimal digits"),
        (["server", "site", "invite", "../etc"], "not a centre's state directory"),
        (["server", "show"], "is not a centre's state directory"),
    ],
)
def test_invalid_input_fails_in_one_line_and_creates_nothing(words, message, tmp_path, capsys):
    assert cli.run([*words, "--home", str(tmp_path / "server")]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "server").exists()
