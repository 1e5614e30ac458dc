"""A run waits for the owners' approval. The sites are in-process workers behind the real approval check."""

import pytest

from edge.owner.approvals import policy_gaps, store
from edge.owner.approvals.store import Decision
from edge.owner.datasets import Dataset
from fl import disclosure
from fl.aggregation.waiting import suspension
from fl.causes import Cause
from fl.errors import RefusedError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.event_log import Journal, load_state, read
from fl.policy.loader import Policy
from fl.protocol.port import Failure, Reply
from fl.report.facts.missing_sites import missing_sites
from fl.workflows.kinds import engine_for
from server.views.health import status
from tests.support import control_planes, members
from tests.support.approvals import GAP, POLICY, a_home, a_request, ask, store_decision
from tests.support.ingest import take_all
from tests.support.rounds.hospitals import TASK, answer, write_tables
from tests.support.rounds.simulator import SimulatedTime
from tests.support.rounds.working import measuring

SITES = ("site-1", "site-2", "site-3")
HOUR_S, DAY_S = 3600.0, 86_400.0
TRAINING = {"run": {"name": "study", "rounds": 3}, "task": TASK | {"missing": "mean"}, "round": {"attempts": 1}}


class Federation:
    """A transport whose sites need approval, with owners who decide at given simulated times."""

    def __init__(self, directory, tables, *, secure=False):
        self.directory, self.time = directory / "run", SimulatedTime()
        data = write_tables(directory, 60, 70, 80)[1]
        self.config, self.workers, self.credentials = measuring(directory, tables, data, secure=secure)
        self.homes = {site: a_home(directory / "homes" / site) for site in SITES}
        self.began_s, self.task, self.refusals, self.plans, self.asked = self.now_s, self.config.task, [], [], []
        self.on_request = lambda site, request: None
        self.online, self.use_split = self.workers.online, self.workers.use_split

    @property
    def now_s(self):
        return self.time.clock.wall()

    def decide(self, site, verdict="approved", *, after_s=0.0, for_s=100 * DAY_S, reason=""):
        at_s = self.now_s + after_s
        self.plans.append((site, Decision(verdict=verdict, at_s=at_s, until_s=at_s + for_s, reason=reason)))

    def with_approvals(self):
        return SITES

    def amend(self, agreed):
        self.task = {**self.config.task, **agreed}
        self.workers.amend(agreed)

    def ask(self, sites, request, model, payloads=None):
        self.workers.ask([site for site in sites if self._admits(site, request)], request, model, payloads)

    def _admits(self, site, request):
        self.on_request(site, request)
        self.asked.append((site, self.now_s - self.began_s))
        for name, decision in self.plans:
            if name == site and decision.at_s <= self.now_s:
                for entry in store.entries(self.homes[site]):
                    store_decision(self.homes[site], entry, decision)
        home, asked = self.homes[site], a_request(request, self.task, tables=self.config.to_dict())
        unmasked = policy_gaps.of_masks(Policy.from_file(home.policy), asked, Dataset(name="heart", path=home.path))
        try:
            return ask(home, asked, (GAP, *unmasked), now_s=self.now_s)
        except RefusedError as err:
            failure = Failure.of("refused", disclosure.reason_for(err, err.message))
            self.refusals.append(Reply(site=site, request=request, failure=failure))
            return False

    def replies(self, timeout_s):
        replies, self.refusals = [*self.refusals, *self.workers.replies(timeout_s)], []
        self.time.sleep(0.0 if replies else timeout_s)
        return replies

    def run(self):
        if not self.directory.exists():
            Journal.create(self.directory, self.config.to_dict(), clock=self.time.clock).close()
        with Journal(self.directory, clock=self.time.clock) as journal:
            strategy = create_aggregator(self.config.strategy)
            return engine_for(self.config.kind)(
                journal, self.config, self, strategy, credentials=self.credentials
            ).run()

    def run_suspending(self):
        """Run as under the scheduler, which resumes the suspended run every ten minutes."""
        Journal.create(self.directory, self.config.to_dict(), clock=self.time.clock).close()
        while True:
            suspension.permit(self.directory)
            if not (state := self.run()).suspended:
                return state
            self.time.sleep(600.0)

    def events(self, kind):
        return [record.event for record in read(self.directory) if isinstance(record.event, kind)]


@pytest.mark.parametrize("secure", [False, True])
def test_training_waits_for_every_owner_and_needs_one_approval_from_each(tmp_path, secure):
    tables = {**TRAINING, "data": {"scale": "all", "categories": "found"}, "training": {"class_weights": "balanced"}}
    sites = Federation(tmp_path, tables, secure=secure)
    for site, after_s in zip(SITES, (5.0, 100.0, HOUR_S), strict=True):
        sites.decide(site, after_s=after_s)
    state = sites.run()
    assert state.status == "completed"
    assert {(len(entry.opened), entry.closed.survivors) for entry in state.rounds.values()} == {(1, SITES)}
    assert not sites.events(events.ReplyFailed)
    assert not state.never_trained
    assert [len(store.entries(home)) for home in sites.homes.values()] == [1, 1, 1]
    assert len(sites.events(events.SiteWaits)) == 3 * 3, "pending, held and decided, however long the wait"
    times_s = sorted({at_s for site, at_s in sites.asked if site == "site-3"})
    assert times_s[:3] == [0.0, 10.0, 20.0]
    assert len(times_s) < 90
    assert HOUR_S <= times_s[-1] <= HOUR_S + 60


@pytest.mark.parametrize("run", [Federation.run, Federation.run_suspending])
def test_a_private_run_spends_no_attempt_or_budget_while_it_waits(tmp_path, run):
    task = TASK | {"columns": ["age"], "categories": {}, "dates": {}, "yes_no": [], "scale": {"age": [50, 20]}}
    sites = Federation(
        tmp_path, {**TRAINING, "task": task, "privacy": {"epsilon": 4.0, "protects": "patient"}}, secure=True
    )
    for site in SITES:
        sites.decide(site, after_s=30.0)
    assert run(sites).status == "completed"
    assert bool(sites.events(events.RunSuspended)) == (run is Federation.run_suspending)
    assert (len(sites.events(events.PrivacyPaid)), sites.events(events.ReplyFailed)) == (3, [])


@pytest.mark.parametrize(("question", "secure"), [("statistics", False), ("statistics", True), ("readiness", False)])
def test_a_query_waits_for_every_owner(tmp_path, question, secure):
    sites = Federation(tmp_path, {"task": TRAINING["task"], "measure": {"question": question}}, secure=secure)
    for number, site in enumerate(SITES):
        sites.decide(site, after_s=500.0 * number)
    assert sites.run().status == "completed"
    assert (answer(sites.directory)["sites"], answer(sites.directory)["without"]) == (list(SITES), {})


def test_a_suspended_run_waits_for_a_missing_decision_only_once_and_for_wait_s_in_total(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "round": {"owner_wait_s": HOUR_S}})
    for site in SITES[:2]:
        sites.decide(site)
    state = sites.run_suspending()
    assert (state.status, state.trained) == ("completed", set(SITES[:2]))
    assert HOUR_S <= sites.now_s - sites.began_s < HOUR_S + 700


@pytest.mark.parametrize("run", [Federation.run, Federation.run_suspending])
@pytest.mark.parametrize(("question", "secure"), [("statistics", True), ("readiness", False)])
def test_a_query_waits_for_a_training_window_that_it_needs_but_a_data_check_does_not(tmp_path, run, question, secure):
    sites = Federation(tmp_path, {"task": TRAINING["task"], "measure": {"question": question}}, secure=secure)
    opens_s = sites.now_s + HOUR_S

    def admits(site, request):
        if site == "site-3" and sites.now_s < opens_s:
            failure = Failure(code="refused", reason="outside hours.work", until_s=opens_s, cause=Cause.TRAINING_WINDOW)
            sites.refusals.append(Reply(site=site, request=request, failure=failure))
            return False
        return True

    sites._admits = admits
    assert run(sites).status == "completed"
    assert answer(sites.directory)["without"] == ({} if secure else {"site-3": "outside hours.work"})
    assert bool(sites.events(events.RunSuspended)) == (secure and run is Federation.run_suspending)


def test_a_query_lists_a_rejection_with_the_owners_reason_and_a_missing_decision(tmp_path):
    sites = Federation(
        tmp_path, {"task": TASK, "measure": {"question": "statistics"}, "round": {"wait_s": 90.0, "owner_wait_s": 90.0}}
    )
    sites.decide("site-1")
    sites.decide("site-2", "rejected", after_s=40.0, reason="no ethics vote")
    sites.run()
    without = answer(sites.directory)["without"]
    assert without["site-2"].endswith(": no ethics vote")
    assert without["site-3"].startswith("waiting for the owner's approval")


def test_a_run_that_every_owner_rejects_fails_with_their_reasons(tmp_path):
    sites = Federation(tmp_path, TRAINING)
    for site in SITES:
        sites.decide(site, "rejected", after_s=20.0, reason="no ethics vote")
    with pytest.raises(TooFewSitesError, match=r"site-1: the owner rejected study \w+: no ethics vote"):
        sites.run()


def test_a_rejections_reason_arrives_although_the_run_never_gets_enough_sites(tmp_path):
    sites = Federation(tmp_path, TRAINING)
    sites.online = lambda: SITES[:1]
    sites.decide("site-1", "rejected", after_s=20.0, reason="no ethics vote")
    with pytest.raises(TooFewSitesError, match=r"site-1: the owner rejected study \w+: no ethics vote"):
        sites.run()


def test_a_rejections_reason_arrives_although_no_round_selects_the_site(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "run": {"rounds": 1, "seed": 1}, "round": {"cohort": 1}})
    sites.decide("site-1")
    sites.decide("site-2")
    sites.decide("site-3", "rejected", after_s=20.0, reason="no ethics vote")
    state = sites.run()
    assert "site-3" not in state.training.selected
    missing = missing_sites(state, sites.config.to_dict(), sites.directory)
    assert missing["site-3"].reason.endswith(": no ethics vote")


def test_after_wait_s_a_run_starts_without_a_pending_site_which_joins_later(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "round": {"wait_s": 60.0, "owner_wait_s": 60.0}, "run": {"rounds": 5}})
    sites.decide("site-1")
    sites.decide("site-2")
    sites.decide("site-3", after_s=100.0)
    sites.on_request = lambda site, request: sites.time.sleep(15.0 * (request.phase == "train"))
    state = sites.run()
    assert (state.rounds[1].opened[0].cohort, state.rounds[5].closed.survivors) == (SITES[:2], SITES)


def test_a_run_without_any_approval_fails_after_wait_s_and_can_be_resumed(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "round": {"owner_wait_s": 600.0}})
    with pytest.raises(TooFewSitesError, match="no approval by site-1, site-2, site-3"):
        sites.run()
    assert sites.now_s - sites.began_s == pytest.approx(600.0, abs=2.0)
    for site in SITES:
        sites.decide(site, after_s=300.0)
    assert sites.run().rounds[1].closed.survivors == SITES


@pytest.mark.parametrize(("secure", "stage"), [(False, ""), (True, "advertise"), (True, "mask"), (True, "unmask")])
@pytest.mark.extended
def test_an_approval_that_expires_during_a_run_stops_replies_until_it_is_renewed(tmp_path, secure, stage):
    sites = Federation(tmp_path, {**TRAINING, "round": {"attempts": 1, "quorum": 3}}, secure=secure)
    for site in SITES:
        sites.decide(site, for_s=HOUR_S)
        sites.decide(site, after_s=2 * HOUR_S)
    replies_at_expiry = []

    def expire(site, request):
        if (request.round, request.stage) == (2, stage) and not replies_at_expiry:
            sites.time.sleep(HOUR_S)
            replies_at_expiry.append(len(sites.workers.seen))
        elif replies_at_expiry and sites.now_s < sites.began_s + 2 * HOUR_S:
            assert len(sites.workers.seen) == replies_at_expiry[0]

    sites.on_request = expire
    state = sites.run()
    assert (state.status, state.rounds[2].closed.survivors) == ("completed", SITES)
    assert sites.now_s > sites.began_s + 2 * HOUR_S
    assert any("approval has expired" in event.reason for event in sites.events(events.SiteWaits))


def test_a_run_with_enough_other_sites_continues_when_an_approval_expires(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "round": {"attempts": 1, "owner_wait_s": 600.0}})
    for site in SITES:
        sites.decide(site, for_s=HOUR_S if site == "site-2" else DAY_S)
    sites.on_request = lambda site, request: sites.time.sleep(HOUR_S * ((site, request.round) == ("site-1", 2)))
    with pytest.raises(TooFewSitesError, match=r"all rounds are complete.*no approval by site-2"):
        sites.run()
    assert load_state(sites.directory).rounds[3].opened[0].cohort == ("site-1", "site-3")


@pytest.mark.parametrize("run", [Federation.run, Federation.run_suspending])
def test_a_run_waits_for_a_site_that_has_trained_and_then_needs_consent_to_unmasked_results(tmp_path, run):
    twin, sites = Federation(tmp_path / "twin", TRAINING), Federation(tmp_path / "asked", TRAINING)
    for site in SITES:
        twin.decide(site)
        sites.decide(site)

    def close_policy(site, request):
        if (site, request.round, request.phase) == ("site-2", 2, "train"):
            sites.homes[site] = a_home(tmp_path / "closed", POLICY.replace('secagg.unmasked = "allow"', ""))
            sites.plans.clear()
            sites.decide(site, after_s=HOUR_S)
            sites.on_request = lambda site, request: None

    sites.on_request = close_policy
    state = run(sites)
    assert {entry.closed.survivors for entry in state.rounds.values()} == {SITES}
    assert sites.now_s > sites.began_s + HOUR_S
    assert state.rounds[3].committed.model_digest == twin.run().rounds[3].committed.model_digest


def test_the_last_evaluation_waits_for_a_renewed_approval(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "run": {"rounds": 1}})
    for site in SITES:
        sites.decide(site, for_s=HOUR_S)
        sites.decide(site, after_s=2 * HOUR_S)

    def expire(site, request):
        if request.phase == "evaluate" and sites.now_s < sites.began_s + HOUR_S:
            sites.time.sleep(HOUR_S)

    sites.on_request = expire
    assert sites.run().rounds[1].evaluated["sites"].sites > 0


def test_a_revocation_during_a_run_fails_it_with_the_reason(tmp_path):
    sites = Federation(tmp_path, {**TRAINING, "round": {"quorum": 3}})
    for site in SITES:
        sites.decide(site)
    sites.on_request = lambda site, request: (
        request.round == 2 and sites.decide("site-2", "revoked", reason="withdrawn")
    )
    with pytest.raises(TooFewSitesError, match=r"round 2: .*site-2: the owner revoked study \w+: withdrawn"):
        sites.run()


def test_the_status_names_the_owners_that_a_run_waits_for(tmp_path):
    sites, centre, shown = Federation(tmp_path, TRAINING), members.make_store(tmp_path / "store.db"), []
    with centre.write() as session:
        session.add(control_planes.a_run("run", rounds_done=0, changed_s=sites.now_s))
        session.add_all(control_planes.a_site(site, seen_s=sites.now_s + HOUR_S) for site in SITES)
    for number, site in enumerate(SITES):
        sites.decide(site, after_s=40.0 * number)

    def look(site, request):
        take_all(centre, sites.directory)
        with centre.read() as session:
            found = status(session, sites.now_s)
        shown.append((found.sentence, [problem.level for problem in found.troubles]))

    sites.on_request = look
    sites.run()
    centre.close()
    assert [entry for number, entry in enumerate(shown) if entry[1] and entry != shown[number - 1]] == [
        (f"Run run is waiting for approval by {names}.", ["warn"])
        for names in ("site-1, site-2, site-3", "site-2, site-3", "site-3")
    ]
    assert shown[-1][1] == []
