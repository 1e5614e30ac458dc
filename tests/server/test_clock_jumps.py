"""The centre after its wall clock has jumped. ``tests/e2e/test_time_lapse.py`` moves the clock of real processes."""

import contextlib
import dataclasses
import threading
import time

import pytest
from cryptography import x509
from sqlalchemy import select

from fl.errors import UnreachableError
from fl.link import link_pb2
from fl.link.identity import sign_request
from fl.protocol import handshake
from fl.secagg.roster import iso, parse_roster, sign_roster
from fl.secagg.storage import read_identity
from server.client import Client
from server.control_plane import process
from server.gateway.clocks import Clocks
from server.notifications.notifier import CONDITIONS_EVERY_S, Notifier
from server.registry import presence, registrar
from server.registry.roster import AUTHORITY_KEY
from server.settings.control_plane import ControlPlaneConfig
from server.settings.notify import NotifyConfig, WebhookConfig
from server.store.tables import Site
from server.views import health
from tests.support import members, post
from tests.support.play import Play
from tests.support.waiting import wait_until

DAY_S = 86_400


@pytest.fixture
def centre(tmp_path, monkeypatch):
    monkeypatch.setattr(registrar, "TICK_S", 0.02)
    monkeypatch.setattr(process, "_TICK_S", 0.02)
    with contextlib.closing(members.make_centre(tmp_path / "home")) as made:
        made.registry.now = lambda: time.time()  # ``jump`` replaces the function
        yield made


@pytest.fixture
def jump(monkeypatch):
    def move(seconds):
        before = time.time
        monkeypatch.setattr(time, "time", lambda: before() + seconds)

    return move


@contextlib.contextmanager
def kept_api_certificate(centre):
    certificate = process.Certificate(centre.home, centre, ControlPlaneConfig.of(centre.config))
    ended = threading.Event()
    thread = threading.Thread(target=certificate.keep, args=(ended,))
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def is_valid(pem):
    certificate = x509.load_pem_x509_certificate(pem)
    return certificate.not_valid_before_utc.timestamp() < time.time() < certificate.not_valid_after_utc.timestamp()


def expiring(centre):
    with centre.registry.store.read() as session:
        problems = health.status(session, time.time(), home=centre.home).troubles
    return {problem.subject: problem for problem in problems if problem.kind == "expiring"}


def test_the_centres_certificates_are_renewed_at_once_after_a_jump_in_either_direction(centre, jump):
    files = (centre.home.gateway / "server.crt", centre.home.control / "server.crt")
    with centre, kept_api_certificate(centre):
        for days in (8, -3):
            jump(days * DAY_S)
            wait_until(lambda: all(is_valid(file.read_bytes()) for file in files))


def test_a_roster_is_signed_again_although_no_site_joins_or_leaves(centre, jump):
    members.join(centre, "berlin")
    first = centre.rosters.current()
    with centre:
        for version, days in ((2, 250), (3, -3)):
            jump(days * DAY_S)
            wait_until(lambda version=version: centre.roster_version() == version)
            centre.rosters.current().check_time(time.time())
            assert not expiring(centre)
    assert centre.rosters.current().sites == first.sites


def test_an_offline_key_gets_a_draft_and_sixty_days_of_warning(centre, jump):
    members.join(centre, "berlin")
    key = read_identity(centre.home.secagg / AUTHORITY_KEY, "authority")
    (centre.home.secagg / AUTHORITY_KEY).unlink()
    with centre:
        jump(304 * DAY_S)
        wait_until(centre.rosters.draft_file.exists)
        assert not expiring(centre)
        jump(2 * DAY_S)
        assert expiring(centre)["roster"].level == "warn"
        assert "fl server roster sign" in expiring(centre)["roster"].command
        jump(60 * DAY_S)
        assert expiring(centre)["roster"].level == "bad"
        draft = parse_roster(centre.rosters.draft_file.read_bytes())
        now_s = int(time.time())
        renewed = dataclasses.replace(draft, version=2, issued_s=now_s, expires_s=now_s + 30 * DAY_S)
        centre.rosters.install(sign_roster(renewed, key))
        centre.apply()
        assert not expiring(centre)
        assert not centre.rosters.draft_file.exists()
        jump(-3 * DAY_S)
        assert "in the future" in expiring(centre)["roster"].cause
        wait_until(centre.rosters.draft_file.exists)


def test_an_automatic_rotation_is_announced_for_thirty_days(centre, jump):
    for days, subjects in ((1216, set()), (1, {"CA"}), (29, {"CA"}), (2, set())):
        jump(days * DAY_S)
        centre.refresh()
        assert expiring(centre).keys() == subjects
    assert centre.ca.serving().number == 2


def test_the_file_that_clients_copy_has_a_new_ca_at_once(centre):
    with kept_api_certificate(centre):
        centre.ca.rotate(overlap_days=7)
        wait_until(lambda: (centre.home.control / "authorities.pem").read_bytes() == centre.ca.bundle())


def test_a_long_lived_client_reads_a_replaced_ca_file(tmp_path):
    old = post.Certificate(tmp_path, "127.0.0.1").ca_file.read_bytes()
    certificate = post.Certificate(tmp_path, "127.0.0.1")
    copy = tmp_path / "copy.pem"
    copy.write_bytes(old)
    revision = f"{handshake.API_HEADER}: {handshake.REVISION}"
    answer = f"HTTP/1.1 204 No Content\r\n{revision}\r\nConnection: close\r\n\r\n".encode()
    webhook = post.Webhook(answer, certificate=certificate, answer_to_get=answer)
    with webhook as server, Client(server.url, "token", ca=copy) as client:
        copy.write_bytes(certificate.ca_file.read_bytes())
        with pytest.raises(UnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
            client.add_project("xray")
        client.add_project("xray")
    assert len(server.heard) == 1


def test_a_renewal_after_a_step_back_does_not_return_the_certificate_from_the_future(centre, jump):
    jump(5 * DAY_S)
    joined = members.join(centre, "berlin")
    jump(-3 * DAY_S)
    request = link_pb2.CertificateRequest(transport_csr=sign_request(joined.keys.transport, "berlin"))
    assert is_valid(centre.renew(centre.site_of_certificate(joined.certificate), request).transport_chain)


@pytest.mark.parametrize(("seconds", "reconnects"), [(3600, True), (-60, True), (60, False), (-2 * DAY_S, False)])
def test_a_link_that_signs_with_the_time_before_a_jump_reconnects_once(jump, seconds, reconnects):
    clocks = Clocks()
    clocks.note_handshake("berlin")
    before = iso(time.time())
    jump(seconds)
    assert clocks.needs_handshake("berlin", before) == reconnects
    assert not clocks.needs_handshake("berlin", iso(time.time()))
    assert not clocks.needs_handshake("berlin", "no date")
    clocks.note_handshake("berlin")
    assert not clocks.needs_handshake("berlin", before)


def test_a_silent_site_goes_offline_after_a_step_back(centre):
    members.join(centre, "berlin")
    with centre.registry.store.write() as session:
        presence.record_contact(session.scalar(select(Site)), time.time(), "")
        presence.record_heartbeat(session, time.time(), is_first=True)
    for passed_s in range(0, 120, 10):
        with centre.registry.store.write() as session:
            presence.record_heartbeat(session, time.time() - DAY_S + passed_s, is_first=False)
    with centre.registry.store.read() as session:
        assert session.scalar(select(Site.disconnected_s)) is not None


def test_the_gateway_has_time_for_a_heartbeat_before_a_jump_is_notified_as_an_outage(centre, jump, tmp_path):
    with centre.registry.store.write() as session:
        presence.record_heartbeat(session, time.time(), is_first=True)
    webhook = WebhookConfig(url="http://127.0.0.1:9/", secret_file=post.secret_file(tmp_path, post.SECRET))
    clock = members.Clock(time.time())
    notifier = Notifier(centre.registry.store, [NotifyConfig(name="ops", webhook=webhook)], "centre", now=clock)
    jump(DAY_S)
    clock.now_s += DAY_S
    notifier.collect()
    notifier.collect()
    assert not notifier.outbox.due("ops")
    clock.now_s += CONDITIONS_EVERY_S
    notifier.collect()
    assert [message.subject for message in notifier.outbox.due("ops")] == ["gateway"]


def test_crashed_runs_are_noticed_and_restarted_after_a_step_back(tmp_path):
    play = Play(tmp_path)
    with contextlib.closing(play.centre):
        name = play.submit()
        play.tick()
        for lives in (2, 3):  # the second restart has a delay
            app = play.app(name)
            play.tick()
            app.die()
            for seconds in (-DAY_S, -DAY_S, 3600):
                play.at_s += seconds
                play.tick()
            assert play.run(name).lives == lives
