"""The site registry: admission, revocation, caching, and the data stored for each site."""

import subprocess
import sys
import time

import pytest
from sqlalchemy import event

from edge.enrolment.identity import request_of
from fl.errors import ConfigError, RefusedError, StorageError
from fl.link.identity import spki
from fl.protocol.revocation import RevokedError
from server.registry import join_tokens
from server.registry.sites import Registry
from server.store import Store
from server.store.tables import Certificate, Request
from tests.support import members

DAY_S = 86_400.0


@pytest.fixture
def centre(tmp_path):
    return members.make_centre(tmp_path / "server")


def test_a_revocation_holds_for_the_next_message(centre):
    joined = members.join(centre, "berlin")
    assert centre.site_of_certificate(joined.certificate).state == "active"
    centre.registry.revoke("berlin", "stolen")
    with pytest.raises(RevokedError, match=r"berlin was revoked at .*: stolen; ask the operator"):
        centre.site_of_certificate(joined.certificate)


@pytest.mark.parametrize("cause", ["revoked and rejoined", "rejoined", "renamed", "expired", "unknown"])
def test_no_other_refusal_of_a_certificate_counts_as_a_revocation(centre, tmp_path, cause):
    certificate = members.join(centre, "berlin").certificate
    if cause == "revoked and rejoined":
        centre.registry.revoke("berlin", "")
    if cause.endswith("rejoined"):
        token = join_tokens.reinvite(centre.enrolment, "berlin")
        assert centre.join(token.certificate, request_of(token, members.make_keys())).state == "approved"
    elif cause == "renamed":
        centre.registry.rename("berlin", "potsdam")
    elif cause == "expired":
        centre.registry.now = lambda: time.time() + 1000 * DAY_S
    else:
        centre = members.make_centre(tmp_path / "another")
    with pytest.raises(RefusedError) as refusal:
        centre.site_of_certificate(certificate)
    assert isinstance(refusal.value, RevokedError) == (cause == "revoked and rejoined")
    assert centre.revoked() == []


def test_a_revocation_by_another_process_takes_effect_without_a_notification(centre):
    joined = members.join(centre, "berlin")
    assert centre.site_of_certificate(joined.certificate).site == "berlin"
    code = "import pathlib, sys; from server.registry.sites import Registry\n"
    code += "from server.store import Store\n"
    code += "Registry(Store(pathlib.Path(sys.argv[1]))).revoke('berlin', '')"
    subprocess.run([sys.executable, "-c", code, str(centre.home.store)], check=True, timeout=90)
    with pytest.raises(RefusedError, match="berlin was revoked"):
        centre.site_of_certificate(joined.certificate)


def test_a_certificate_that_the_registry_did_not_issue_is_refused_whoever_signed_it(centre):
    members.join(centre, "berlin")
    key = members.make_keys().transport
    forged = centre.ca.issue_site("berlin", spki(key.public_key()), days=7)  # with a stolen CA key
    with pytest.raises(RefusedError, match="was not issued by this centre's registry"):
        centre.site_of_certificate(forged.der)


def test_a_token_is_no_certificate_of_a_site(centre):
    joined = members.join(centre, "berlin")
    with pytest.raises(RefusedError, match="was not issued"):
        centre.site_of_certificate(joined.token.certificate)


def test_a_lookup_is_cached_until_the_registry_changes(centre):
    joined = members.join(centre, "berlin")
    first = centre.site_of_certificate(joined.certificate)
    assert centre.site_of_certificate(joined.certificate) is first
    centre.count("berlin", 1, up=1, down=1, calls=1)
    centre.registry.flush()  # counting changes the file, not who is admitted
    assert centre.site_of_certificate(joined.certificate) is first
    centre.registry.quarantine("berlin", "")
    assert centre.site_of_certificate(joined.certificate) is not first


def test_cached_lookups_do_not_query_the_store(centre):
    joined = members.join(centre, "berlin")
    centre.site_of_certificate(joined.certificate)
    asked = []
    store, centre.registry.store = centre.registry.store, None  # any use of it would fail
    try:
        for _ in range(100):
            asked.append(centre.site_of_certificate(joined.certificate).site)
    finally:
        centre.registry.store = store
    assert asked == ["berlin"] * 100


def test_a_quarantined_site_is_admitted_until_released_by_an_operator(centre):
    joined = members.join(centre, "berlin")
    centre.registry.quarantine("berlin", "strange updates")
    assert centre.site_of_certificate(joined.certificate).state == "quarantined"
    assert centre.registry.show("berlin").reason == "strange updates"
    assert len(centre.superlink.known) == 1  # its node stays registered, the gateway keeps it offline
    again = members.join(centre, "berlin", joined.keys, again=True)
    assert centre.site_of_certificate(again.certificate).state == "quarantined"  # only an operator ends it
    centre.registry.release("berlin")
    assert centre.site_of_certificate(again.certificate).state == "active"


@pytest.mark.parametrize("verb", ["quarantine", "revoke", "release", "rename"])
def test_a_site_that_is_not_there_is_named(centre, verb):
    arguments = {"quarantine": ["x", ""], "revoke": ["x", ""], "release": ["x"], "rename": ["x", "y"]}[verb]
    with pytest.raises(ConfigError, match="no site x") as caught:
        getattr(centre.registry, verb)(*arguments)
    assert caught.value.hint == "list the sites with fl server site list"


def test_an_invalid_state_transition_names_the_state(centre):
    members.join(centre, "berlin")
    with pytest.raises(ConfigError, match="berlin is active, not quarantined"):
        centre.registry.release("berlin")
    centre.registry.revoke("berlin", "")
    with pytest.raises(ConfigError, match="berlin is revoked, not active"):
        centre.registry.quarantine("berlin", "")
    with pytest.raises(ConfigError, match="berlin was revoked at"):
        centre.registry.revoke("berlin", "")


@pytest.mark.parametrize("name", ["", "-x", "a/b", "a b", "x" * 64, "ä"])
def test_an_invalid_site_id_is_refused(centre, name):
    members.join(centre, "berlin")
    with pytest.raises(ConfigError, match="is not valid as a site ID"):
        centre.registry.rename("berlin", name)


def test_counts_add_up_over_runs_and_processes(centre):
    members.join(centre, "berlin")
    for run_id, up in ((1, 10), (2**63 + 5, 20), (1, 30)):
        centre.count("berlin", run_id, up=up, down=1, calls=1)
    centre.registry.flush()
    centre.count("berlin", 1, up=2**40, down=0, calls=0)
    centre.count("nobody", 1, up=5, down=5, calls=5)
    centre.registry.flush()
    record = Registry(Store(centre.home.store)).show("berlin")
    assert (record.up_bytes, record.down_bytes, record.calls) == (60 + 2**40, 3, 3)


def test_counts_survive_a_failed_write(centre, monkeypatch):
    members.join(centre, "berlin")
    centre.count("berlin", 1, up=10, down=20, calls=1)
    centre.seen("berlin", '{"gpus": 1}')

    def refuse(*_, **__):
        raise StorageError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(centre.registry.store, "write", refuse)
        with pytest.raises(StorageError):
            centre.registry.flush()
    centre.registry.flush()
    record = centre.registry.show("berlin")
    assert (record.up_bytes, record.down_bytes, record.calls, record.report) == (10, 20, 1, {"gpus": 1})


def test_a_report_stays_when_a_site_is_seen_without_one(centre):
    members.join(centre, "berlin")
    centre.seen("berlin", '{"gpus": 1}')
    centre.registry.flush()
    before = centre.registry.show("berlin")
    centre.registry.now = members.Clock(before.seen_s + 60)
    centre.seen("berlin", "")
    centre.registry.flush()
    after = centre.registry.show("berlin")
    assert (after.seen_s, after.report) == (before.seen_s + 60, {"gpus": 1})


def test_the_release_is_the_one_that_the_site_last_reported(centre):
    joined = members.join(centre, "berlin")
    assert centre.registry.show("berlin").release == request_of(joined.token, joined.keys).version
    centre.seen("berlin", '{"facts": {"fedfleet": "9.9"}}')
    centre.registry.flush()
    assert centre.registry.show("berlin").release == "9.9"
    centre.seen("berlin", '{"facts": []}')
    centre.registry.flush()
    assert centre.registry.show("berlin").release == request_of(joined.token, joined.keys).version


@pytest.mark.parametrize("report", ["[]", "1", "{", "x" * 100_000, "[" * 60_000], ids=range(5))
def test_an_invalid_report_is_refused(centre, report):
    with pytest.raises(RefusedError, match="invalid status report"):
        centre.seen("berlin", report)


def test_certificates_are_deleted_long_after_they_expire(centre):
    members.join(centre, "berlin")
    centre.registry.now = members.Clock(time.time() + 8 * DAY_S)
    members.join(centre, "berlin", again=True)
    with centre.registry.store.write() as session:
        session.query(Request).update({"certificate": None})  # a request's reference would keep them
    centre.registry.now = members.Clock(time.time() + 200 * DAY_S)
    centre.registry.tidy()
    with centre.registry.store.read() as session:
        assert session.query(Certificate).count() == 0


def test_a_sites_history_is_in_order(centre):
    members.join(centre, "berlin")
    centre.registry.quarantine("berlin", "odd")
    centre.registry.release("berlin")
    centre.registry.revoke("berlin", "stolen")
    what = [what for _, what, _ in centre.registry.events("berlin")]
    assert what == ["invited", "asked", "approved", "node", "quarantined", "active", "revoked"]


def test_the_list_shows_sites_that_await_approval(tmp_path):
    centre = members.make_centre(tmp_path / "server", approval="operator")
    members.join(centre, "berlin")
    (record,) = centre.registry.all()
    assert (record.site, record.state, record.waiting) == ("berlin", "invited", True)
    assert record.certificate_expires_s is None


def test_the_background_thread_flushes_counts_and_synchronises_nodes(centre):
    centre.superlink.reachable = False
    members.join(centre, "berlin")
    centre.count("berlin", 1, up=10, down=0, calls=1)
    with centre:
        centre.superlink.reachable = True
        deadline = time.monotonic() + 60
        while centre.registry.show("berlin").up_bytes < 10 or not centre.registry.node_of("berlin"):
            assert time.monotonic() < deadline
            time.sleep(0.05)
    assert (centre.home.gateway / "server.crt").exists()


def test_the_number_of_queries_for_a_list_does_not_grow_with_the_sites(centre):
    asked = []
    event.listen(centre.registry.store.engine, "before_cursor_execute", lambda *about: asked.append(about[2]))
    members.join(centre, "berlin")
    asked.clear()
    assert [record.site for record in centre.registry.all()] == ["berlin"]
    one = len(asked)
    for site in ("lyon", "oslo", "turin"):
        members.join(centre, site)
    asked.clear()
    assert [record.site for record in centre.registry.all()] == ["berlin", "lyon", "oslo", "turin"]
    assert len(asked) == one > 0
