"""After a restart, runs wait once for their sites: the real controller and engine, with simulated sites and time."""

import itertools
import logging
import types

import pytest

from fl.flower.grid.gateway_client import GatewayClient
from fl.journal.event_log import load_state
from fl.runfile import RoundConfig
from server.actions import Actions
from server.registry import presence
from server.store.tables import GatewayHeartbeat
from server.views.run import queue, run_condition
from server.views.run.waits import waits
from tests.server.scheduler.test_suspended_runs import DAY_S, Fleet
from tests.support import backfills
from tests.support.play import ADA
from tests.support.rounds.killed import Killed, model_after

SITES = ("berlin", "lyon", "oslo")


class Centre(Fleet):
    """A centre that began without sites. SuperLink keeps its leases across a restart."""

    def __init__(self, folder):
        super().__init__(folder)
        self.actions = Actions(self.centre, self.live, now=lambda: self.at_s)
        self.linked, self.leased = set(), set(SITES)
        self.superlink.nodes = lambda: [
            types.SimpleNamespace(name=site, node_id=site, status="online" if site in self.leased else "offline")
            for site in SITES
        ]
        with self.store.write() as session:
            session.add(GatewayHeartbeat(number=1, started_s=self.at_s, at_s=self.at_s))
        self.connect(*SITES)

    def connect(self, *sites):
        for site in sites:
            self.linked.add(site)
            self.sites[site].online = True
            self.set_site(site, seen_s=self.at_s, disconnected_s=None, changed_s=0.0)

    def leave(self, site):
        self.linked.remove(site)
        self.sites[site].online = False
        self.set_site(site, disconnected_s=self.at_s)

    def stop(self):
        self.centre.home.control.mkdir(exist_ok=True)
        self.controller.record_stop()

    def restart(self):
        """Start again a day later. All sites but oslo reconnect at once."""
        self.at_s += DAY_S
        self.new_controller()
        self.linked.clear()
        self.sites["oslo"].online = False
        self.connect("berlin", "lyon")

    def crash_at(self, name, requests):
        """Serve a run, and kill its ServerApp at this request to a site."""
        count = itertools.count(1)

        def fail(request):
            if next(count) == requests:
                raise Killed

        for site in self.sites.values():
            site.fail = fail
        with pytest.raises(Killed):
            self.serve(name)

    def held_for_s(self, name):
        began_s = self.at_s
        for _ in range(100):
            self.controller.tick()
            if self.run(name).state == "starting":
                return round(self.at_s - began_s)
            self.at_s += 10
        raise AssertionError("the run never started")

    def survivors(self, name):
        state = load_state(self.journal(name))
        return [state.round(number).closed.survivors for number in range(1, state.committed_rounds + 1)]


@pytest.fixture
def centre(tmp_path, monkeypatch):
    centre = Centre(tmp_path)
    monkeypatch.setattr(GatewayClient, "file_support", lambda client: types.SimpleNamespace(usable=centre.linked))
    yield centre
    centre.centre.close()


@pytest.mark.parametrize("is_orderly", [False, True])
def test_a_run_that_was_queued_across_a_restart_includes_the_slower_site(centre, is_orderly):
    name = centre.submit(rounds=3, min_online=2)
    if is_orderly:  # fl up stops its sites first
        for site in SITES:
            centre.leave(site)
        centre.at_s += 10
        centre.stop()
    centre.restart()
    centre.tick(2, every_s=20)
    with centre.store.read() as session:
        (entry,) = queue.queue(session, centre.at_s)
    assert (entry.cause, entry.row.condition) == ("sites", "waiting_for_sites")
    assert entry.row.words == "waits for oslo to reconnect until 12:01"
    centre.connect("oslo")
    centre.serve()
    assert centre.survivors(name) == [SITES] * 3


@pytest.mark.parametrize("cohort", [1.0, 2])
def test_a_late_site_does_not_change_the_model_of_a_resumed_run(centre, cohort):
    whole = centre.submit(min_online=2, cohort=cohort)
    centre.serve()
    for requests in (1, 3, 6, 9):
        name = centre.submit(min_online=2, cohort=cohort)
        centre.crash_at(name, requests)
        centre.restart()
        centre.tick(3, every_s=15)
        run = centre.run(name)
        with centre.store.read() as session:
            wait = waits(session, centre.at_s, [run])[run.number]
        assert "waits for oslo to reconnect" in run_condition.of(run, centre.at_s, wait).words
        centre.connect("oslo")
        centre.serve()
        assert centre.survivors(name) == centre.survivors(whole)
        assert model_after(centre.journal(name), 2).tobytes() == model_after(centre.journal(whole), 2).tobytes()


@pytest.mark.parametrize("rejoin_s", [0, 60, 200])
def test_a_site_that_is_gone_costs_one_wait_for_all_runs(centre, caplog, rejoin_s):
    resumed = centre.submit(min_online=2, rejoin_s=rejoin_s)
    centre.crash_at(resumed, 5)  # in the evaluation after round 1
    centre.restart()
    centre.tick(every_s=0)
    assert centre.held_for_s(resumed) == rejoin_s
    assert centre.held_for_s(centre.submit(min_online=2, rejoin_s=rejoin_s)) == 0
    with caplog.at_level(logging.INFO):
        centre.serve(resumed)
    assert centre.survivors(resumed) == [SITES, SITES[:2]]
    assert ("continuing without oslo, which did not reconnect" in caplog.messages) == bool(rejoin_s)
    assert "round 2: waiting for oslo" not in caplog.messages


def test_a_site_counts_only_when_superlink_lists_it_too(centre):
    centre.restart()
    centre.connect("oslo")
    centre.leased.remove("oslo")
    assert centre.held_for_s(centre.submit(min_online=2)) == 60


@pytest.mark.parametrize("case", ["fresh", "idle", "offline before", "left again", "quarantined", "not selected"])
def test_a_run_starts_at_once_if_none_of_its_sites_is_reconnecting(centre, case):
    if case == "offline before":
        centre.leave("oslo")
        centre.at_s += 600
        centre.stop()
    if case == "fresh":
        centre.linked.clear()
    else:
        centre.restart()
    if case == "idle":  # as in standby, which does not restart the controller
        centre.at_s += 600
    elif case == "left again":
        centre.connect("oslo")
        centre.at_s += 1
        centre.leave("oslo")
    elif case == "quarantined":
        centre.set_site("oslo", state="quarantined")
    assert centre.held_for_s(centre.submit(*SITES[:2] if case == "not selected" else (), min_online=2)) == 0


@pytest.mark.parametrize(("away_s", "is_readmitted", "held_s"), [(5, False, 60), (600, False, 0), (600, True, 60)])
def test_a_run_that_is_resumed_later_waits_for_the_sites_that_should_be_online(centre, away_s, is_readmitted, held_s):
    name = centre.submit(min_online=2)
    centre.crash_at(name, 3)
    centre.actions.runs.pause(ADA, name)
    centre.tick(2)
    centre.leave("oslo")
    centre.at_s += away_s
    if is_readmitted:  # as by fl server confirm
        centre.set_site("oslo", changed_s=centre.at_s)
    centre.actions.runs.resume(ADA, name)
    assert centre.held_for_s(name) == held_s


def test_a_serverapp_that_journals_nothing_for_a_day_is_not_taken_for_hung(centre):
    name = centre.submit(min_online=2)
    centre.tick()
    app = centre.app(name)
    centre.tick(24, every_s=3600)
    assert (centre.run(name).state, centre.run(name).lives) == ("running", 1)
    app.die()


def test_a_held_run_does_not_list_superlinks_runs_at_every_tick(centre):
    name = centre.submit(min_online=2)
    centre.restart()
    listings = []
    list_runs = centre.superlink.runs

    def counted():
        listings.append(centre.at_s)
        return list_runs()

    centre.superlink.runs = counted
    assert centre.held_for_s(name) == 60
    assert len(listings) == 2


def test_a_run_waits_for_its_sites_after_a_long_upgrade_from_a_release_without_a_heartbeat(centre):
    with centre.store.write() as session:
        session.delete(session.get(GatewayHeartbeat, 1))
    backfills.migrate_rows(centre.store)
    with centre.store.write() as session:
        presence.record_heartbeat(session, centre.at_s + DAY_S, is_first=True)
    centre.restart()
    assert centre.held_for_s(centre.submit(rounds=3, min_online=2)) == RoundConfig().rejoin_s
