"""An ongoing condition is notified once per occurrence."""

import datetime
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from fl.config import load
from fl.link.certificates import authority, pem
from fl.link.report import SiteReport
from server.notifications import conditions
from server.notifications.notifier import AFTER_START_S, Notifier
from server.settings.notify import NotifyConfig
from server.store.tables import Failure, Site
from tests.support import control_planes, members

EMAIL = {"to": ["night@example.org"], "sender": "fl@example.org", "server": "127.0.0.1:1", "encryption": "none"}


class Clocked:
    """A notifier whose clock a test moves, over a store with some sites."""

    def __init__(self, store, **changes):
        self.store, self.now_s, self.config = store, time.time(), load(NotifyConfig, {"email": EMAIL, **changes})
        self.start()

    def start(self):
        self.notifier = Notifier(self.store, [self.config], "fl.example.org", now=lambda: self.now_s)

    def after(self, seconds):
        """Advance the clock, poll, and return all notifications that are due."""
        self.now_s += seconds
        self.notifier.collect()
        return [(one.kind, one.summary) for one in self.notifier.outbox.due(self.config.name)]

    def seen(self, *sites):
        with self.store.write() as session:
            for site in session.query(Site).where(Site.id.in_(sites)):
                site.seen_s, site.holds_until_s = self.now_s, 0.0


@pytest.fixture
def store(tmp_path):
    store = members.make_store(tmp_path / "store.db")
    with store.write() as session:
        session.add_all([control_planes.a_site(name) for name in ("berlin", "oslo")])
    yield store
    store.close()


def now(store, now_s=None, certificates=()):
    with store.read() as session:
        return list(conditions.current_conditions(session, now_s or time.time(), certificates))


def test_an_offline_site_is_notified_once_per_outage(store):
    it = Clocked(store)
    it.seen("berlin", "oslo")
    it.after(600)
    it.seen("oslo")
    assert it.after(200) == []
    it.seen("oslo")
    ((kind, summary),) = it.after(200)
    assert kind == "site.away"
    assert summary.startswith("site berlin: offline since ")
    it.seen("oslo")
    it.start()
    assert len(it.after(AFTER_START_S)) == 1  # also over a restart
    it.seen("berlin", "oslo")
    it.after(800)
    it.seen("oslo")
    assert len(it.after(800)) == 2


def test_sites_get_time_to_reconnect_when_the_centre_starts(store):
    it = Clocked(store)
    it.seen("berlin", "oslo")
    it.now_s += 7200  # the whole centre was down
    it.start()
    assert it.after(60) == []
    it.seen("berlin", "oslo")
    assert it.after(60) == []


def test_the_offline_threshold_and_the_kinds_are_configurable(store):
    it = Clocked(store, site_offline_minutes=60)
    it.seen("berlin", "oslo")
    assert it.after(3500) == []
    assert len(it.after(200)) == 2
    other = Clocked(store, name="other", about=["run.failed"])
    assert other.after(10_000) == []


def test_a_run_that_waits_for_a_site_is_notified_after_an_hour(store):
    now_s = time.time()
    with store.write() as session:
        session.add(control_planes.a_run("digits", rounds_done=0, changed_s=now_s))
        session.flush()
        session.add(
            control_planes.a_round(1, 1, now_s=now_s, state="open", closed_s=None, committed_s=None, opened_s=now_s)
        )
        session.add(control_planes.a_reply(1, 1, "berlin", now_s=now_s, outcome="asked", waited_s=None, report=""))
    it = Clocked(store, about=["run.waits"])
    it.seen("berlin")
    assert it.after(3500) == []
    ((kind, summary),) = it.after(200)
    assert (kind, summary.split(";")[0]) == ("run.waits", "run digits waits for berlin")
    assert len(it.after(3600)) == 1


def test_an_overdue_certificate_renewal_is_notified_before_expiry(store):
    with store.write() as session:
        for site, left_days in ((1, 1.0), (2, 5.0)):
            for row in control_planes.a_certificate(site, left_days=left_days):
                session.add(row)
                session.flush()
    (found,) = now(store)
    assert (found.kind, found.subject) == ("certificate.ends", "berlin")
    assert found.summary.endswith("and was not renewed")
    (again,) = now(store, time.time() + 5)
    assert again.since_s == pytest.approx(found.since_s)


def test_expiring_certificates_of_the_centre_are_notified(store, tmp_path):
    files = []
    for name, days in (("gateway", 0.0005), ("control room", 7)):
        path = tmp_path / name
        issued = datetime.datetime.now(datetime.UTC)
        since = issued - datetime.timedelta(minutes=5)
        until = issued + datetime.timedelta(days=days)
        path.write_bytes(pem(authority(ec.generate_private_key(ec.SECP256R1()), "test", since=since, until=until)))
        files.append((name, path))
    (found,) = now(store, certificates=[*files, ("nothing", tmp_path / "none")])
    assert found.summary.startswith("the gateway's certificate expires at ")


@pytest.mark.parametrize(
    ("left", "words"),
    [
        ({"gpu_left_s": 20.0}, "20.0 s of GPU time left today, its last round took 30.0 s"),
        ({"bytes_left": 2000}, "2.0 KiB of traffic left today, its last round took 2.0 KiB"),
        ({"gpu_left_s": 40.0, "bytes_left": 3000}, None),
        ({}, None),
    ],
)
def test_a_budget_too_low_for_a_round_is_notified_once_a_day(store, left, words):
    with store.write() as session:
        session.add(control_planes.a_run(state="completed"))
        session.flush()
        session.add(control_planes.a_reply(1, 1, "berlin"))
        session.query(Site).where(Site.id == "berlin").one().report = SiteReport(**left).to_json()
    found = now(store)
    assert [one.summary for one in found] == ([f"site berlin: {words}"] if words else [])
    if words:
        it = Clocked(store, about=["budget.ends"])
        it.now_s -= it.now_s % 86_400 - 60
        it.start()
        assert [len(it.after(seconds)) for seconds in (200, 40_000, 40_000, 10_000)] == [1, 1, 1, 2]


def test_a_repeatedly_failing_site_is_notified(store):
    facts = {"site": "berlin", "phase": "train", "run": 1, "round": 3, "code": "task_failed", "reason": "no column age"}
    with store.write() as session:
        session.add(control_planes.a_run(state="completed"))
        session.flush()
        session.add(Failure(**facts, count=3, since_s=time.time() - 60))
    (found,) = now(store)
    assert found.kind == "site.fails"
    assert found.summary.startswith("site berlin: failed 3 times since ")
    assert found.action == "at the site: fl site status"
