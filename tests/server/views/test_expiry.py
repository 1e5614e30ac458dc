"""Tokens, supplied certificates and scheduled backups are reported in time, to the right people, with a remedy."""

import contextlib
import dataclasses
import datetime
import shlex
import threading
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from sqlalchemy import select

from fl import cli
from fl.link.report import SiteReport
from server import web
from server.actions import device_logins
from server.actions.users import UserActions, digest
from server.flower.certificates import authority, pem
from server.home import Home
from server.notifications.conditions import current_conditions
from server.notifications.outbox import Outbox
from server.retention import worker
from server.settings.notify import EmailConfig, NotifyConfig
from server.settings.server import ControlConfig
from server.store import audit
from server.store.tables import AccessToken, Site
from server.views import health
from tests.support import control_planes
from tests.support.control_planes import OPERATOR
from tests.support.waiting import wait_until

DAY_S = 86_400
EMAIL = {"to": ("night@example.org",), "sender": "fl@example.org", "server": "127.0.0.1:25"}


@pytest.fixture
def centre(tmp_path):
    created = control_planes.create(tmp_path, access={"anonymous_view": True})
    created.home = Home(tmp_path / "home")
    created.users.add_user(OPERATOR, "releaser", "operator")
    with contextlib.closing(created.store):
        yield created


def old_token(centre, age_days, *, days=90, purpose="night's release", used_on_day=0):
    created_s = time.time() - age_days * DAY_S
    secret = UserActions(centre.store, now=lambda: created_s).add_token(OPERATOR, "releaser", purpose, days=days).secret
    if used_on_day is not None:
        assert UserActions(centre.store, now=lambda: created_s + used_on_day * DAY_S).find_token(secret)
    return secret


def problems(centre, in_days=0):
    with centre.store.read() as session:
        status = health.status(session, time.time() + in_days * DAY_S, home=centre.home, token_owners=None)
    subjects = ("token", "backup", "control.", "oidc.", "notify.")
    return [problem for problem in status.grouped if problem.subject.startswith(subjects)]


def conditions(centre, subject, in_days=0):
    with centre.store.read() as session:
        current = current_conditions(session, time.time() + in_days * DAY_S, home=centre.home)
        return [condition for condition in current if condition.subject.startswith(subject)]


def test_only_tokens_that_someone_may_depend_on_are_reported(centre):
    reported = [old_token(centre, 96, used_on_day=89), old_token(centre, 7, days=8), old_token(centre, 77)]
    old_token(centre, 75)
    old_token(centre, 5, days=8)
    old_token(centre, 77, used_on_day=None)
    old_token(centre, 0.9, days=1)
    old_token(centre, 29, days=30, purpose=device_logins.TOKEN_NAME)
    old_token(centre, 91)
    old_token(centre, 98, used_on_day=89)
    assert {problem.subject for problem in problems(centre)} == {f"token {digest(secret)[:12]}" for secret in reported}


def test_a_sites_ending_approval_is_notified_until_it_has_expired(centre):
    ending = SiteReport(approval_ends_s=time.time() + 20 * DAY_S).to_json()
    reports = {"ending": ending, "revoked": ending, "fine": SiteReport().to_json(), "old": "{}", "new": ""}
    with centre.store.write() as session:
        for site, report in reports.items():
            state = "revoked" if site == "revoked" else "active"
            session.add(Site(id=site, state=state, created_s=1.0, changed_s=1.0, report=report))
    notified = [[condition.subject for condition in conditions(centre, "approval", days)] for days in (5, 7, 21)]
    assert notified == [[], ["approval at ending"], []]


def test_a_token_is_shown_only_to_its_user_and_to_admins(centre):
    web.install(centre.app)
    secret = old_token(centre, 80)
    clients = {
        centre.client(secret): True,
        centre.user("ada", "admin"): True,
        centre.user("bob", "operator"): False,
        centre.client(None): False,
    }
    for client, is_shown in clients.items():
        for path in ("/api/v1/status", "/"):
            text = client.get(path).raise_for_status().text
            assert ("an access token of releaser expires on" in text) == is_shown
    metrics = centre.client().get("/metrics").text
    left_s = metrics.split(f'fedfleet_expiring_left_seconds{{subject="token {digest(secret)[:12]}"}} ')[1].split()[0]
    assert float(left_s) == pytest.approx(10 * DAY_S, rel=0.01)
    assert "releaser" not in metrics


def test_the_suggested_commands_replace_the_token_and_end_the_warning(centre):
    old_token(centre, 360, days=365)
    (problem,) = problems(centre)
    for command in problem.command.split("; once it is in use: "):
        assert problems(centre)
        assert cli.run([*shlex.split(command)[1:], "--home", str(centre.home.path)]) == 0
    assert problems(centre) == []
    with centre.store.read() as session:
        token = session.scalars(select(AccessToken).where(AccessToken.revoked_s.is_(None))).one()
    assert token.name == "night's release"
    assert token.expires_s - token.created_s == pytest.approx(365 * DAY_S)


def test_a_default_recipient_is_notified_two_weeks_ahead_and_at_the_expiry(centre):
    old_token(centre, 0, used_on_day=89)
    outbox = Outbox(centre.store, [NotifyConfig(email=EmailConfig(**EMAIL))], now=lambda: time.time() + 99 * DAY_S)
    days = (75, 76, 77, 89, 90, 91)
    assert [day for day in days if outbox.collect_conditions(conditions(centre, "token", day))] == [76, 90]


def test_the_retention_thread_deletes_only_tokens_that_expired_long_ago(centre, monkeypatch):
    def stored():
        with centre.store.read() as session:
            return set(session.scalars(select(AccessToken.sha256)))

    revoked, expired, forgotten = (digest(old_token(centre, age_days)) for age_days in (1, 179, 181))
    centre.users.revoke_token(OPERATOR, "releaser", revoked)
    centre.home.runs.mkdir(exist_ok=True)
    monkeypatch.setattr(worker, "PURGE_EVERY_S", 0.01)
    stopped = threading.Event()
    thread = threading.Thread(target=worker.RetentionWorker(centre.store, centre.home, centre.live).run, args=[stopped])
    thread.start()
    try:
        wait_until(lambda: forgotten not in stored())
    finally:
        stopped.set()
        thread.join()
    assert stored() == {revoked, expired}


def certificate(days):
    now = datetime.datetime.now(datetime.UTC)
    key = ec.generate_private_key(ec.SECP256R1())
    return pem(authority(key, "test", since=now, until=now + datetime.timedelta(days=days)))


def test_a_chain_expires_with_its_first_certificate_and_a_bundle_with_its_latest(centre, tmp_path):
    file = tmp_path / "supplied.pem"
    file.write_bytes(certificate(90) + certificate(200))
    config = dataclasses.replace(
        centre.home.config(),
        control=ControlConfig(certificate_file=file, key_file=file),
        oidc={"issuer": "https://127.0.0.1", "client_id": "fl", "ca_file": str(file)},
        notify=({"email": {**EMAIL, "ca_file": str(file)}},),
    )
    centre.home.write_config(config)
    levels = {day: {problem.subject: problem.level for problem in problems(centre, day)} for day in (75, 77, 91, 187)}
    assert levels == {
        75: {},
        77: {"control.certificate_file": "warn"},
        91: {"control.certificate_file": "bad"},
        187: {"control.certificate_file": "bad", "oidc.ca_file": "warn", "notify.ca_file (email)": "warn"},
    }
    file.write_bytes(certificate(400))
    assert problems(centre, 187) == []
    for damaged in (file, centre.home.config_file):
        damaged.write_text("half written")
        assert problems(centre, 187) == []


def record_backups(centre, name, ages_days):
    with centre.store.write() as session:
        for age_days in ages_days:
            audit.append(session, OPERATOR, "server.backup", name, at_s=time.time() - age_days * DAY_S)


@pytest.mark.parametrize(("interval_days", "due_days"), [(1, 3), (7, 14)])
def test_scheduled_backups_that_stop_are_reported_until_the_next_backup(centre, tmp_path, interval_days, due_days):
    record_backups(centre, "by-hand.backup", [99, 98, 97])
    assert problems(centre) == []
    record_backups(centre, "/backup/fedfleet-1.backup", [due_days + step * interval_days for step in (2, 1, 0)])
    assert problems(centre, -0.1) == []
    assert [problem.kind for problem in problems(centre)] == ["backup_overdue"]
    assert [condition.kind for condition in conditions(centre, "backup")] == ["centre.backup_overdue"]
    assert cli.run(["server", "backup", str(tmp_path / "new.backup"), "--home", str(centre.home.path)]) == 0
    assert problems(centre) == []


def test_an_expired_token_stays_while_it_links_a_stored_token_to_a_later_one(centre):
    first, link, last = (digest(old_token(centre, age_days)) for age_days in (1, 181, 2))
    with centre.store.write() as session:
        session.get_one(AccessToken, link).parent = first
        session.get_one(AccessToken, last).parent = link
    worker.RetentionWorker(centre.store, centre.home, centre.live)._delete_tokens()
    assert [token.id for token in centre.users.revoke_token(OPERATOR, "releaser", first)] == [last[:12]]
