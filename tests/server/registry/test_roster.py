"""The centre's roster: local and offline signing, rollback protection, and consistency with the registry."""

import dataclasses
import time

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.aggregation.secure import Credentials
from fl.errors import BusyError, ConfigError
from fl.secagg.errors import RosterRollbackError, RosterSignatureError
from fl.secagg.identity import Identity
from fl.secagg.roster import parse_roster, sign_roster
from fl.system.files import Lock
from server.registry.roster import Rosters, merge

BERLIN, PARIS, ROME = (bytes([number]) * 32 for number in (1, 2, 3))


@pytest.fixture
def elsewhere(tmp_path):
    """A roster directory without the private signing key, and that key."""
    authority = Identity("authority", Ed25519PrivateKey.generate())
    rosters = Rosters(tmp_path / "secagg")
    rosters.create(authority.public)
    return rosters, authority


@pytest.fixture
def here(tmp_path):
    rosters = Rosters(tmp_path / "secagg")
    rosters.create(None)
    return rosters


def signed(rosters, signer, **changes):
    """Sign the draft, as the holder of the signing key would."""
    draft = parse_roster(rosters.draft_file.read_bytes())
    now_s = int(time.time())
    values = {"version": draft.version + 1, "issued_s": now_s, "expires_s": now_s + 86_400 * 365, **changes}
    return sign_roster(dataclasses.replace(draft, **values), signer)


def test_with_the_key_here_each_change_is_signed(here):
    assert "signed roster version 1 with 1 site" in here.update(lambda: {"berlin": BERLIN})
    assert "version 2 with 2 sites" in here.update(lambda: {"berlin": BERLIN, "paris": PARIS})
    assert here.update(lambda: {"berlin": BERLIN, "paris": PARIS}) == ""
    roster = here.current()
    assert (roster.version, roster.active()) == (2, ["berlin", "paris"])
    assert {site: entry.epoch for site, entry in roster.sites.items()} == {"berlin": 1, "paris": 2}
    assert not here.draft_file.exists()


def test_the_server_can_aggregate_with_it(here):
    here.update(lambda: {"berlin": BERLIN})
    credentials = Credentials.from_directory(here.directory)
    assert credentials.authority == here.authority
    here.update(lambda: {"berlin": BERLIN, "paris": PARIS})
    assert (credentials.sites(), credentials.newest().sites()) == ({"berlin"}, {"berlin", "paris"})


def test_with_the_key_elsewhere_a_draft_waits(elsewhere):
    rosters, authority = elsewhere
    assert "needs to be signed" in rosters.update(lambda: {"berlin": BERLIN})
    assert rosters.current() is None
    rosters.install(signed(rosters, authority))
    assert rosters.current().active() == ["berlin"]
    assert rosters.update(lambda: {"berlin": BERLIN}) == ""
    assert not rosters.draft_file.exists()


def test_a_removed_site_stays_on_the_roster_as_revoked(here):
    here.update(lambda: {"berlin": BERLIN, "paris": PARIS})
    here.update(lambda: {"paris": PARIS})
    roster = here.current()
    assert roster.active() == ["paris"]
    assert roster.sites["berlin"].revoked
    here.update(lambda: {"berlin": ROME, "paris": PARIS})
    assert here.current().key_of("berlin") == ROME


def test_a_roster_with_another_signing_key_is_refused(elsewhere):
    rosters, _ = elsewhere
    rosters.update(lambda: {"berlin": BERLIN})
    other = Identity("other", Ed25519PrivateKey.generate())
    with pytest.raises(RosterSignatureError):
        rosters.install(signed(rosters, other, authority=other.public))
    with pytest.raises(RosterSignatureError, match="not signed"):
        rosters.install(rosters.draft_file.read_bytes())
    assert rosters.current() is None


def test_an_older_roster_is_refused(elsewhere):
    rosters, authority = elsewhere
    rosters.update(lambda: {"berlin": BERLIN})
    first = signed(rosters, authority)
    second = signed(rosters, authority, version=2)
    rosters.install(second)
    with pytest.raises(RosterRollbackError, match="has version 1, the centre has version 2"):
        rosters.install(first)
    assert rosters.install(second).version == 2  # installing it again is allowed


def test_one_key_under_two_names_is_refused():
    entry = merge({}, {"berlin": BERLIN}, 1)
    with pytest.raises(ConfigError, match="two sites in the roster have the same identity key"):
        merge(entry, {"paris": BERLIN}, 2)


def test_an_expiring_roster_is_signed_again_if_the_key_is_here(here):
    here.update(lambda: {"berlin": BERLIN}, days=1)
    assert "signed roster version 2" in here.update(lambda: {"berlin": BERLIN}, days=365)


def test_a_locked_roster_times_out(here, monkeypatch):
    monkeypatch.setattr("server.registry.roster.LOCK_TIMEOUT_S", 0.1)
    with Lock(here.directory / "lock"), pytest.raises(BusyError, match="is held by"):
        here.update(dict)
