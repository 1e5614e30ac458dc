"""A site notifies its owner through real SMTP and HTTP servers on loopback."""

import asyncio
import json
import logging
import subprocess
import sys
import time

import pytest
import tomli_w

from edge.commands.notify_commands import send_test
from edge.console import users
from edge.link.show import status_now
from edge.notify import history, notifier
from edge.notify.events import Event
from edge.owner.approvals import store
from edge.status import deliveries
from fl.errors import ConfigError, NotNowError
from fl.privacy.cost import rho_of
from fl.privacy.ledger import FILE, Charge, Ledger
from tests.support.approvals import POLICY, a_home, a_request, ask, store_decision
from tests.support.link.wires import Proxy
from tests.support.post import PASSWORD, SECRET, TAKEN, Certificate, Webhook, mail_server, secret_file

DAY_S = 86_400
BUSY = b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n"
URL = "https://console.example.org"
MAIL = {"to": ["dpo@example.org"], "sender": "site@example.org"}


class Site:
    def __init__(self, path, receiver, certificate):
        self.home = a_home(path, POLICY + "[privacy]\nepsilon = 8.0\ndelta = 1e-6\n")
        self.home.secagg.mkdir()
        self.ledger = Ledger(self.home.secagg / FILE)
        self.receiver = receiver
        self.certificate = certificate
        self.trust = {"ca_file": str(certificate.ca_file)}
        self.webhook = {"url": receiver.url, "secret_file": self.secret(SECRET), **self.trust}
        self.running_s = 0.0
        self.configure(webhook=self.webhook)

    def secret(self, text, **options):
        return secret_file(self.home.path, text, **options).name

    def configure(self, console=None, **notify):
        tables = {"id": "berlin", "gateways": ["127.0.0.1:1"], "notify": notify, "console": console or {}}
        self.home.site_file.write_text(tomli_w.dumps(tables))
        self.restart()

    def restart(self):
        self.notifier = notifier.Notifier(self.home, lambda: self.running_s)

    def submit(self, purpose="Predict", **claims):
        with pytest.raises(NotNowError) as caught:
            ask(self.home, a_request(purpose=purpose, **claims))
        return next(entry for entry in store.entries(self.home) if entry.id in caught.value.message)

    def approve(self, entry, days_left):
        now_s = time.time()
        decision = store.Decision(verdict="approved", at_s=now_s - 300 * DAY_S, until_s=now_s + days_left * DAY_S)
        store_decision(self.home, entry, decision)

    def spend(self, run, share):
        self.ledger.charge(Charge(run=run, round=1, rho=share * rho_of(8.0, 1e-6), answers=1, terms="", question=""))

    def poll(self, after_s=0.0):
        """Return the kinds that the webhook is sent."""
        self.running_s += after_s
        before = len(self.receiver.heard)
        self.notifier.poll()
        return [json.loads(body).get("type") for _, body in self.receiver.heard[before:]]

    @property
    def last(self):
        return json.loads(self.receiver.heard[-1][1])

    @property
    def warnings(self):
        return "\n".join(line for line in status_now(self.home)["warnings"] if line.startswith("notify."))


@pytest.fixture
def site(tmp_path):
    certificate = Certificate(tmp_path, "127.0.0.1")
    with Webhook(certificate=certificate) as receiver:
        yield Site(tmp_path / "site", receiver, certificate)


def test_a_waiting_study_is_sent_once_with_a_link_and_none_of_the_centres_text(site):
    import standardwebhooks

    with mail_server(site.certificate) as (server, mails):
        email = {**MAIL, **site.trust, "server": server, "user": "fedfleet", "password_file": site.secret(PASSWORD)}
        site.configure({"url": URL}, email=email, webhook=site.webhook)
        assert site.poll() == []
        entry = site.submit("phish", run="phish", project="phish", submitter="phish")
        assert site.poll() == ["study.waits"]
        site.submit("phish", run="another", project="phish")
        site.restart()
        assert site.poll(DAY_S) == []
    ((_, mail),) = mails
    assert f"{URL}/studies/{entry.id}" in mail.get_content()
    assert "phish" not in f"{mail.items()} {mail.get_content()}"
    headers, body = site.receiver.heard[0]
    assert standardwebhooks.Webhook(SECRET).verify(body, headers)["data"] == {
        "site": "berlin",
        "subject": entry.id,
        "summary": f"Study {entry.id} is waiting for your decision",
        "link": f"{URL}/studies/{entry.id}",
        "action": "",
    }


@pytest.mark.parametrize("enabled", [False, True])
def test_without_the_consoles_url_a_message_names_the_command(site, enabled):
    site.configure({"enabled": enabled}, webhook=site.webhook)
    entry = site.submit()
    site.poll()
    assert site.last["data"]["action"] == f"fl site study show {entry.id}"
    assert site.last["data"]["link"] == (f"http://127.0.0.1:8600/studies/{entry.id}" if enabled else "")


def test_each_term_of_an_approval_and_a_request_after_it_are_sent(site):
    entry = site.submit()
    site.poll()
    for days_left, kinds in [(40, []), (10, ["approval.ends"]), (20, ["approval.ends"]), (-1, ["study.waits"])]:
        site.approve(entry, days_left)
        assert site.poll() == kinds
        assert site.poll() == []


def test_a_console_token_is_sent_before_and_at_its_expiry_without_the_users_name(site, monkeypatch):
    site.configure({"url": URL}, webhook=site.webhook)
    users.add(site.home, "Kari", days=20)
    start_s = time.time()
    for day, verb in ((5, ""), (7, "expires"), (8, ""), (21, "expired"), (22, "")):
        monkeypatch.setattr(time, "time", lambda day=day: start_s + day * DAY_S)
        assert site.poll() == (["token.ends"] if verb else [])
        if verb:
            assert site.last["data"]["summary"].startswith(f"A token of the console {verb} on")
            assert site.last["data"]["action"] == "fl site console user list"
            assert "Kari" not in str(site.last)


def test_each_budget_is_sent_once_and_without_an_amount(site):
    site.spend("a", 0.79)
    assert site.poll() == []
    site.spend("b", 0.02)
    assert site.poll() == ["budget.ends"]
    assert not any(map(str.isdigit, str(site.last["data"])))
    site.spend("c", 0.1)
    assert site.poll() == []
    site.ledger.begin("next", "new patients")
    site.spend("d", 0.9)
    assert site.poll() == ["budget.ends"]
    site.home.policy.write_text(site.home.policy.read_text().replace("8.0", "8.25"))
    assert site.poll() == ["budget.ends"]


def test_a_flood_of_studies_causes_few_messages_and_displaces_no_other_kind(site, monkeypatch):
    approved = site.submit()
    waiting = []  # far more than the store accepts
    monkeypatch.setitem(notifier.SOURCES, "study.waits", lambda *_: waiting)
    kinds = []
    for half_hour in range(48):
        waiting += [Event(f"{half_hour} {number}") for number in range(100)]
        kinds += site.poll(1800)
        site.restart()
    assert kinds == ["study.waits"] * 15  # four at once, and one for every further two hours
    assert site.last["data"]["action"] == "fl site study list"
    site.approve(approved, 10)
    site.spend("a", 0.9)
    assert site.poll() == ["approval.ends", "budget.ends"]
    assert site.poll(history.REFILL_S) == ["study.waits"]
    assert site.poll(DAY_S) == []


def test_a_step_of_the_clock_neither_repeats_nor_blocks_a_message(site, monkeypatch):
    site.approve(site.submit(), 10)
    assert site.poll() == ["approval.ends"]
    now_s = time.time()
    for days in (3650, -3650, 0):
        monkeypatch.setattr(time, "time", lambda days=days: now_s + days * DAY_S)
        site.restart()
        site.submit(f"after {days}")
        assert site.poll() == ["study.waits"]


def test_a_failure_is_shown_and_retried_with_the_same_id_until_it_succeeds(site):
    site.receiver.answers = [BUSY, BUSY, TAKEN]
    site.submit()
    assert site.poll() == ["study.waits"]
    assert "503" in site.warnings
    assert site.poll(notifier.FIRST_RETRY_S - 1) == []
    assert site.poll(1) == ["study.waits"]
    site.restart()
    assert site.poll() == ["study.waits"]
    assert site.poll(DAY_S) == []
    assert site.warnings == ""
    assert len({headers["webhook-id"] for headers, _ in site.receiver.heard}) == 1


def test_a_rejected_recipient_is_shown_and_a_corrected_one_gets_the_message(site, capsys):
    with mail_server(takes=lambda address: "550 unknown" if "typo" in address else "250 OK") as (server, mails):
        email = {**MAIL, **site.trust, "server": server, "encryption": "none"}
        site.configure(email=email | {"to": ["it@example.org", "typo@example.org"]})
        site.submit()
        site.poll()
        assert "refuses typo@example.org" in site.warnings
        assert send_test(site.home.path) == 1
        site.configure(email=email)
        assert send_test(site.home.path) == 0
        assert site.warnings == ""
        site.poll()
    assert mails[-1][0] == MAIL["to"]
    assert "is waiting" in mails[-1][1]["Subject"]
    assert "accepted the e-mail" in capsys.readouterr().out


def test_mail_needs_tls_by_default_and_its_failure_does_not_affect_the_webhook(site):
    with mail_server() as (server, mails):
        site.configure(email={**MAIL, **site.trust, "server": server}, webhook=site.webhook)
        site.submit()
        assert site.poll() == ["study.waits"]
        assert site.poll(DAY_S) == []
    assert mails == []
    assert "STARTTLS" in site.warnings


@pytest.mark.parametrize("damage", [b"\xff", b"[]", b'{"debt_s": NaN}', b'{"debt_s": 1e99}'])
def test_a_damaged_history_repeats_one_message(site, damage):
    site.submit()
    site.poll()
    (site.home.path / "notify/webhook.study.waits.json").write_bytes(damage)
    for kinds in (["study.waits"], []):
        site.restart()
        assert site.poll() == kinds


def test_an_unwritable_history_and_a_damaged_ledger_lose_and_repeat_nothing(site):
    (site.home.path / "notify").touch()
    site.spend("a", 0.9)
    site.ledger.path.write_text("damaged\n")
    site.submit()
    assert site.poll() == ["study.waits"]
    (site.home.path / "notify").unlink()
    assert site.poll() == []
    site.restart()
    assert site.poll() == []


def test_the_history_is_bounded_but_keeps_every_current_event(tmp_path):
    sent = history.History(tmp_path / "history", "")
    for batch in range(30):
        events = [Event("lasting"), *(Event(f"{batch} {number}") for number in range(99))]
        sent.record(events)
    assert sent.unsent(events) == []
    assert len(json.loads((tmp_path / "history").read_text())["sent"]) == history.MAX_PAST_EVENTS + 100


@pytest.mark.parametrize("chat", ["slack", "teams"])
def test_a_chat_message_has_a_link_and_its_url_stays_secret(site, caplog, chat):
    caplog.set_level(logging.INFO)
    url_file = site.secret(site.receiver.url + "/s3cr3t", mode=0o644)
    site.configure({"url": URL}, webhook={"format": chat, "url_file": url_file, **site.trust})
    entry = site.submit()
    assert site.poll() == []
    assert "chmod 600" in site.warnings
    (site.home.path / url_file).chmod(0o600)
    site.receiver.answers = [BUSY.replace(b"Busy", b"s3cr3t")]
    site.poll(DAY_S)
    assert f'"url": "{URL}/studies/{entry.id}"' in json.dumps(site.last)
    assert "503" in caplog.text
    assert "s3cr3t" not in caplog.text + site.warnings


def test_a_webhook_uses_only_the_configured_proxy(site, monkeypatch):
    target = site.receiver.url.split("/")[2]

    async def scenario():
        async with Proxy({target: int(target.partition(":")[2])}, "me:p@ss") as proxy:
            address = f"http://127.0.0.1:{proxy.port}"
            monkeypatch.setenv("https_proxy", address)
            monkeypatch.setenv("no_proxy", "")
            assert await asyncio.to_thread(send_test, site.home.path) == 0
            assert proxy.asked == []
            site.configure(webhook=site.webhook, proxy=address)
            assert await asyncio.to_thread(send_test, site.home.path) == 1
            assert "the proxy answered 407" in site.warnings
            site.configure(webhook=site.webhook, proxy=address, proxy_credentials_file=site.secret("me:p@ss"))
            assert await asyncio.to_thread(send_test, site.home.path) == 0
            assert proxy.asked == [("CONNECT", target)] * 2

    asyncio.run(scenario())


def test_changed_settings_need_a_restart_and_select_the_kinds(site):
    deliveries.record_start(site.home, site.home.site())
    assert deliveries.warnings(site.home, site.home.site(), is_running=True) == []
    site.configure(webhook=site.webhook, about=["budget.ends"])
    assert "restart the site" in deliveries.warnings(site.home, site.home.site(), is_running=True)[0]
    site.submit()
    assert site.poll() == []


def test_invalid_settings_are_refused_without_quoting_a_password(site):
    for settings, message in [
        ({"about": ["study.waits"]}, "no destination"),
        ({"webhook": site.webhook, "about": ["run.failed"]}, "not an allowed value"),
        ({"webhook": site.webhook, "proxy": "http://me:s3cr3t@proxy:3128"}, "must be http://host:port"),
        ({"webhook": site.webhook | {"url": "http://example.org"}}, "without TLS"),
        ({"email": MAIL | {"server": "mail:25", "password": "s3cr3t"}}, "notify.email.password"),
    ]:
        with pytest.raises(ConfigError, match=message) as caught:
            site.configure(**settings)
        assert "s3cr3t" not in caught.value.message_with_hint


@pytest.mark.cold
def test_a_site_without_console_and_notifications_imports_neither(tmp_path):
    code = """
import pathlib, sys
import fl.cli, edge.commands, edge.site, edge.link.process, edge.runner.runner, edge.cluster.__main__
edge.home.Home(pathlib.Path(sys.argv[1])).site()
print(*sys.modules)
"""
    modules = set(subprocess.check_output([sys.executable, "-c", code, a_home(tmp_path).path], text=True).split())
    assert "edge.owner.admission" in modules
    assert not modules & {
        "edge.console",
        "edge.notify",
        "edge.owner.approvals.review",
        "fl.notify",
        "fl.web",
        "smtplib",
    }
