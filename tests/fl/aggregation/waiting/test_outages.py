"""A run that has started waits for sites that are offline or lack room, on a simulated clock."""

import numpy as np
import pytest

from fl.aggregation.waiting import suspension
from fl.errors import TooFewSitesError
from fl.journal.event_log import Journal, load_state
from fl.link.report import SiteReport
from fl.protocol import pod_room, revocation
from fl.protocol.activity import State
from fl.protocol.port import Failure
from server.scheduler.wait_conditions import FleetSnapshot, WaitCondition
from tests.fl.workflows.test_training import final_model
from tests.support.rounds.secure_simulator import run_securely, secure_config, secure_simulator, secure_sites
from tests.support.rounds.simulator import run_config

DAY_S = 86_400.0
FAILURES = {
    "offline": Failure(code="site_lost", reason="the node is unavailable"),
    "gpu": Failure.of("task_crashed", pod_room.reason_for("gpu")),
}


class Federation:
    """Sites of which ``site-3`` has an outage of each given length, whenever it is asked to train for round 2."""

    def __init__(self, folder, cause, lengths_s, *, sites=3, is_secure=True, **table):
        self.credentials, self.sites = secure_simulator(folder / "keys", secure_sites(sites))
        self.time = self.sites.time
        self.journal = folder / "run"
        self.config = run_config(3, round={"quorum": 3, **table}, evaluation={"sites_every": 3})
        if is_secure:
            self.config = secure_config(3, round=table)
        self.fails_at = lambda request: request.round == 2 and request.stage in ("", "mask")
        self._cause = cause
        self._lengths_s = list(lengths_s)
        self._back_s = 0.0
        self.sites.sites["site-3"].fail = self._fail
        self.sites.online = self._online
        Journal.create(self.journal, self.config.to_dict(), clock=self.time.clock).close()

    def _online(self):
        is_away = self._cause == "offline" and self.time.now_s < self._back_s
        return [site for site in self.sites.sites if not (is_away and site == "site-3")]

    def _fail(self, request):
        if self.time.now_s >= self._back_s and self.fails_at(request) and self._lengths_s:
            self._back_s = self.time.now_s + self._lengths_s.pop(0)
        return FAILURES[self._cause] if self.time.now_s <= self._back_s else None

    def run(self):
        return run_securely(self.journal, self.sites, self.config, self.credentials if self.config.secagg else None)

    def suspend(self):
        suspension.permit(self.journal)
        return self.run().suspended


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("cause", FAILURES)
def test_each_outage_costs_one_attempt_that_is_not_counted(tmp_path, cause, is_secure):
    undisturbed = Federation(tmp_path / "a", cause, [], is_secure=is_secure)
    undisturbed.run()
    federation = Federation(tmp_path / "b", cause, [360, DAY_S, 700, 360], is_secure=is_secure, attempts=1)
    state = federation.run()
    assert (state.status, len(state.round(2).opened), state.training.absent) == ("completed", 5, {})
    np.testing.assert_allclose(final_model(federation.journal), final_model(undisturbed.journal), atol=1e-6)


@pytest.mark.parametrize(
    ("cause", "table", "limit_s"),
    [
        ("offline", {}, 8 * DAY_S),
        ("gpu", {"owner_wait_s": 5.0}, 8 * DAY_S),
        ("offline", {"wait_s": 301.0}, 301),
        ("gpu", {"wait_s": 5.0, "outage_wait_s": 900.0}, 900),
        ("offline", {"outage_wait_s": 0.0}, 0),
    ],
)
def test_an_outage_has_a_limit_of_its_own(tmp_path, cause, table, limit_s):
    federation = Federation(tmp_path, cause, [9 * DAY_S], **table)
    began_s = federation.time.now_s
    with pytest.raises(TooFewSitesError, match="round 2: 2 sites online, 3 needed"):
        federation.run()
    assert limit_s < federation.time.now_s - began_s < limit_s + 30


def test_a_site_that_refuses_is_not_waited_for_like_one_that_is_offline(tmp_path):
    federation = Federation(tmp_path, "offline", [])
    refusal = Failure(code="refused", reason="no")
    federation.sites.sites["site-1"].fail = lambda request: refusal if request.round == 2 else None
    with pytest.raises(TooFewSitesError, match="after 300 s; without site-1"):
        federation.run()


def test_a_task_that_keeps_restarting_its_site_ends_the_run(tmp_path):
    with pytest.raises(TooFewSitesError, match="in 6 attempts"):
        Federation(tmp_path, "offline", [0] * 100).run()


def test_an_outage_is_not_counted_although_the_other_sites_have_not_answered(tmp_path):
    federation = Federation(tmp_path, "offline", [DAY_S], attempts=1)
    for site in ("site-1", "site-2"):
        federation.sites.sites[site].silent_at.add((2, 1, "mask"))
    assert federation.run().status == "completed"


@pytest.mark.parametrize("stage", ["advertise", "mask"])
def test_the_other_sites_finish_their_training_although_an_outage_has_ended_the_attempt(tmp_path, stage):
    federation = Federation(tmp_path, "offline", [DAY_S])
    federation.fails_at = lambda request: (request.round, request.stage) == (2, stage)
    sites = federation.sites
    ask = sites.ask
    withdrawn = []

    def ask_slow_site(names, request, *arguments):
        sites.sites["site-1"].delay_s = 1000 if federation.fails_at(request) else 1
        ask(names, request, *arguments)

    sites.ask = ask_slow_site
    sites.states = lambda names: dict.fromkeys(names, State.WORKING)
    sites.withdraw = withdrawn.extend
    assert (federation.run().status, withdrawn) == ("completed", [])


@pytest.mark.parametrize("cause", FAILURES)
@pytest.mark.parametrize(("quorum", "cohort", "num_evaluated"), [(2, 1.0, 3), (2, 3, 2), (3, 3, 3)])
def test_the_last_evaluation_waits_for_all_sites_or_for_the_quorum_of_a_sample(
    tmp_path, cause, quorum, cohort, num_evaluated
):
    federation = Federation(tmp_path, cause, [DAY_S], is_secure=False, quorum=quorum)
    federation.config = run_config(3, round={"quorum": quorum}, evaluation={"sites_every": 3, "cohort": cohort})
    federation.fails_at = lambda request: request.phase == "evaluate"
    last = federation.run().round(3)
    assert (last.evaluated["sites"].sites, len(last.evaluation.failed)) == (num_evaluated, 3 - num_evaluated)


def test_the_sites_own_limit_on_attempts_applies_and_is_named(tmp_path):
    with pytest.raises(TooFewSitesError, match="max_attempts = 8") as raised:
        Federation(tmp_path, "offline", [100] * 8).run()
    assert "their owners" in raised.value.hint


def test_a_quorum_continues_without_a_site_that_lacks_room_and_names_it(tmp_path):
    state = Federation(tmp_path, "gpu", [DAY_S], sites=4).run()
    assert [len(state.round(number).opened) for number in (1, 2, 3)] == [1, 1, 1]
    assert "site-3" not in state.round(3).opened[0].cohort
    assert state.training.absent["site-3"].code == "no_room"


@pytest.mark.parametrize(("cause", "words"), [("offline", "is offline"), ("gpu", "waits for a free GPU")])
def test_a_suspended_run_keeps_its_limit_and_continues_when_the_site_reports_its_return(tmp_path, cause, words):
    federation = Federation(tmp_path, cause, [2 * DAY_S])
    first = federation.suspend()
    federation.time.sleep(DAY_S)
    second = federation.suspend()  # it was resumed in vain
    assert second.resume_by_s == pytest.approx(first.resume_by_s, abs=0.01)

    now_s = federation.time.clock.wall()
    condition = WaitCondition(second, now_s, None)

    def check(*, lacks_room):
        reports = {"site-3": SiteReport(lacks_room=lacks_room)}
        online = frozenset(federation.sites.online())
        return condition.check(FleetSnapshot(now_s=now_s + 3600, reports=reports, online=online, gone=frozenset()))

    wait = check(lacks_room=cause == "gpu")
    assert (wait.is_over, wait.cause, wait.outage) == (False, "sites", f"site-3 {words}")
    federation.time.sleep(DAY_S)
    assert check(lacks_room=False).is_over
    suspension.permit(federation.journal)
    assert len(federation.run().round(2).opened) == 2


def test_a_run_that_needs_a_revoked_site_gives_that_cause(tmp_path):
    federation = Federation(tmp_path, "offline", [100 * DAY_S], outage_wait_s=600.0)
    federation.sites.revoked = lambda: ["site-3", "site-9"]
    with pytest.raises(TooFewSitesError, match="site-3 is revoked"):
        federation.run()
    absent = load_state(federation.journal).training.absent
    assert {site: absence.code for site, absence in absent.items()} == {"site-3": revocation.CODE}


def test_a_suspended_run_shows_a_later_revocation(tmp_path):
    federation = Federation(tmp_path, "offline", [DAY_S])
    condition = WaitCondition(federation.suspend(), 0.0, None)
    gone = frozenset({"site-3"})
    fleet = FleetSnapshot(now_s=0.0, reports={}, online=frozenset(), gone=gone, revoked=gone)
    assert condition.check(fleet).outage == "site-3 is revoked"


@pytest.mark.parametrize("killed_in", ["train", "evaluate"])
def test_a_resumed_run_omits_no_site_although_all_need_long_to_reconnect(tmp_path, killed_in):
    twin = Federation(tmp_path / "twin", "offline", [], is_secure=False)
    twin.run()
    federation = Federation(tmp_path / "restored", "offline", [], is_secure=False)
    federation.config = run_config(3, evaluation={"sites_every": 1})
    sites = federation.sites

    def kill(request):
        if (request.round, request.phase) == (2, killed_in):
            raise KeyboardInterrupt

    sites.sites["site-3"].fail = kill
    with pytest.raises(KeyboardInterrupt):
        federation.run()
    back_s = {site: federation.time.now_s + 600 + 20 * number for number, site in enumerate(sites.sites)}
    sites.online = lambda: [site for site in back_s if federation.time.now_s >= back_s[site]]
    for name, site in sites.sites.items():
        site.fail = lambda request, name=name: None if name in sites.online() else FAILURES["offline"]
    state = federation.run()
    assert [entry.evaluated["sites"].sites for entry in state.rounds.values() if entry.committed] == [3, 3, 3]
    np.testing.assert_array_equal(final_model(federation.journal), final_model(twin.journal))
