"""``fl server roster``, ``fl site key`` and ``fl run verify``, and receipts checked offline."""

from __future__ import annotations

import json
import stat
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from fl.commands import tree
from fl.errors import FLError
from fl.secagg import errors
from fl.secagg.ledger import Ledger
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import read_roster
from fl.secagg.storage import load_ledger, load_roster, save_ledger
from tests.support.errors import raises_error
from tests.support.secagg.federation import AUTHORITY, Federation, identity, make_roster


def run(*arguments: str) -> str:
    """Return the standard output of a command; its errors propagate."""
    result = CliRunner().invoke(tree.for_words(arguments), arguments)
    if result.exception and not isinstance(result.exception, SystemExit):
        raise result.exception
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def site_key(home: Path, name: str) -> str:
    return str(json.loads(run("site", "key", str(home / f"{name}.key"), "--json"))["key"])


def test_a_roster_is_created_filled_and_signed(home: Path) -> None:
    authority = run("server", "roster", "init").strip()
    assert stat.S_IMODE((home / "roster-authority.key").stat().st_mode) == 0o600
    for name in ("berlin", "paris", "rome"):
        run("server", "roster", "add", name, site_key(home, name))
    with raises_error(errors.RosterSignatureError, "roster_unsigned"):
        load_roster(home / "fleet.roster", bytes.fromhex(authority))
    run("server", "roster", "sign-file")
    roster, _ = load_roster(home / "fleet.roster", bytes.fromhex(authority))
    assert (roster.version, roster.active()) == (2, ["berlin", "paris", "rome"])
    run("server", "roster", "remove", "paris")
    run("server", "roster", "sign-file", "--days", "30")
    shown = json.loads(run("server", "roster", "show", "--json", "--authority", authority))
    assert shown["version"] == 3
    assert shown["signed"]
    assert shown["sites"]["paris"]["revoked"]
    assert "berlin" in run("server", "roster", "show")


def test_a_key_is_never_overwritten_and_must_not_be_accessible_to_others(home: Path) -> None:
    run("server", "roster", "init")
    with pytest.raises(FLError, match="exists"):
        run("server", "roster", "init")
    with raises_error(FLError, "key_exists"):
        run("server", "roster", "init", "--roster", "other.roster")
    (home / "roster-authority.key").chmod(0o644)
    with raises_error(FLError, "key_exposed"):
        run("server", "roster", "sign-file")


def test_the_roster_signing_key_may_be_encrypted(home: Path) -> None:
    (home / "password").write_text("a password that nobody guesses\n")
    (home / "wrong").write_text("another\n")
    run("server", "roster", "init", "--password-file", "password")
    assert b"ENCRYPTED" in (home / "roster-authority.key").read_bytes()
    run("server", "roster", "sign-file", "--password-file", "password")
    with pytest.raises(FLError, match="encrypted and needs its password"):
        run("server", "roster", "sign-file")
    with raises_error(FLError, "wrong_password"):
        run("server", "roster", "sign-file", "--password-file", "wrong")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["add", "../x", "00" * 32], "is not valid as a site ID"),
        (["add", "x", "00"], "neither 64 hexadecimal digits"),
        (["add", "x", "no-such-file"], "neither 64 hexadecimal digits"),
        (["remove", "x"], "the site x is not in the roster"),
        (["show", "--roster", "none.roster"], "cannot read the roster none.roster"),
        (["show", "--authority", "ab" * 32], "not signed with the pinned key"),
        (["sign-file", "--key", "none.key"], "cannot read none.key"),
    ],
)
def test_bad_input_gives_a_one_line_error(home: Path, arguments: list[str], words: str) -> None:
    run("server", "roster", "init")
    with pytest.raises(FLError, match=words) as caught:
        run("server", "roster", *arguments)
    assert caught.value.exit_status == 2


def test_two_sites_cannot_share_a_key(home: Path) -> None:
    run("server", "roster", "init")
    key = site_key(home, "one")
    (home / "one.pub").write_text(key + "\n")
    run("server", "roster", "add", "one", "one.pub")
    with pytest.raises(errors.RosterSiteError, match="site one already has this key"):
        run("server", "roster", "add", "two", key)


def test_a_different_key_cannot_sign_the_roster(home: Path) -> None:
    run("server", "roster", "init")
    run("server", "roster", "init", "--roster", "b.roster", "--key", "b.key")
    with raises_error(errors.RosterSignatureError, "wrong_signing_key"):
        run("server", "roster", "sign-file", "--key", "b.key")


def test_a_ledger_survives_on_disk(tmp_path: Path) -> None:
    path = tmp_path / "ledger"
    assert load_ledger(path) == Ledger()
    federation = Federation(3)
    federation.run()
    ledger = federation.ledgers[federation.names[0]]
    save_ledger(path, ledger)
    assert load_ledger(path) == ledger
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


# ---- receipts ----


@pytest.fixture(scope="module")
def played() -> Federation:
    federation = Federation(5)
    federation.run({"mask": {federation.names[3]}})
    return federation


def check(federation: Federation, data: bytes, **changes: Any) -> Any:
    roster = changes.get("roster", federation.roster)
    return verify_receipt(data, read_roster(roster, authority=AUTHORITY.public), roster)


def test_receipts_of_server_and_sites_agree_and_state_what_they_prove(played: Federation) -> None:
    server = check(played, played.server.result().receipt)
    assert server.survivors == played.server.result().survivors
    words = " ".join(server.in_words())
    assert "covers exactly these 4 sites: site-0000, site-0001, site-0002, site-0004" in words
    assert "at least 3 honest updates, as long as at most 1 of the 5 sites" in words
    assert "Not proved: that the updates were honest" in words
    for name, data in played.receipts.items():
        findings = check(played, data)
        assert (findings.role, findings.signer) == ("site", name)
        assert (findings.sid, findings.survivors, findings.model) == (server.sid, server.survivors, server.model)
        assert findings.result is None


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        (b'"survivors": [\n  "site-0000",\n', b'"survivors": [\n', errors.SignatureError),
        (b'"role": "server"', b'"role": "site"', errors.RosterSiteError),
        (b"fl-secagg-receipt/v1", b"fl-secagg-receipt/v2", errors.MessageError),
        (b"\nsignature ", b"\nsignature 00", errors.SignatureError),
        (b"\nsignature ", b"\n", errors.MessageError),
    ],
)
def test_a_changed_receipt_is_refused(played: Federation, old: bytes, new: bytes, error: type[Exception]) -> None:
    data = played.server.result().receipt
    assert old in data
    with pytest.raises(error):
        check(played, data.replace(old, new, 1))


def test_a_server_cannot_leave_out_a_survivor_in_its_receipt(played: Federation) -> None:
    from fl.secagg.documents import sign_document, text_of
    from tests.support.secagg.federation import SERVER

    document = json.loads(text_of(played.server.result().receipt))
    document["survivors"] = document["survivors"][1:]
    with pytest.raises(errors.SecAggError):
        check(played, sign_document(json.dumps(document).encode(), SERVER, "receipt"))
    document["survivors"] = list(played.server.result().survivors)
    document["agreements"] = document["agreements"][:2]
    with raises_error(errors.ConsistencyError, "too_few_agreed", values=[2, 4]):
        check(played, sign_document(json.dumps(document).encode(), SERVER, "receipt"))


def test_a_receipt_needs_the_roster_of_its_round(played: Federation) -> None:
    from fl.secagg.roster import sign_roster

    other = sign_roster(make_roster(played.names, version=2), AUTHORITY)
    with raises_error(errors.ConsistencyError, "roster_differs"):
        check(played, played.server.result().receipt, roster=other)


def test_verify_prints_text_and_json(played: Federation, tmp_path: Path) -> None:
    (tmp_path / "receipt").write_bytes(played.server.result().receipt)
    (tmp_path / "roster").write_bytes(played.roster)
    arguments = ["verify", str(tmp_path / "receipt"), "--roster", str(tmp_path / "roster")]
    text = " ".join(run("run", *arguments).split())
    assert "so no other set of sites can have collected enough" in text
    facts = json.loads(run("run", *arguments, "--authority", AUTHORITY.public.hex(), "--json"))
    assert facts["agreed"] == facts["survivors"]
    assert facts["authority_pinned"]
    with pytest.raises(errors.RosterSignatureError):
        run("run", *arguments, "--authority", identity("mallory").public.hex())
    with pytest.raises(FLError, match="cannot read"):
        run("run", "verify", "nothing", "--roster", str(tmp_path / "roster"))
