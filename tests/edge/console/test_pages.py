"""The console's read-only pages. ``test_browser.py`` repeats them with worker processes."""

import asyncio
import csv
import io
import threading

import pytest
from fastapi.testclient import TestClient

from edge.console import egress, users, worker
from edge.owner.egress import acceptance
from edge.reports.privacy_budget import budget_summary
from fl.policy.templates import PRESETS
from fl.privacy.ledger import ledger_path
from fl.protocol.study import Study
from tests.support import console_seeds as seeds
from tests.support.egress import charge, send, send_private
from tests.support.html_page import Page
from tests.support.owner_console import run_in_thread
from tests.support.policies import UNCONFINED, merged

ORIGIN = "http://127.0.0.1:8600"
PRIVATE = "version = 2\n[privacy]\nrequired = true\nepsilon = 4.0\n"


@pytest.fixture
def home(tmp_path):
    return seeds.hospital(tmp_path)


@pytest.fixture
def client(home, monkeypatch):
    monkeypatch.setattr(worker, "_run", run_in_thread)  # a process for each page is too slow for the required tier
    monkeypatch.setattr(egress, "WAIT_S", 600)
    with TestClient(seeds.console_of(home), base_url=ORIGIN, headers={"Origin": ORIGIN}) as client:
        client.post("/sign-in", data={"token": users.add(home, "Dana")}, follow_redirects=False)
        yield client


@pytest.fixture
def read(client):
    def text_of(path, status=200):
        response = client.get(path)
        text = Page(response.text).text
        assert response.status_code == status, text
        return text

    return text_of


def csv_rows(client, query=""):
    return list(csv.DictReader(io.StringIO(client.get(f"/egress/log.csv?{query}").content.decode("utf-8-sig"))))


def test_a_new_site_explains_each_empty_page(home, read):
    home.datasets.unlink()
    assert "The site is not running" in read("/activity")
    assert "offers no dataset yet" in read("/datasets")
    assert "No run has used this budget" in read("/privacy")
    assert "added the console user Dana" in read("/egress")


def test_a_user_of_an_earlier_release_can_find_the_log_empty(home, read):
    home.egress.rename(home.path / "unlogged")
    assert "Nothing has been logged yet" in read("/egress")


def test_the_centres_text_stays_text_and_no_failure_is_quoted(home, client):
    seeds.add_markup(home)
    charge(home, run=seeds.MARKUP)
    for path in ("/activity", "/privacy", "/egress", "/egress/report.html"):
        html = client.get(path).text
        assert "<img src=x" in Page(html).text, path
        assert not any(text in html for text in ("<img", "\u202e", "\u2066", seeds.RECORD)), path


def test_only_a_running_site_has_a_current_run(home, read):
    study = Study(purpose="Compare approaches")
    seeds.report_running(home, study)
    assert study.purpose in read("/activity")
    seeds.report_running(home, study, at_s=0.0)
    assert "No study is running" in read("/activity")


def test_the_datasets_page_does_not_depend_on_the_records(read, tmp_path):
    before = read("/datasets")
    assert "months, died; others need your approval" in before
    (tmp_path / "patients.csv").write_text(f'{seeds.RECORD},"\n1,2,3')
    assert read("/datasets") == before
    (tmp_path / "patients.csv").unlink()
    assert "The data cannot be found" in read("/datasets")


def test_the_policy_is_described_as_it_is_now(home, read):
    every_study = PRESETS["strict"].replace("every_study = false", "every_study = true")
    for policy, sentences in {
        PRESETS["strict"]: ["approvals.every_study set", "fewer than 10 records", "This site confines custom code"],
        merged(PRESETS["strict"], UNCONFINED): ["can therefore forge approvals"],
        every_study: ["Every study waits", "Custom code runs only if you approve it"],
        "version = 3\napprovals.enabled = false\ndata.selections = 'any'": [
            "You are never asked",
            "Custom code is refused",
            "can also read one patient's record",
        ],
        PRIVATE + "[secagg]\nrequired = true\n": ["may spend ε = 4 ", "Secure aggregation is required"],
        PRESETS["open"]: ["Any code that the centre sends", "may come from a single record"],
    }.items():
        home.policy.write_text(policy)
        text = read("/policy")
        assert [sentence for sentence in sentences if sentence not in text] == []


def test_an_invalid_policy_is_reported_and_the_log_stays_readable(home, read):
    send(home)
    home.policy.write_text("")
    for path in ("/policy", "/datasets", "/privacy"):
        assert "policy.toml is empty" in read(path, 503)
    assert "all work is refused" in read("/activity")
    assert "Predict risk" in read("/egress")


def test_a_guarantee_is_stated_only_while_it_holds(home, read):
    send_private(home, 2)
    assert "No guarantee" in read("/privacy")
    home.policy.write_text(PRIVATE)
    text = read("/privacy")
    assert "The guarantee holds" in text
    assert f"ε = {budget_summary(home).epsilon:.2f} of 4" in text
    send(home)
    assert "No guarantee" in read("/privacy")
    ledger_path(home.secagg, "").write_text("damaged\n")
    assert "the spending cannot be read" in read("/privacy")


def test_a_shortened_log_leaves_no_guarantee(home, read):
    home.policy.write_text(PRIVATE)
    send_private(home, 2)
    seeds.remove_last_entry(home)
    assert "No guarantee" in read("/privacy")


def test_the_report_and_its_downloads_select_a_period_and_a_study(home, client, read):
    seeds.reply(home, "aa11", Study(purpose="First question"))
    seeds.reply(home, "bb22", Study(purpose="Second question"))
    for path in ("/egress", "/egress/report.html"):
        assert "Replies sent 2 " in read(path)
        text = read(f"{path}?study=aa11")
        assert "Only the replies and decisions of study aa11" in text
        assert "First question" in text
        assert "Second question" not in text
        assert "First question" not in read(f"{path}?until=2001-01-01")
    assert "No reply or decision matches" in read("/egress?since=2999-01-01")
    (row,) = [row for row in csv_rows(client, "study=bb22") if row["event"] == "reply"]
    day = row["time"][:10]
    assert "Second question" in read(f"/egress?since={day}&until={day}")


def test_a_files_name_has_the_site_the_period_and_the_study(client):
    query = "since=2026-01-01&until=2026-03-31&study=aa11"
    for path, name in {
        "report.html": "berlin-report-2026-01-01-to-2026-03-31-study-aa11.html",
        "log.csv": "berlin-log-2026-01-01-to-2026-03-31-study-aa11.csv",
    }.items():
        assert client.get(f"/egress/{path}?{query}").headers["content-disposition"] == f'attachment; filename="{name}"'


def test_an_invalid_choice_is_explained(read):
    assert "The first day is not a date" in read("/egress?since=2026-02-30", 400)
    assert "Swap the two dates" in read("/egress/report.html?since=2026-02-02&until=2026-02-01", 400)
    assert "not the ID of a study" in read("/egress/log.csv?study=<b>", 400)


def test_a_broken_log_is_shown_whatever_is_selected(home, client, read):
    send(home, 3)
    assert "Log intact" in read("/egress")
    seeds.remove_last_entry(home)
    assert "Log incomplete" in read("/egress")
    query = "since=2999-01-01&study=aa11"
    assert "Do not rely on these figures" in read(f"/egress?{query}")
    assert "log incomplete" in read(f"/egress/report.html?{query}")
    assert [row["event"] for row in csv_rows(client, query)] == ["gap"]
    acceptance.accept(home, "restored from a backup")
    assert "Log has accepted gaps" in read("/egress")


def test_a_slow_report_continues_while_the_browser_asks_again(home, client, read, monkeypatch):
    may_finish = threading.Event()
    jobs = []

    async def run_slowly(job):
        jobs.append(job)
        await asyncio.to_thread(may_finish.wait, 60)
        return await run_in_thread(job)

    send(home)
    monkeypatch.setattr(worker, "_run", run_slowly)
    monkeypatch.setattr(egress, "WAIT_S", 0)
    assert "Checking the log" in read("/egress?since=", 202)
    assert client.get("/egress?since=").headers["Refresh"] == "1"
    may_finish.set()
    monkeypatch.setattr(egress, "WAIT_S", 600)
    assert "Predict risk" in read("/egress?since=")
    assert len(jobs) == 1
