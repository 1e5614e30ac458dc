"""Decisions in the console apply to the study that was shown, and name who made them."""

import concurrent.futures
import getpass
import html
import json
import pickle
import re
import shlex
import shutil
import threading

import pytest

from edge.console import worker
from edge.owner.approvals import binding, decisions, people_counts, store, study_waits
from fl import cli
from fl.errors import NotNowError, RefusedError
from fl.policy.loader import Policy
from fl.secagg.identity import Identity
from fl.secagg.storage import write_private_key
from tests.support.approvals import a_home, a_request, ask, task_bundle
from tests.support.owner_console import client, running, sign_in, submit_form

GLM = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["age"], "filter": "age < 90"}


@pytest.fixture
def home(tmp_path):
    home = a_home(tmp_path / "the site", "version = 3\n[approvals]\nenabled = true\n")
    (tmp_path / "heart").mkdir()
    (tmp_path / "heart" / "t.csv").write_text("id,age,crp\n" + "".join(f"p{i},{51 + i % 6},{i}.5\n" for i in range(60)))
    home.datasets.write_text(f'[datasets.heart]\npath = "{tmp_path / "heart"}"\nid_column = "id"\n')
    return home


@pytest.fixture
def http(home, monkeypatch, request):
    """Only the extended tests start workers, because each needs a second for its imports."""

    async def run_here(job):
        function, arguments = pickle.loads(job)
        return function(*arguments)

    if not request.node.get_closest_marker("extended"):
        monkeypatch.setattr(worker, "_run", run_here)
    with running(home) as console, client(console.url) as http:
        yield http


def request_study(home, task=GLM, **options):
    return ask(home, a_request(task=task, **options), dataset="heart")


def waiting(home, **options):
    with pytest.raises(NotNowError):
        request_study(home, **options)
    return f"/studies/{store.entries(home)[0].id}"


def open_again(http, refusal):
    return http.get(re.search(r'href="([^"]*)">Open the page again', refusal.text)[1])


def add_row(home, row):
    with (home.path.parent / "heart" / "t.csv").open("a") as file:
        file.write(row + "\n")


def logged(home, *keys):
    entries = [json.loads(line) for path in home.egress.glob("*.jsonl") for line in path.read_text().splitlines()]
    return [tuple(map(entry.get, keys)) for entry in entries if entry["event"] == "decision"]


@pytest.mark.parametrize("_workers", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_an_owner_follows_a_link_approves_and_revokes(home, http, _workers):
    path = waiting(home)
    page = sign_in(http, home, path=path)
    assert "60 used" in page.text
    assert "60 used" not in http.get(f"{path}/review.html").raise_for_status().text
    assert "the last valid day is 2001-01-01" in submit_form(http, page, "approve", until="2001-01-01").text
    waiting(home, run="run-2")
    page = submit_form(http, page, "approve")
    assert "Approved by Kari (console)" in page.text
    assert request_study(home, run="run-3", submitter="bob").is_approved
    assert "No study is waiting" in http.get("/").text
    submit_form(http, page, "revoke", reason="consent withdrawn")
    with pytest.raises(RefusedError, match="consent withdrawn") as refusal:
        request_study(home)
    assert "Kari" not in refusal.value.message
    assert logged(home, "outcome", "user") == [("approved", "Kari (console)"), ("revoked", "Kari (console)")]


def test_a_risk_that_appears_after_the_review_must_be_read_and_accepted(home, http):
    page = sign_in(http, home, path=waiting(home))
    add_row(home, "x,97,1")
    page = submit_form(http, page, "approve", **{"risk-0": "accepted"})
    assert page.status_code == 409
    assert "sets apart fewer than 5 people" in page.text
    page = open_again(http, page)
    assert submit_form(http, page, "approve").status_code == 400
    assert logged(home) == []
    add_row(home, "y,55,1")  # changes no risk
    submit_form(http, page, "approve", **{"risk-0": "accepted"})
    assert logged(home, "outcome", "accepted_risk") == [("approved", True)]


def test_an_open_page_cannot_overwrite_the_decision_of_a_command(home, http):
    page = sign_in(http, home, path=waiting(home))
    (entry,) = store.entries(home)
    decisions.reject(home, Policy.from_file(home.policy), entry, "no consent")
    for action in ("approve", "reject"):
        answer = submit_form(http, page, action, reason="mine")
        assert answer.status_code == 409
        assert f"Rejected by {getpass.getuser()}" in answer.text
    assert logged(home, "reason") == [("no consent",)]


def test_only_one_of_several_simultaneous_decisions_applies(home):
    waiting(home)
    (entry,) = store.entries(home)
    policy = Policy.from_file(home.policy)
    together = threading.Barrier(4)

    def require_undecided(stored):
        if stored.decision:
            raise binding.ChangedError("already decided")

    def reject(name):
        together.wait()
        decisions.reject(home, policy, entry, "no", by=name, check=require_undecided)

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        attempts = [pool.submit(reject, name) for name in "abcd"]
    assert sum(isinstance(attempt.exception(), binding.ChangedError) for attempt in attempts) == 3
    assert logged(home, "user") == [(store.entries(home)[0].decision.by,)]


def test_a_decision_keeps_the_keys_of_earlier_releases_and_theirs_gets_no_name(home):
    waiting(home)
    decisions.reject(home, Policy.from_file(home.policy), store.entries(home)[0], "no", by="Kari")
    (file,) = home.approvals.glob("decisions/*")
    fields = json.loads(file.read_text())
    assert set(fields) == {"verdict", "at_s", "until_s", "reason", "signature"}
    file.write_text(json.dumps(fields | {"at_s": fields["at_s"] + 1}))
    assert store.entries(home)[0].decision.by == ""


def test_a_site_with_signed_approvals_shows_a_command_that_works(home, http, tmp_path):
    path = waiting(home)
    earlier_page = sign_in(http, home, path=path)
    owner = Identity.from_seed("owner", bytes(32))
    write_private_key(tmp_path / "key", owner.key)
    home.keys.mkdir()
    (home.keys / "policy.pub").write_text(owner.public.hex())
    for file in (home.policy, home.datasets):
        assert cli.run(["site", "policy", "sign", str(file), "--key", str(tmp_path / "key")]) == 0
    page = submit_form(http, earlier_page, "approve")
    assert page.status_code == 400
    assert f"{path}/approve" not in page.text
    command = html.unescape(re.search(r'class="command">(.*?)</pre>', page.text)[1])
    assert cli.run(shlex.split(command.replace("KEY_FILE", str(tmp_path / "key")))[1:]) == 0
    assert request_study(home).is_approved


def test_the_centres_text_stays_text_and_a_failed_review_still_allows_a_rejection(home, http):
    text = "<img src=x>"
    bundle = task_bundle({"mine.py": f"# {text}\u202e".encode()})
    path = waiting(home, task={"name": "mine:Task"}, bundle=bundle, purpose=text, submitter=text)
    review = sign_in(http, home, path=path)
    assert "forge approvals" in review.text
    for page in (review, http.get("/"), http.get(f"{path}/decision")):
        assert html.escape(text) in page.text
        assert text not in page.text
        assert "\u202e" not in page.text
    shutil.rmtree(home.approvals / "code")
    page = http.get(path)
    assert f"{path}/approve" not in page.text
    assert "Rejected by Kari" in submit_form(http, page, "reject", reason="unreadable").text


def test_a_readers_error_is_shown_without_the_name_that_it_quotes(home, http, tmp_path):
    (tmp_path / "heart" / "t.csv").unlink()
    (tmp_path / "heart" / "Ola Hansen.csv").write_text("id,age\np1,55\n")
    page = sign_in(http, home, path=waiting(home))
    assert (
        "Hansen"
        in people_counts.count(home, Policy.from_file(home.policy), store.entries(home)[0]).counts[0].not_counted
    )
    assert "could not be counted" in page.text
    assert "Hansen" not in page.text


def test_a_decision_that_cannot_be_stored_is_not_logged(home, http):
    page = sign_in(http, home, path=waiting(home) + "/decision")
    (home.approvals / "decisions").write_text("not a directory")
    answer = submit_form(http, page, "reject", reason="no")
    assert answer.status_code == 503
    assert "cannot write" in answer.text
    assert logged(home) == []


def section_of(http, path):
    """Return the id of the section in which the list shows a study."""
    return re.findall(r'<section id="(\w+)"', http.get("/").text.partition(path)[0])[-1]


def test_a_restriction_outdates_an_open_review_and_then_the_approval(home, http):
    path = waiting(home)
    page = sign_in(http, home, path=path)
    home.datasets.write_text(home.datasets.read_text() + 'columns = ["age"]\n')
    page = submit_form(http, page, "approve")
    assert page.status_code == 409
    submit_form(http, open_again(http, page), "approve").raise_for_status()
    assert section_of(http, path) == "permitted"
    home.datasets.write_text(home.datasets.read_text() + 'projects = ["cardio"]\n')
    assert section_of(http, path) == "undecided"
    assert "Revoked by Kari" in submit_form(http, http.get(path), "revoke").text


def test_an_owner_lifts_the_hold_on_related_studies(home, http):
    path = waiting(home)
    page = submit_form(http, sign_in(http, home, path=f"{path}/decision"), "reject", reason="no")
    with pytest.raises(NotNowError):
        ask(home, a_request(), gaps=())
    assert f"{path}/decision" in http.get(f"/studies/{store.pending(home)[0].id}/decision").text
    assert "Lift the hold" not in submit_form(http, page, "lift").text
    assert not ask(home, a_request(), gaps=()).is_approved
    assert logged(home, "outcome", "user")[-1] == ("hold lifted", "Kari (console)")


def test_an_owner_settles_a_removed_dataset(home, http):
    earlier = store.find(home, ask(home, a_request(task=GLM), gaps=(), dataset="old").id)
    decisions.approve(home, Policy.from_file(home.policy), earlier, "2999-01-01", accept_risk=True)
    page = sign_in(http, home, path=waiting(home))
    assert "risk-0" in page.text
    page = submit_form(http, page, "settle").raise_for_status()
    assert "risk-0" not in page.text
    assert "The removed dataset old is settled" in page.text


def test_a_study_is_titled_by_its_purpose_and_waits_only_while_a_run_does(home, http):
    options = {"purpose": "Sepsis» <b>approved"}
    path = waiting(home, **options)
    waiting(home, run="run-2", **options)
    assert "«Sepsis&#34; &lt;b&gt;approved»" in re.search("<h3>.*</h3>", sign_in(http, home).text)[0]
    for number in study_waits.open_runs(home):
        assert section_of(http, path) == "waiting"
        study_waits.note_ended(home, [number])
    assert section_of(http, path) == "undecided"
    waiting(home, run="run-2", run_id=2, **options)
    assert section_of(http, path) == "waiting"
