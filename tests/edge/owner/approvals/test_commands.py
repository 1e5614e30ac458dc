"""``fl site study``: what the owner sees, and how decisions are recorded."""

import datetime
import io
import json
import zipfile

import pytest

from edge.owner.approvals import keep_for_review, store
from fl import cli
from fl.errors import NotNowError, RefusedError
from fl.policy.loader import sign
from fl.protocol.operations import Ping
from fl.secagg.identity import Identity
from fl.secagg.storage import write_private_key
from tests.support.approvals import GAP, POLICY, a_home, a_request, ask, task_bundle

pytestmark = pytest.mark.guarantee

CUSTOM = {"name": "mine:Task"}
PING = Ping().request(round=0, attempt=1, seed=1)


@pytest.fixture
def home(tmp_path):
    return a_home(tmp_path / "site")


@pytest.fixture
def fl(home, capsys):
    def run(*arguments, status=0):
        assert cli.run(["site", "study", *map(str, arguments), "--home", str(home.path)]) == status
        return "".join(capsys.readouterr())

    return run


def submit(home, request):
    with pytest.raises(NotNowError) as caught:
        ask(home, request)
    return caught.value.message.split()[-1]


def code(source, **claims):
    return a_request(task=CUSTOM, bundle=task_bundle({"mine.py": source}), **claims)


def test_the_owner_sees_the_claims_apart_from_what_is_enforced(home, fl):
    study = submit(home, a_request(tables={"secagg": {}, "privacy": {"epsilon": 4.0}}, request=PING))
    assert fl("list").splitlines()[1].split()[:6] == [study, "pending", "sepsis", "eve", "heart", "tabular"]
    sections = fl("show", study, "--details").split("\n\n")
    (claims,) = (section for section in sections if "stated by the centre" in section)
    checked = "".join(section for section in sections if "checked by this site" in section)
    assert all(text in claims and text not in checked for text in ("«sepsis»", "«eve»", "Predict urgent cases"))
    assert all(text in checked for text in ("heart", "«age», «crp»", "Secure aggregation: Yes", "ε ≤ 4"))
    assert all(text in sections[-2] for text in (GAP, "built-in task"))


def test_show_needs_no_id_if_exactly_one_study_needs_a_decision(home, fl):
    assert "no study needs a decision" in fl("show", status=2)
    first = submit(home, a_request())
    second = submit(home, a_request(purpose="Another purpose"))
    assert "several studies" in fl("show", status=2)
    fl("approve", first, "--until", "2999-01-01", "--accept-risk")
    assert fl("show") == fl("show", second)


def test_an_approval_lasts_until_the_end_of_the_day_in_the_owners_time_zone(home, fl):
    home.policy.write_text(POLICY + '[hours]\ntime_zone = "Asia/Tokyo"\n')
    study = submit(home, a_request())
    assert (
        json.loads(fl("approve", study, "--until", "2999-03-01", "--accept-risk", "--json"))["until"]
        == "2999-03-01T23:59:59+09:00"
    )
    end = datetime.datetime(2999, 3, 1, 14, 59, 59, tzinfo=datetime.UTC)
    assert store.find(home, study).decision.until_s == end.timestamp()


def test_decisions_are_in_the_egress_log(home, fl):
    study = submit(home, a_request())
    fl("approve", study, "--until", "2999-01-01", "--accept-risk")
    assert fl("revoke", study, "--reason", "consent\nwithdrawn") == f"study {study}: revoked: consent withdrawn\n"
    log = "".join(path.read_text() for path in home.egress.glob("*.jsonl"))
    assert log.index('"approved"') < log.index('"revoked"')
    assert "consent withdrawn" in log


def test_an_approval_that_cannot_be_logged_has_no_effect(home, fl):
    study = submit(home, a_request())
    home.egress.write_text("not a directory")
    assert (
        cli.run(["site", "study", "approve", study, "--until", "2999-01-01", "--accept-risk", "--home", str(home.path)])
        != 0
    )
    assert store.find(home, study).decision is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("approve", "ID", "--until", "2001-01-01"), "has passed"),
        (("approve", "ID", "--until", "next year"), "must be a date"),
        (("approve", "ID", "--until", "9999-12-31T23:00-12:00"), "must be a date"),
        (("approve", "../../policy", "--until", "2999-01-01"), "no study"),
        (("reject", "ID", "--reason", " "), "--reason is empty"),
        (("reject", "ID", "--reason", "x" * 161), "at most 160"),
        (("revoke", "ID"), "no approval to revoke"),
    ],
)
def test_an_invalid_decision_changes_nothing(home, fl, arguments, message):
    study = submit(home, a_request())
    assert message in fl(*(study if word == "ID" else word for word in arguments), status=2)
    assert store.find(home, study).decision is None


def test_markup_and_escapes_from_the_centre_are_shown_as_text(home, fl):
    purpose = r"[red]\[/b]<b>x</b>" + "\x1b[2J\u202e\nproject other"
    source = '# \u202e safe\nA = "\x1b]0;x\x07"  # \u3164\n# hidden\rimport os\n'.encode()
    task = CUSTOM | {"note\x1b\n": "\u202e\x9b\ud800"}
    study = submit(home, a_request(task=task, bundle=task_bundle({"mine.py": source}), purpose=purpose))
    listed, shown = fl("list"), fl("show", study)
    for output in (listed, shown, fl("show", study, "--json"), fl("list", "--json")):
        assert all(letter.isprintable() or letter == "\n" for letter in output)
    assert r"[red]\[/b]<b>x</b>" in listed
    assert r"[red]\[/b]<b>x</b>" in shown
    assert "\n".join([r"    1 | # \u202e safe", r'    2 | A = "\x1b]0;x\x07"  # \u3164']) in shown
    assert "    4 | import os" in shown
    assert "mine.py contains control or invisible characters" in shown


def test_code_is_shown_as_python_would_decode_it_and_is_never_run(home, fl, tmp_path):
    source = f"# coding: utf-7\n# +AAo-open('{tmp_path}/ran', 'w')\n".encode()
    assert "    3 | open(" in fl("show", submit(home, code(source)))
    assert not (tmp_path / "ran").exists()


def test_binary_and_hidden_files_are_listed(home, fl):
    bundle = io.BytesIO(task_bundle({"mine.py": b"A = 1\n"}))
    with zipfile.ZipFile(bundle, "a") as archive:
        archive.writestr("__pycache__/mine.cpython-311.pyc", b"\xa7\r\r\n\0")
        archive.writestr(".notes", b"text")
    shown = fl("show", submit(home, a_request(task=CUSTOM, bundle=bundle.getvalue())))
    assert "__pycache__/mine.cpython-311.pyc (5 bytes, hidden, binary)" in shown
    assert ".notes (4 bytes, hidden)" in shown


def test_new_code_is_compared_with_the_last_approved_version(home, fl):
    first = submit(home, code(b"A = 1\nB = 1\n"))
    assert "No earlier version" in fl("show", first)
    fl("approve", first, "--until", "2999-01-01", "--accept-risk")
    fl("reject", submit(home, code(b"A = 9\nB = 9\n")), "--reason", "no")
    third = submit(home, code(b"A = 1\nB = 2\n"))
    shown = fl("show", third, "--changes-only")
    assert f"Changes since the approved study {first}" in shown
    assert "  |  A = 1\n  | -B = 1\n  | +B = 2\n" in shown
    assert "Source of" not in shown
    assert "Source of «mine.py»" in fl("show", third)


def test_stored_code_that_was_changed_cannot_be_shown_or_approved(home, fl):
    study = submit(home, code(b"A = 1\n"))
    next(home.approvals.glob("code/*")).write_bytes(task_bundle({"mine.py": b"A = 2\n"}))
    assert "does not match its digest" in fl("show", study, status=2)
    assert "does not match its digest" in fl("approve", study, "--until", "2999-01-01", "--accept-risk", status=2)


def test_refused_code_can_be_reviewed_without_approvals(home, fl):
    old, new = code(b"A = 1\n"), code(b"A = 2\n")
    keep_for_review(home, old, "", "it is not in apps.allow")
    home.policy.write_text(f'version = 3\napprovals.enabled = false\napps.allow = ["{old.app_digest}"]\n')
    study = keep_for_review(home, new, "", "it is not in apps.allow")
    shown = fl("show", study)
    assert all(text in shown for text in (f"study {study}: refused", "+A = 2", f'add "{new.app_digest}" to apps.allow'))
    assert "approvals are off" in fl("approve", study, "--until", "2999-01-01", "--accept-risk", status=2)


def test_a_site_with_a_signed_policy_accepts_only_signed_approvals(home, fl, tmp_path):
    study, until = submit(home, a_request()), ("--until", "2999-01-01", "--accept-risk")
    fl("approve", study, *until)
    owner, other = Identity.from_seed("owner", bytes(32)), Identity.from_seed("other", bytes([1] * 32))
    for identity in (owner, other):
        write_private_key(tmp_path / identity.name, identity.key)
    home.keys.mkdir()
    (home.keys / "policy.pub").write_text(owner.public.hex())
    sign(home.policy, owner.key)
    submit(home, a_request())
    assert "--key" in fl("approve", study, *until, status=2)
    assert "--key" in fl("approve", study, *until, "--key", tmp_path / "other", status=2)
    fl("approve", study, *until, "--key", tmp_path / "owner")
    assert ask(home, a_request()).is_approved
    decision = next(home.approvals.glob("decisions/*"))
    decision.write_text(json.dumps(json.loads(decision.read_text()) | {"until_s": 1e11}))
    submit(home, a_request())
    fl("reject", study, "--reason", "needs no key")
    with pytest.raises(RefusedError, match="needs no key"):
        ask(home, a_request())
