"""The pause by command and in the console, and what the owner learns of masked updates that have left."""

import pytest

from edge.owner import egress
from edge.owner.egress import site_pause, withheld
from edge.owner.egress.entries import record_withheld
from fl.protocol.release import Release
from tests.support import owner_console
from tests.support.approvals import POLICY, a_request
from tests.support.egress import entries, findings
from tests.support.owner import Owner
from tests.support.permits import TRAINING, decide, declare, permit_for

SUMMED = "may still be summed"
MASKED = Release(request="train", protection="masked")
AGREE = Release(request="secure aggregation: agree")


@pytest.fixture
def owner(tmp_path, capsys):
    owner = Owner(tmp_path, capsys)
    owner.home.policy.write_text(POLICY)
    declare(owner.home)
    return owner


def reply(home, release):
    permit = permit_for(home, a_request(task=TRAINING))
    egress.record(home, permit.request, dataset="", release=release, bytes_sent=1, study_id=permit.study_id)
    return permit


def test_the_commands_pause_and_resume_once_and_the_report_shows_it(owner, tmp_path):
    reply(owner.home, MASKED)
    assert SUMMED in owner.run("pause", "--reason", "<b>audit")
    assert "already paused" in owner.run("pause")
    assert "fl site resume" in owner.run("status", status=4)
    assert "accepts work again" in owner.run("resume")
    assert "not paused" in owner.run("resume")
    assert [entry["outcome"] for entry in entries(owner.home, "pause")] == ["paused", "resumed"]
    assert not findings(owner.home)
    owner.run("report", "--out", tmp_path / "report.html")
    report = (tmp_path / "report.html").read_text()
    assert SUMMED in report.partition("Points to review")[2].partition("</section>")[0]
    assert "&lt;b&gt;audit" in report


def test_one_action_in_the_console_pauses_the_site(owner):
    reply(owner.home, MASKED)
    with owner_console.running(owner.home) as console, owner_console.client(console.url) as http:
        page = owner_console.sign_in(http, owner.home, path="/activity")
        page = owner_console.submit_form(http, page, "pause")
        assert site_pause.since_s(owner.home)
        assert "This site is paused" in page.text
        assert SUMMED in page.text
        owner_console.submit_form(http, page, "resume")
    assert site_pause.since_s(owner.home) is None
    assert [entry["user"] for entry in entries(owner.home, "pause")] == ["Kari (console)"] * 2


@pytest.mark.parametrize(
    ("releases", "is_last_unsent", "count"),
    [
        ([Release(request="secure aggregation: share")], False, 0),
        ([MASKED], False, 1),
        ([MASKED], True, 0),
        ([MASKED, AGREE], False, 1),
        ([MASKED, AGREE], True, 1),
        ([MASKED, AGREE, Release(request="secure aggregation: unmask")], False, 0),
    ],
)
def test_a_rejection_warns_once_of_a_masked_update_in_an_open_sum(owner, releases, is_last_unsent, count):
    for release in releases:
        permit = reply(owner.home, release)
    if is_last_unsent:
        record_withheld(owner.home, permit.request, "unsent", "a reason", study_id=permit.study_id)
    decide(owner.home, "reject")
    site_pause.pause(owner.home)
    assert "".join(withheld.notices(owner.home, permit.study_id)).count(SUMMED) == count
