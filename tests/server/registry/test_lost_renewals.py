"""Certificates that the CA issued but the store has lost, as after a restore."""

import time

import pytest

from fl.errors import RefusedError
from fl.link.identity import spki
from server.registry.ca import TransportCA
from tests.support import members


@pytest.fixture
def centre(tmp_path):
    made = members.make_centre(tmp_path / "home")
    yield made
    made.close()


def lost(ca, site, joined, **options):
    """Issue a certificate for a site's key without recording it."""
    return ca.issue_site(site, spki(joined.keys.transport.public_key()), **{"days": 9, **options})


def test_a_lost_renewal_is_recorded_once_and_can_be_revoked(centre):
    issued = lost(centre.ca, "berlin", members.join(centre, "berlin"))
    for _ in range(2):
        assert centre.site_of_certificate(issued.der).site == "berlin"
    assert centre.site_of_certificate(issued.der).renew_after_s == pytest.approx(6 * 86_400, rel=0.01)
    assert centre.registry.show("berlin").certificate_expires_s == issued.expires_s
    assert [what for _, what, _ in centre.registry.events("berlin")].count("renewed") == 1
    centre.registry.revoke("berlin", "left")
    with pytest.raises(RefusedError, match="berlin was revoked"):
        centre.site_of_certificate(issued.der)


def test_a_lost_renewal_does_not_lift_a_quarantine(centre):
    issued = lost(centre.ca, "berlin", members.join(centre, "berlin"))
    centre.registry.quarantine("berlin", "")
    assert centre.site_of_certificate(issued.der).state == "quarantined"


def test_a_lost_renewal_of_a_revoked_or_replaced_key_is_refused(centre):
    issued = lost(centre.ca, "berlin", members.join(centre, "berlin"))
    centre.registry.revoke("berlin", "")
    with pytest.raises(RefusedError, match="berlin is revoked"):
        centre.site_of_certificate(issued.der)
    members.join(centre, "berlin", again=True)
    with pytest.raises(RefusedError, match="this key of berlin was replaced"):
        centre.site_of_certificate(issued.der)


def test_an_approved_key_is_refused_under_another_name_ca_or_after_expiry(centre, tmp_path):
    berlin, other_ca = members.join(centre, "berlin"), TransportCA(tmp_path / "other")
    members.join(centre, "lyon")
    other_ca.create()
    for der, message in (
        (lost(centre.ca, "lyon", berlin).der, "fl server site rejoin lyon"),
        (lost(centre.ca, "turin", berlin).der, "predates this site's enrolment.*fl server site invite turin"),
        (lost(other_ca, "berlin", berlin).der, "not issued by this centre's registry$"),
        (berlin.token.certificate, "not issued by this centre's registry$"),
        (lost(centre.ca, "berlin", berlin, days=1, now_s=time.time() - 2 * 86_400).der, "expired"),
    ):
        with pytest.raises(RefusedError, match=message):
            centre.site_of_certificate(der)
