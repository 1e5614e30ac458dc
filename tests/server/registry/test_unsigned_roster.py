"""With the signing key elsewhere, whatever a missing signature holds up names the command that signs."""

import dataclasses
import json
import time

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from sqlalchemy import update

from fl.aggregation.credentials import Credentials
from fl.errors import ConfigError
from fl.journal.events import RunSuspended
from fl.secagg.errors import RosterError
from fl.secagg.identity import Identity
from fl.secagg.roster import sign_roster
from server.scheduler.wait_conditions import FleetSnapshot, WaitCondition
from server.store.tables import Site
from server.views import health
from tests.support import control_planes, members
from tests.support.control_planes import OPERATOR

RUN = {"task": {"name": "digits"}, "secagg": {}}
SIGN = "fl server roster sign"
DAY_S = 86_400


class Centre:
    def __init__(self, folder):
        self.signer = Identity("authority", Ed25519PrivateKey.generate())
        self.registrar = members.make_centre(folder / "home")
        self.rosters = self.registrar.rosters
        (self.rosters.directory / "authority.key").unlink()
        self.rosters.create(self.signer.public)
        self.actions = control_planes.create(folder, self.registrar).actions

    def enrol(self, *sites, again=False):
        for site in sites:
            members.join(self.registrar, site, again=again)
        self.registrar.apply()
        with self.actions.store.write() as session:
            session.execute(update(Site).values(seen_s=time.time(), report=json.dumps(control_planes.REPORT)))

    def sign(self):
        draft = self.rosters.draft(self.rosters.current(), self.registrar.registry.identities())
        roster = dataclasses.replace(draft, version=draft.version + 1, expires_s=draft.issued_s + 30 * DAY_S)
        self.actions.server.install_roster(OPERATOR, sign_roster(roster, self.signer))

    def submit(self, **tables):
        return self.actions.runs.submit(OPERATOR, RUN | tables)

    def problems(self, kind):
        with self.actions.store.read() as session:
            status = health.status(session, time.time(), home=self.registrar.home)
        return [(problem.cause, problem.command) for problem in status.troubles if problem.kind == kind]


@pytest.fixture
def centre(tmp_path):
    centre = Centre(tmp_path)
    centre.enrol("berlin", "lyon", "oslo")
    yield centre
    centre.registrar.close()


def test_a_masked_run_is_refused_until_the_first_roster_is_signed(centre):
    with pytest.raises(ConfigError, match="berlin, lyon, oslo are not in the signed roster") as refusal:
        centre.submit()
    assert refusal.value.hint.endswith(SIGN)
    with pytest.raises(RosterError) as missing:
        Credentials.from_directory(centre.rosters.directory)
    assert SIGN in missing.value.hint
    centre.submit(secagg=False)

    centre.sign()
    centre.submit()
    assert centre.problems("roster_unsigned") == []


def test_a_later_site_holds_up_only_the_runs_that_need_it(centre):
    centre.sign()
    centre.enrol("turin")
    centre.submit()
    for needs_turin in ({"min_online": 4}, {"sites": ["berlin", "lyon", "turin"]}):
        with pytest.raises(ConfigError, match=": turin is not in the signed roster"):
            centre.submit(round=needs_turin)
    [(cause, command)] = centre.problems("roster_unsigned")
    assert cause.startswith("turin is not in")
    assert command.endswith(SIGN)


def test_a_revoked_site_and_its_new_keys_both_need_a_signature(centre):
    centre.sign()
    centre.actions.sites.revoke(OPERATOR, "lyon", "key copied")
    [(cause, _)] = centre.problems("roster_unsigned")
    assert cause == "the signed roster still has the revoked keys of lyon"

    centre.enrol("lyon", again=True)
    with pytest.raises(ConfigError, match=": lyon is not in the signed roster"):
        centre.submit()


def test_an_expired_roster_is_refused_at_submission(centre, monkeypatch):
    centre.sign()
    context = centre.actions.runs._context
    later = dataclasses.replace(context, now=lambda: time.time() + 32 * DAY_S)
    monkeypatch.setattr(centre.actions.runs, "_context", later)
    with pytest.raises(ConfigError, match="the roster expired") as refusal:
        centre.submit()
    assert refusal.value.hint.endswith(SIGN)


def test_a_run_that_lost_a_site_names_its_unsigned_replacement(centre):
    centre.sign()
    with centre.actions.store.write() as session:
        session.add(control_planes.a_run(config=json.dumps(RUN), rounds_done=0))
    centre.actions.sites.revoke(OPERATOR, "lyon", "left")
    centre.enrol("turin")
    [(cause, command)] = centre.problems("run_waits")
    assert cause.endswith("; turin is not in the signed roster")
    assert command.endswith(SIGN)

    centre.sign()
    assert centre.problems("run_waits") == []


def test_a_signature_ends_the_wait_of_a_suspended_run():
    suspended = RunSuspended(cause="sites", reasons={}, opens_s={}, needed=0, online=3, since_s=0.0)
    condition = WaitCondition(suspended, 0.0, None)
    fleet = FleetSnapshot(now_s=1.0, reports={}, online=frozenset({"berlin", "oslo", "turin"}), gone=frozenset())
    assert not condition.check(dataclasses.replace(fleet, unsigned=frozenset({"turin"}))).is_over
    assert condition.check(fleet).is_over
