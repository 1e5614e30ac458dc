"""Notifications about rollouts, failures at sites and drift."""

import json

import pytest
from sqlalchemy import select

from fl.config import load
from server.notifications import notifier
from server.notifications.notifier import Notifier
from server.notifications.releases import MAX_SITES
from server.settings.notify import KINDS, NotifyConfig
from server.store.tables import Audit
from tests.support.post import SECRET, Webhook, mail_server, secret_file
from tests.support.releases import LABELS, NORTH, Fleet


def deliver(fleet, *recipients):
    """Collect and deliver twice, each time with a new notifier, as after a restart."""
    for _ in range(2):
        restarted = Notifier(fleet.store, recipients, "fl.example.org", now=fleet.now)
        restarted.collect()
        for recipient in recipients:
            restarted.deliver(recipient)


@pytest.fixture
def fleet(tmp_path):
    made = Fleet(tmp_path)
    with Webhook() as receiver:
        webhook = {"url": receiver.url, "secret_file": secret_file(tmp_path, SECRET)}
        recipient = load(NotifyConfig, {"webhook": webhook, "about": list(KINDS)})

        def received():
            deliver(made, recipient)
            bodies = [json.loads(body) for _, body in receiver.heard]
            receiver.heard.clear()
            made.last = bodies[-1]["data"] if bodies else None
            return [(body["type"], body["data"]["summary"]) for body in bodies]

        made.received = received
        assert received() == []
        yield made
    made.store.close()


def test_a_canarys_rollback_is_notified_once(fleet):
    fleet.release(canary=NORTH)
    fleet.report("berlin", 1, "rolled_back", reason="4.1 % errors, limit 1 %")
    assert fleet.received() == []
    fleet.advance()
    summary = "the rollout of production v1 is halted: canary berlin rolled it back: 4.1 % errors, limit 1 %"
    assert fleet.received() == [("release.failed", summary)]
    assert (fleet.last["subject"], fleet.last["action"]) == ("default/production", "fl model status production")


def test_a_rollout_notifies_of_its_wait_its_completion_and_a_later_rollback_at_a_canary(fleet):
    fleet.release(canary=NORTH, soak_s=10)
    for site in ("berlin", "oslo"):
        fleet.report(site, 1, "active")
    fleet.advance()
    fleet.wait(11)
    fleet.advance()
    ((kind, summary),) = fleet.received()
    assert (kind, fleet.last["action"]) == ("release.waiting", "fl model continue production")
    assert summary.endswith("too little traffic during the soak at berlin, oslo")
    assert fleet.control_plane.client().post("/api/v1/releases/production/1/continue").status_code == 200
    fleet.report("lyon", 1, "active")
    fleet.advance()
    fleet.report("berlin", 1, "rolled_back", reason="p95 80 ms")
    fleet.advance()
    assert fleet.received() == [
        ("release.completed", "the rollout of production v1 is complete"),
        ("release.failed", "production v1: site berlin rolled it back: p95 80 ms"),
    ]


def test_recurring_drift_is_notified_once_per_site_version_and_input(fleet):
    for number in (1, 2):
        fleet.roll_out(number)
        fleet.received()
        for drift in (("crp", "score"), (), ("age",), ("age", "crp"), ()):
            fleet.report("lyon", number, "active", drift=drift)
        summaries = [f"production v{number}: drift at site lyon in {inputs}" for inputs in ("crp, score", "age")]
        assert fleet.received() == [("model.drift", summary) for summary in summaries]


def test_each_input_that_starts_to_drift_has_one_event(fleet):
    fleet.roll_out()
    for drift in (("age",), ("age",), ("age", "crp", "score"), ("crp", "score"), ("age", "crp")):
        fleet.report("lyon", 1, "active", drift=drift)
    with fleet.store.read() as session:
        events = session.scalars(select(Audit.after).where(Audit.action == "model.drift").order_by(Audit.number))
        assert [json.loads(event)["inputs"] for event in events] == [["age"], ["crp"], ["score"], ["age"]]


def test_drift_that_a_site_carries_from_one_version_to_another_is_not_a_new_event(fleet):
    for model in (1, 2):
        fleet.roll_out(model)
    for number, drift in ((1, ("age", "crp")), (2, ("age",)), (1, ("age", "crp", "ward"))):
        fleet.report("lyon", number, "active", drift=drift)
    with fleet.store.read() as session:
        events = session.scalars(select(Audit.after).where(Audit.action == "model.drift").order_by(Audit.number))
        assert [json.loads(event)["inputs"] for event in events] == [["age"], ["crp"], ["ward"]]


def test_a_release_that_every_site_refuses_sends_a_bounded_number_of_notifications(fleet):
    sites = [f"clinic-{number}" for number in range(MAX_SITES)]
    for site in sites:
        fleet.enrol(site)
    fleet.release()
    for site in (*sites, *LABELS):
        fleet.report(site, 1, "refused", reason="unknown signer")
    fleet.advance()
    summaries = [summary for _, summary in fleet.received()]
    assert len(summaries) == MAX_SITES + 1
    assert summaries[-2].endswith("refused it: unknown signer; further sites are not notified for a day")
    assert summaries[-1].startswith("the rollout of production v1 is halted: 13 sites failed")


def test_e_mail_slack_and_teams_receive_the_chosen_kinds_as_plain_text(fleet, tmp_path, monkeypatch):
    monkeypatch.setattr(notifier, "CHAT_INTERVAL_S", 0.0)
    with Webhook() as slack, Webhook() as teams, mail_server() as (address, mails):
        email = {"to": ["night@example.org"], "sender": "fl@example.org", "server": address, "encryption": "none"}
        tables = [{"email": email}] + [
            {"name": name, "webhook": {"format": name, "url_file": secret_file(tmp_path, receiver.url)}}
            for name, receiver in (("slack", slack), ("teams", teams))
        ]
        recipients = [load(NotifyConfig, {**table, "about": ["model.drift"]}) for table in tables]
        deliver(fleet, *recipients)
        fleet.roll_out()
        fleet.report("lyon", 1, "active", drift=("<!channel>\nBcc: x@example.org",))
        deliver(fleet, *recipients)
    summary = "production v1: drift at site lyon in <!channel> Bcc: x@example.org"
    ((_, mail),), ((_, to_slack),), ((_, to_teams),) = mails, slack.heard, teams.heard
    assert (mail["Subject"], mail["Bcc"]) == (f"fl.example.org: {summary}", None)
    assert "&lt;!channel&gt;" in json.loads(to_slack)["text"]
    assert json.loads(to_teams)["attachments"][0]["content"]["body"][1]["inlines"][0]["text"] == summary


def test_a_breach_without_a_version_to_return_to_is_notified_once(fleet, tmp_path):
    fleet.roll_out()
    reason = "v1 stays active, because no earlier version is retained: too many errors"
    fleet.report("lyon", 1, "active", reason=reason)
    with Webhook() as receiver:
        webhook = {"url": receiver.url, "secret_file": secret_file(tmp_path, SECRET)}
        recipient = load(NotifyConfig, {"webhook": webhook, "about": ["model.warning"]})
        for _ in range(2):
            restarted = Notifier(fleet.store, [recipient], "fl.example.org", now=fleet.now)
            fleet.wait(notifier.AFTER_START_S + 1)
            restarted.collect()
            restarted.deliver(recipient)
    (data,) = (json.loads(body)["data"] for _, body in receiver.heard)
    assert data["subject"] == "default/production"
    assert data["summary"] == f"model production has a warning at lyon: {reason}"
