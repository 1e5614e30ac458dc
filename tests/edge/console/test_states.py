"""The console, the commands and the report agree on a study's state, its reasons and its history, and on the pause."""

import pytest

from edge.console import egress, users, worker
from edge.owner.approvals import store
from edge.owner.egress import site_pause
from fl.errors import NotNowError
from tests.support import console_seeds as seeds
from tests.support.cohort_site import GLM, TRAINING, CohortSite
from tests.support.html_page import Page
from tests.support.owner_console import client, run_in_thread, running, sign_in


@pytest.fixture
def site(tmp_path, capsys):
    return CohortSite(tmp_path, capsys)


@pytest.fixture
def http(site, monkeypatch):
    monkeypatch.setattr(worker, "_run", run_in_thread)
    monkeypatch.setattr(egress, "WAIT_S", 600)
    with running(site.home) as console, client(console.url) as http:
        sign_in(http, site.home)
        yield http


def read(http, path):
    return Page(http.get(path).raise_for_status().text).text


def every_account_of(site, http, study):
    """Return the text of each page, command and report that states a study's state."""
    report = site.home.path.parent / "report.html"
    site.fl("report", "--out", report)
    texts = {path: read(http, path) for path in ("/", f"/studies/{study}", f"/studies/{study}/decision", "/egress")}
    texts["list"] = site.fl("study", "list")
    texts["show"] = site.fl("study", "show", study)
    texts["report"] = Page(report.read_text()).text
    return texts


def without(texts, phrase):
    return [name for name, text in texts.items() if phrase not in text]


def answered(site, study):
    seeds.reply(site.home, study, store.find(site.home, study).study)
    return study


def test_a_withdrawn_column_makes_an_approved_study_pending_everywhere_until_it_is_offered_again(site, http):
    study = answered(site, site.approve(site.wait(GLM)))
    assert without(every_account_of(site, http, study), "approved until 2999-01-01") == []
    offer = site.home.datasets.read_text()
    site.withdraw_column("crp")
    texts = every_account_of(site, http, study)
    assert without(texts, "pending") == []
    assert without(texts, "the column crp is not among") == []
    assert without(texts, "approved until 2999-01-01") == list(texts)
    site.home.datasets.write_text(offer)
    assert without(every_account_of(site, http, study), "approved until 2999-01-01") == []


def test_a_study_without_a_decision_follows_an_edit_before_its_next_request(site, http):
    study = answered(site, site.ask(TRAINING).id)
    offer = site.home.datasets.read_text()
    site.withdraw_column("crp")
    assert without(every_account_of(site, http, study), "does not offer: «crp»") == []
    assert site.wait(TRAINING) == study
    site.home.datasets.write_text(offer)
    assert without(every_account_of(site, http, study), "allowed") == []
    assert site.ask(TRAINING).id == study


def test_every_cause_is_named_and_lifting_a_hold_says_which_remain(site, http):
    script = seeds.script_request(seeds.SCRIPT)
    rejected = site.wait(**script)
    site.fl("study", "reject", rejected, "--reason", "no")
    copy = answered(site, site.wait(**script, purpose="Another purpose"))
    texts = every_account_of(site, http, copy)
    assert without(texts, "code that the policy does not list") == []
    assert without(texts, f"the related study {rejected} was blocked") == []
    assert f"study {copy}: It runs code that the policy does not list" in site.fl("study", "lift", rejected)
    assert without(every_account_of(site, http, copy), "was blocked") == list(texts)


def test_a_studys_history_has_every_decision_in_order(site, http):
    study = site.wait(GLM)
    site.fl("study", "reject", study, "--reason", "no ethics vote")
    site.fl("study", "lift", study)
    site.approve(study)
    site.approve(site.wait(GLM, purpose="Another study"))
    site.fl("study", "revoke", study, "--reason", "consent was withdrawn")
    for text in (
        read(http, f"/studies/{study}/decision"),
        read(http, f"/studies/{study}"),
        site.fl("study", "show", study),
    ):
        steps = text.partition("History of this study")[2].split(" UTC: ")[1:]
        assert [step.partition(" by ")[0] for step in steps] == ["rejected", "hold lifted", "approved", "revoked"]
        assert "no ethics vote" in steps[0]


def test_a_changed_entry_is_marked_in_the_history(site, http):
    study = site.wait(GLM)
    site.fl("study", "reject", study, "--reason", "no ethics vote")
    log = site.home.egress / "000001.jsonl"
    log.write_text(log.read_text().replace("no ethics vote", "no ethics veto"))
    assert "This entry of the log was changed" in read(http, f"/studies/{study}/decision")


def test_a_pause_is_stated_everywhere_and_nothing_runs(site, http):
    study = site.ask(TRAINING).id
    seeds.report_running(site.home, store.find(site.home, study).study)
    assert "Predict urgent cases" in read(http, "/activity")
    assert site.fl("status", "--json")["run_id"] == 1
    site.fl("pause")
    texts = every_account_of(site, http, study) | {path: read(http, path) for path in seeds.READ_ONLY_PAGES}
    texts["status"] = site.fl("status")
    assert without(texts, site_pause.notice(site.home)) == []
    assert "No study is running" in texts["/activity"]
    assert "current run" not in texts["status"]
    site.fl("resume")
    assert "paused" not in read(http, "/")


def test_a_run_that_only_waits_is_not_running(site, http):
    claims = store.find(site.home, site.wait(GLM)).study
    with pytest.raises(NotNowError):
        site.ask(GLM, run="a-later-run", run_id=2)
    seeds.report_running(site.home, claims)
    assert "No study is running" in read(http, "/activity")
    assert site.fl("status", "--json")["run_id"] is None


def test_an_auditor_is_never_asked_to_decide(site, http):
    study = site.wait(**seeds.script_request(seeds.SCRIPT))
    http.post("/sign-in", data={"token": users.add(site.home, "Aud", read_only=True)})
    for path in ("/", "/activity", f"/studies/{study}"):
        text = read(http, path).lower()
        assert "the owner's decision" in text
        assert "your decision" not in text
