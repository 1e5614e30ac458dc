"""Site enrolment: each allowed path, and each refused one with its error message."""

import concurrent.futures
import dataclasses

import pytest

from edge.enrolment.identity import request_of
from fl.errors import ConfigError, RefusedError
from fl.link import link_pb2
from fl.link.identity import certificate_subject, sign_request
from fl.protocol.handshake import REVISION
from fl.secagg.roster import read_roster
from server.registry import enrolment
from server.registry.join_tokens import invite, reinvite
from server.registry.registrar import Registrar
from server.store.tables import Certificate, Event
from tests.support import members

pytestmark = pytest.mark.guarantee

HOUR_S, DAY_S = 3600.0, 86_400.0


@pytest.fixture
def centre(tmp_path):
    return members.make_centre(tmp_path / "server")


@pytest.fixture
def asking(tmp_path):
    """A centre where an operator approves."""
    return members.make_centre(tmp_path / "asking", approval="operator")


def later(centre, seconds):
    """Advance the centre's clock."""
    now_s = centre.registry.now() + seconds
    centre.registry.now = members.Clock(now_s)


def test_a_site_with_a_token_is_admitted_registered_with_flower_and_added_to_the_roster(centre):
    joined = members.join(centre, "berlin")
    assert joined.reply.state == "approved"
    assert certificate_subject(joined.certificate).name == "berlin"
    admitted = centre.site_of_certificate(joined.certificate)
    assert (admitted.site, admitted.state) == ("berlin", "active")
    assert centre.superlink.names[admitted.node_id] == "berlin"
    assert admitted.node_public_key == joined.keys.public.node
    roster = read_roster(joined.reply.roster, authority=joined.token.roster_authority)
    assert roster.key_of("berlin") == joined.keys.public.identity
    assert 4 * DAY_S < admitted.renew_after_s < 5 * DAY_S  # two thirds of seven days


def test_a_repeated_request_with_the_same_keys_gets_the_same_response(centre):
    joined = members.join(centre, "berlin")
    again = members.ask(centre, joined.token, joined.keys)
    assert again.certificates.transport_chain == joined.reply.certificates.transport_chain
    assert centre.superlink.registrations == 1


def test_a_token_works_once(centre):
    joined = members.join(centre, "berlin")
    thief = members.make_keys()
    with pytest.raises(RefusedError, match=f"was used at .* with the keys {joined.keys.public.fingerprint}") as caught:
        members.ask(centre, joined.token, thief)
    assert "fl server site rejoin berlin" in caught.value.message
    what = [(what, words) for _, what, words in centre.registry.events("berlin")]
    assert what[-1][0] == "refused"
    assert centre.registry.show("berlin").fingerprint == joined.keys.public.fingerprint


def test_only_one_of_several_concurrent_uses_of_a_token_succeeds(centre):
    token = invite(centre.enrolment, "berlin")

    def attempt(keys):
        try:
            return members.ask(centre, token, keys).state
        except RefusedError:
            return "refused"

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        states = list(pool.map(attempt, [members.make_keys() for _ in range(4)]))
    assert sorted(states) == ["approved", "refused", "refused", "refused"]


def test_an_expired_token_is_refused(centre):
    token = invite(centre.enrolment, "berlin")
    later(centre, 25 * HOUR_S)
    with pytest.raises(RefusedError, match="this join token expired at"):
        members.ask(centre, token, members.make_keys())
    assert centre.registry.show("berlin").state == "invited"


def test_a_token_is_not_valid_for_another_site(centre):
    token = invite(centre.enrolment, "berlin")
    invite(centre.enrolment, "paris")
    lie = dataclasses.replace(token, site="paris")
    with pytest.raises(RefusedError, match="the certificate request is for 'paris', but 'berlin' asks"):
        members.ask(centre, lie, members.make_keys())
    assert centre.registry.show("paris").state == "invited"


def test_a_tokens_certificate_is_not_valid_for_another_token(centre):
    one, other = invite(centre.enrolment, "berlin"), invite(centre.enrolment, "paris")
    keys = members.make_keys()
    with pytest.raises(RefusedError, match="does not match its certificate"):
        centre.join(one.certificate, request_of(other, keys))


def test_a_token_of_another_centre_is_unknown(centre, asking):
    token = invite(asking.enrolment, "berlin")
    with pytest.raises(RefusedError, match="was not issued by this centre"):
        members.ask(centre, token, members.make_keys())


def test_an_earlier_token_is_withdrawn_by_a_newer_one(centre):
    old = invite(centre.enrolment, "berlin")
    new = reinvite(centre.enrolment, "berlin")
    with pytest.raises(RefusedError, match="was withdrawn at"):
        members.ask(centre, old, members.make_keys())
    assert members.ask(centre, new, members.make_keys()).state == "approved"


def test_a_request_whose_signature_does_not_fit_is_refused(centre):
    token, keys = invite(centre.enrolment, "berlin"), members.make_keys()
    csr = bytearray(sign_request(keys.transport, "berlin"))
    csr[-1] ^= 1
    with pytest.raises(RefusedError, match=r"is not signed with the key that it is for|cannot be read"):
        members.ask(centre, token, keys, transport_csr=bytes(csr))


@pytest.mark.parametrize("csr", [b"", b"nonsense", b"\x30" * 5000], ids=["empty", "nonsense", "long"])
def test_a_malformed_certificate_request_is_refused(centre, csr):
    with pytest.raises(RefusedError, match="the certificate request"):
        members.ask(centre, invite(centre.enrolment, "berlin"), members.make_keys(), transport_csr=csr)


@pytest.mark.parametrize("field", ["node_proof", "identity_proof"])
def test_a_public_key_needs_proof_of_possession(centre, field):
    token, keys = invite(centre.enrolment, "berlin"), members.make_keys()
    other = request_of(token, members.make_keys())
    with pytest.raises(RefusedError, match="has not proved"):
        members.ask(centre, token, keys, **{field: getattr(other, field)})


def test_a_proof_for_another_token_does_not_fit(centre):
    keys = members.make_keys()
    seen = request_of(invite(centre.enrolment, "berlin"), keys)
    token = invite(centre.enrolment, "paris")
    with pytest.raises(RefusedError, match="has not proved"):
        members.ask(centre, token, keys, node_proof=seen.node_proof)


@pytest.mark.parametrize("kind", ["transport", "node", "identity"])
def test_two_sites_cannot_have_one_key(centre, kind):
    first = members.join(centre, "berlin")
    keys = dataclasses.replace(members.make_keys(), **{kind: getattr(first.keys, kind)})
    with pytest.raises(RefusedError, match=f"the {kind} key belongs to another site"):
        members.join(centre, "paris", keys)
    assert centre.registry.show("paris").state == "invited"


def test_two_sites_cannot_wait_with_one_key(asking):
    keys = members.make_keys()
    members.join(asking, "berlin", keys)
    other = dataclasses.replace(members.make_keys(), identity=keys.identity)
    with pytest.raises(RefusedError, match="the identity key belongs to another site"):
        members.join(asking, "paris", other)


# ---- approval ----


def test_an_operator_approves_the_fingerprint_that_the_sites_owner_sees(asking):
    joined = members.join(asking, "berlin")
    assert (joined.reply.state, joined.reply.again_after_s) == ("waiting", 2.0)
    assert not joined.reply.HasField("certificates")
    (waits,) = enrolment.waiting(asking.enrolment)
    assert (waits.site, waits.fingerprint) == ("berlin", joined.keys.public.fingerprint)
    enrolment.approve(asking.enrolment, "berlin", fingerprint=waits.fingerprint, by="ada")
    reply = members.ask(asking, joined.token, joined.keys)
    assert reply.state == "approved"
    assert asking.superlink.registrations == 1
    assert enrolment.waiting(asking.enrolment) == []


def test_another_fingerprint_is_not_approved(asking):
    members.join(asking, "berlin")
    other = members.make_keys().public.fingerprint
    with pytest.raises(ConfigError, match="berlin requested enrolment with other keys"):
        enrolment.approve(asking.enrolment, "berlin", fingerprint=other, by="ada")
    assert asking.registry.show("berlin").state == "invited"


def test_a_refused_site_receives_the_reason(asking):
    joined = members.join(asking, "berlin")
    enrolment.refuse(asking.enrolment, "berlin", reason="who is this?", by="ada")
    reply = members.ask(asking, joined.token, joined.keys)
    assert (reply.state, reply.message) == ("refused", "who is this?")


def test_approval_may_come_after_the_token_has_expired(asking):
    joined = members.join(asking, "berlin")
    later(asking, 3 * DAY_S)
    assert members.ask(asking, joined.token, joined.keys).state == "waiting"
    enrolment.approve(asking.enrolment, "berlin", fingerprint=joined.keys.public.fingerprint, by="ada")
    assert members.ask(asking, joined.token, joined.keys).state == "approved"


def test_a_site_without_a_pending_request_cannot_be_approved(asking):
    invite(asking.enrolment, "berlin")
    with pytest.raises(ConfigError, match="berlin is not waiting for approval; it is invited"):
        enrolment.approve(asking.enrolment, "berlin", fingerprint="", by="ada")


def test_an_hour_of_clock_skew_is_reported(centre):
    token, keys = invite(centre.enrolment, "berlin"), members.make_keys()
    request = request_of(token, keys)
    request.clock_s -= HOUR_S
    reply = centre.join(token.certificate, request)
    assert reply.state == "approved"
    assert "the site's clock is 1 h 00 min behind the centre's" in reply.message


# ---- renewal ----


def renew(centre, joined, key=None, site="berlin"):
    admitted = centre.site_of_certificate(joined.certificate)
    csr = sign_request(key or joined.keys.transport, site)
    return centre.renew(admitted, link_pb2.CertificateRequest(transport_csr=csr))


def test_the_previous_certificate_stays_valid_until_it_expires(centre):
    joined = members.join(centre, "berlin")
    later(centre, 5 * DAY_S)
    assert centre.site_of_certificate(joined.certificate).renew_after_s < 5 * DAY_S
    made = renew(centre, joined)
    assert made.transport_chain != joined.reply.certificates.transport_chain
    assert centre.site_of_certificate(joined.certificate).site == "berlin"
    later(centre, 3 * DAY_S)
    with pytest.raises(RefusedError, match="expired at"):
        centre.site_of_certificate(joined.certificate)


def test_an_immediately_repeated_renewal_returns_the_same_certificate(centre):
    joined = members.join(centre, "berlin")
    later(centre, DAY_S)
    assert renew(centre, joined).transport_chain == renew(centre, joined).transport_chain
    with centre.registry.store.read() as session:
        assert session.query(Certificate).count() == 2


def test_a_certificate_that_is_due_is_never_reissued_however_short_its_lifetime(centre):
    centre.enrolment = dataclasses.replace(centre.enrolment, certificate_days=30 / DAY_S)
    joined = members.join(centre, "berlin")
    first = renew(centre, joined)
    later(centre, 25)
    assert renew(centre, joined).transport_chain != first.transport_chain


def test_a_renewal_for_another_site_is_refused(centre):
    joined = members.join(centre, "berlin")
    members.join(centre, "paris")
    with pytest.raises(RefusedError, match="is for 'paris', but 'berlin' asks"):
        renew(centre, joined, site="paris")


def test_a_renewal_with_the_key_of_another_site_is_refused(centre):
    joined, other = members.join(centre, "berlin"), members.join(centre, "paris")
    with pytest.raises(RefusedError, match="the transport key belongs to another site"):
        renew(centre, joined, key=other.keys.transport)


def test_a_new_transport_key_may_come_with_a_renewal_and_the_old_one_not_again(centre):
    joined = members.join(centre, "berlin")
    renew(centre, joined, key=members.make_keys().transport)
    with pytest.raises(RefusedError, match="the transport key was replaced earlier"):
        renew(centre, joined)


def test_a_site_that_is_revoked_while_it_renews_gets_nothing(centre):
    joined = members.join(centre, "berlin")
    admitted = centre.site_of_certificate(joined.certificate)
    centre.registry.revoke("berlin", "")
    csr = sign_request(joined.keys.transport, "berlin")
    with pytest.raises(RefusedError, match="is revoked"):
        centre.renew(admitted, link_pb2.CertificateRequest(transport_csr=csr))


# ---- joining again ----


def test_a_site_whose_certificate_expired_enrols_again_with_its_keys(centre):
    joined = members.join(centre, "berlin")
    node_id = centre.registry.node_of("berlin")
    later(centre, 8 * DAY_S)
    with pytest.raises(
        RefusedError, match=r"expired at .*; ask the operator for a token: fl server site rejoin berlin"
    ):
        centre.site_of_certificate(joined.certificate)
    keys = dataclasses.replace(joined.keys, transport=members.make_keys().transport)
    again = members.join(centre, "berlin", keys, again=True)
    assert not again.token.new_keys
    assert centre.site_of_certificate(again.certificate).node_id == node_id
    assert centre.superlink.registrations == 1


def test_enrolling_again_revokes_the_earlier_certificates(centre):
    joined = members.join(centre, "berlin")
    again = members.join(centre, "berlin", again=True)
    with pytest.raises(RefusedError, match="berlin joined again at"):
        centre.site_of_certificate(joined.certificate)
    assert centre.site_of_certificate(again.certificate).site == "berlin"
    assert len(centre.superlink.known) == 1  # its former node is gone


def test_a_revoked_site_comes_back_with_new_keys_only(centre):
    joined = members.join(centre, "berlin")
    centre.registry.revoke("berlin", "stolen")
    centre.apply()
    token = reinvite(centre.enrolment, "berlin")
    assert token.new_keys
    with pytest.raises(RefusedError, match="was used by this site before, but this token requires new keys"):
        members.ask(centre, token, joined.keys)
    assert members.ask(centre, token, members.make_keys()).state == "approved"
    assert centre.rosters.current().key_of("berlin") != joined.keys.public.identity


def test_revocation_withdraws_an_unused_token(centre):
    members.join(centre, "berlin")
    token = reinvite(centre.enrolment, "berlin")
    centre.registry.revoke("berlin", "")
    with pytest.raises(RefusedError, match="was withdrawn"):
        members.ask(centre, token, members.make_keys())


def test_a_renamed_site_joins_again_under_its_new_id(centre):
    joined = members.join(centre, "berlin")
    centre.registry.count("berlin", 7, up=10, down=20, calls=1)
    centre.registry.flush()
    centre.registry.rename("berlin", "potsdam")
    centre.apply()
    with pytest.raises(RefusedError, match="berlin was renamed to potsdam"):
        centre.site_of_certificate(joined.certificate)
    again = members.join(centre, "potsdam", again=True)
    assert again.token.new_keys
    assert centre.site_of_certificate(again.certificate).site == "potsdam"
    assert centre.registry.show("potsdam").up_bytes == 10
    assert [centre.superlink.names[node] for node in centre.superlink.known] == ["potsdam"]
    assert centre.rosters.current().active() == ["potsdam"]


def test_an_id_that_is_taken_is_refused(centre):
    members.join(centre, "berlin")
    members.join(centre, "paris")
    with pytest.raises(ConfigError, match="site paris already exists"):
        centre.registry.rename("berlin", "paris")
    with pytest.raises(ConfigError, match="site berlin already exists"):
        invite(centre.enrolment, "berlin")


# ---- SuperLink and roster ----


def test_nodes_are_registered_once_superlink_is_reachable_again(centre):
    centre.superlink.reachable = False
    joined = members.join(centre, "berlin")
    assert joined.reply.state == "approved"
    assert centre.site_of_certificate(joined.certificate).node_id == 0
    centre.superlink.reachable = True
    assert centre.apply() == ["registered the node of berlin"]
    assert centre.site_of_certificate(joined.certificate).node_id == next(iter(centre.superlink.known))
    assert centre.apply() == []


def test_nodes_are_registered_again_when_superlink_has_lost_them(centre):
    members.join(centre, "berlin")
    centre.superlink.known.clear()
    centre.superlink.keys_ever.clear()
    assert centre.apply() == ["registered the node of berlin"]
    assert centre.registry.node_of("berlin") == next(iter(centre.superlink.known))


def test_a_slow_start_from_standby_is_not_reported_as_a_failure(centre):
    centre.superlink.reachable = False
    centre.home.standby.parent.mkdir(exist_ok=True)
    centre.home.standby.touch()
    members.join(centre, "berlin")
    assert centre.apply() == ["nodes will be synchronised later: the centre was in standby"]


def test_a_node_that_another_process_registered_is_found(centre):
    centre.superlink.reachable = False
    joined = members.join(centre, "berlin")
    centre.superlink.reachable = True
    node_id = centre.superlink.register_node(joined.keys.public.node, name="berlin")
    centre.apply()
    assert centre.registry.node_of("berlin") == node_id


def test_revoking_a_site_does_not_affect_another(centre):
    berlin, paris = members.join(centre, "berlin"), members.join(centre, "paris")
    before = centre.site_of_certificate(paris.certificate)
    centre.registry.revoke("berlin", "")
    centre.apply()
    assert centre.site_of_certificate(paris.certificate) == before
    assert list(centre.superlink.known.values()) == [paris.keys.public.node]
    assert centre.rosters.current().active() == ["paris"]
    with pytest.raises(RefusedError):
        centre.site_of_certificate(berlin.certificate)


def test_many_sites_may_join_at_once(centre):
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: members.join(centre, f"site-{number}"), range(6)))
    names = [f"site-{number}" for number in range(6)]
    assert centre.rosters.current().active() == names
    assert sorted(centre.superlink.names[node] for node in centre.superlink.known) == names


def test_repeated_refusals_are_recorded_once(centre):
    joined = members.join(centre, "berlin")
    for _ in range(5):
        with pytest.raises(RefusedError):
            members.ask(centre, joined.token, members.make_keys(), node_proof=b"")
    with centre.registry.store.read() as session:
        assert session.query(Event).filter(Event.what == "refused").count() == 1


def test_a_status_report_in_the_request_is_stored_if_it_is_valid(centre):
    token = invite(centre.enrolment, "berlin")
    members.ask(centre, token, members.make_keys(), report='{"gpus": 2}')
    assert centre.registry.show("berlin").report == {"gpus": 2}
    token = invite(centre.enrolment, "paris")
    members.ask(centre, token, members.make_keys(), report="{not json")
    assert centre.registry.show("paris").report == {}


def test_a_site_that_is_too_old_is_refused_and_its_token_stays_valid_for_the_previous_release(centre):
    token, keys = invite(centre.enrolment, "berlin"), members.make_keys()
    with pytest.raises(RefusedError, match=r"fedfleet 0\.4\.0 is too old to connect") as refusal:
        members.ask(centre, token, keys, revision=0, version="0.4.0")
    assert centre.registry.events("berlin")[-1][1:] == ("refused", refusal.value.message)
    reply = members.ask(centre, token, keys, revision=0, version="0.5.0")
    assert (reply.state != "refused", reply.revision) == (True, REVISION)
    assert "fedfleet 0.5.0 gets no requests" in reply.message


def test_a_store_survives_the_process(centre, tmp_path):
    joined = members.join(centre, "berlin")
    centre.close()
    again = Registrar(centre.home, connect=lambda: centre.superlink)
    assert again.site_of_certificate(joined.certificate).site == "berlin"
