"""The signer takes nothing from a centre's draft without a confirmation."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.secagg.errors import RosterError
from fl.secagg.identity import Identity
from fl.secagg.roster import Entry, Roster, sign_roster
from fl.secagg.roster_review import Change, Kind, review
from tests.support.errors import raises_error

SIGNER = Identity("authority", Ed25519PrivateKey.generate())
A, B, C = (bytes([number]) * 32 for number in range(3))
NOW_S = 1_800_000_000


def roster(version, authority=SIGNER.public, **sites):
    return Roster(version=version, authority=authority, issued_s=0, expires_s=2**33, sites=sites)


RECORD = roster(5, a=Entry(A, 2), b=Entry(B, 3, revoked=True))


def reviewed(draft, installed=None, record=RECORD):
    signed = sign_roster(installed, SIGNER) if installed else b""
    return review(draft, signed, record, authority=SIGNER.public, now_s=NOW_S, life_s=100)


@pytest.mark.parametrize(
    ("sites", "change", "entry"),
    [
        ({"a": Entry(A, 2), "c": Entry(C, 0)}, Change("c", Kind.NEW), Entry(C, 6)),
        ({"a": Entry(C, 2)}, Change("a", Kind.CHANGED), Entry(C, 6)),
        ({"a": Entry(A, 2), "b": Entry(B, 3)}, Change("b", Kind.REVIVED), Entry(B, 6)),
        ({"a": Entry(A, 2), "b": Entry(C, 3)}, Change("b", Kind.RETURNED), Entry(C, 6)),
        ({"a": Entry(C, 9, revoked=True)}, Change("a", Kind.REVOKED), Entry(A, 2, revoked=True)),
        ({}, Change("a", Kind.MISSING), Entry(A, 2, revoked=True)),
    ],
)
def test_each_difference_is_a_change(sites, change, entry):
    result, changes = reviewed(roster(5, **sites))
    assert changes == [change]
    assert result.sites == {**RECORD.sites, change.site: entry}


def test_the_drafts_dates_epochs_revoked_entries_and_older_version_are_not_signed():
    result, changes = reviewed(roster(1, a=Entry(A, 0), c=Entry(C, 1, revoked=True)))
    assert changes == []
    assert (result.version, result.issued_s, result.expires_s, result.sites) == (6, NOW_S, NOW_S + 100, RECORD.sites)


def test_an_old_signed_roster_saves_no_confirmation():
    old = roster(3, a=Entry(A, 2), b=Entry(B, 3))
    assert reviewed(old, old)[1] == [Change("b", Kind.REVIVED)]
    assert reviewed(old, old, record=None)[1] == [Change("a", Kind.NEW), Change("b", Kind.NEW)]


def test_a_revocation_by_another_copy_of_the_key_counts():
    result, changes = reviewed(roster(5, a=Entry(A, 2)), roster(8, a=Entry(A, 2, revoked=True)))
    assert (result.version, changes) == (9, [Change("a", Kind.REVIVED)])


def test_a_restored_centre_continues_from_the_unix_time():
    assert reviewed(roster(NOW_S, a=Entry(A, 2)))[0].version == NOW_S + 1


@pytest.mark.parametrize(
    ("draft", "code"),
    [
        (roster(5, authority=C), "wrong_signing_key"),
        (roster(2**64 - 2), "version_too_high"),
        (roster(5, c=Entry(B, 6)), "key_reused"),
    ],
)
def test_a_draft_that_no_honest_centre_sends_is_refused(draft, code):
    with raises_error(RosterError, code):
        reviewed(draft)
