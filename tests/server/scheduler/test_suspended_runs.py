"""Runs that wait for their sites hold no slot: the real controller and round engine, with simulated sites and time."""

from __future__ import annotations

import pytest
from sqlalchemy import select, update

from fl.aggregation.waiting.suspension import SuspendedError, Suspender, WindowWait
from fl.causes import Cause
from fl.errors import ConfigError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.event_log import Journal, load_config, load_state
from fl.link.report import SiteReport
from fl.protocol.approval import PENDING
from fl.protocol.handshake import REVISION
from fl.protocol.port import Failure
from fl.report.condition import remedy
from fl.report.facts.gather import gather
from fl.report.summary import RunSummary
from fl.runfile import RunConfig
from fl.workflows.kinds import engine_for
from server import backup
from server.actions import Actions, recovery
from server.home import Home
from server.registry.registrar import Registrar
from server.scheduler.states import ACTIVE
from server.store import site_revisions
from server.store.tables import Run, Site, Use
from server.views.health import status
from server.views.run import queue, runs
from tests.fl.aggregation.waiting.test_hours import HOUR_S, NIGHT, NOON_S, allows, at_noon, when
from tests.fl.workflows.test_training import happened
from tests.support import app_runs, control_planes, members
from tests.support.play import ADA, Play
from tests.support.rounds.simulator import SimulatedSite, SiteSimulator

DAY_S = 24 * HOUR_S
NIGHTS = "waits for the training window of berlin until 22:00"


class Fleet(Play):
    """A centre with two slots, whose ServerApps execute when the test calls ``serve``. It is noon."""

    def __init__(self, folder):
        self.time = at_noon()
        super().__init__(folder)
        self.at_s = NOON_S
        self.new_controller()
        self.sites, self.reports = {name: SimulatedSite() for name in ("berlin", "lyon", "oslo")}, {}
        with self.store.write() as session:
            session.add_all(control_planes.a_site(name, now_s=NOON_S + 100 * DAY_S, report="") for name in self.sites)

    @property
    def at_s(self):
        return self.time.clock.wall()

    @at_s.setter
    def at_s(self, value):
        self.time.now_s = value - self.time.wall_offset_s

    def new_controller(self):
        super().new_controller(max_concurrent_runs=2)

    def set_site(self, name, **columns):
        with self.store.write() as session:
            session.execute(update(Site).where(Site.id == name).values(**columns))

    def set_window(self, name, window, *, is_reported=True):
        self.sites[name].fail = allows(self.time, *window) if window else lambda request: None
        hours = None
        if window and is_reported:
            starts = (NOON_S + (window[0] - 12) * HOUR_S + day * DAY_S for day in range(-1, 9))
            hours = tuple((start, start + (window[1] - window[0]) % 24 * HOUR_S) for start in starts)
        self.set_site(name, report=SiteReport(hours=hours).to_json())

    def set_pending(self, name, is_pending, **report):
        refusal = Failure(
            code="refused",
            reason=f"{PENDING} of study 0a1b",
            until_s=self.at_s + 10,
            cause=Cause.APPROVAL,
            study="0a1b",
        )
        self.sites[name].fail = lambda request: refusal if is_pending else None
        report = {"has_approvals": True, "pending_studies": ("0a1b",) * is_pending, **report}
        self.set_site(name, report=SiteReport(**report).to_json())

    def submit(self, *sites, project="default", rounds=2, **round_):
        tables = {"secagg": False, "task": {"name": "digits"}, "run": {"name": "trial", "rounds": rounds, "seed": 1}}
        tables["round"] = {"sites": list(sites), "min_online": len(sites), **round_}
        return self.actions.runs.submit(ADA, tables, project=project)

    def active(self):
        with self.store.read() as session:
            return list(session.scalars(select(Run.name).where(Run.state.in_(ACTIVE)).order_by(Run.number)))

    def serve(self, *names):
        """Start queued runs, execute these or all ServerApps until they exit, and let the controller notice."""
        self.tick()
        for name in names or self.active():
            directory = self.centre.home.runs / name
            config, sites = RunConfig.from_dict(load_config(directory)), SiteSimulator(self.sites, self.time)
            try:
                with Journal(directory, clock=self.time.clock) as journal:
                    engine_for(config.kind)(journal, config, sites, create_aggregator(config.strategy)).run()
            except TooFewSitesError:
                pass
            self.superlink.finish(int(self.run(name).flower_run), "completed")
        self.tick()

    def advance_to(self, hour):
        self.at_s = NOON_S + (hour - 12) * HOUR_S

    def queue(self, visible=None):
        with self.store.read() as session:
            return [
                (entry.place, entry.row.name, entry.reason)
                for entry in queue.queue(session, self.at_s, visible=visible)
            ]

    def journal(self, name):
        return self.centre.home.runs / name


@pytest.fixture
def fleet(tmp_path):
    made = Fleet(tmp_path)
    made.set_window("berlin", NIGHT)
    yield made
    made.centre.close()


def test_a_run_that_waits_for_the_night_has_no_slot_or_process_and_is_no_warning(fleet):
    waiting = [fleet.submit("berlin") for _ in range(3)]
    fleet.serve()
    fleet.serve()
    assert (fleet.active(), fleet.superlink.alive()) == ([], [])
    assert fleet.queue() == [(0, name, NIGHTS) for name in waiting]
    with fleet.store.read() as session:
        row, found = runs.run(session, fleet.at_s, waiting[0]).row, status(session, fleet.at_s)
    assert (row.state, row.condition, row.level, row.words) == ("queued", "waiting_for_hours", "idle", NIGHTS)
    assert {(problem.level, problem.until_s) for problem in found.troubles if problem.is_of_run} <= {
        ("idle", NOON_S + 10 * HOUR_S)
    }
    facts = gather(fleet.journal(waiting[0]))
    assert (facts.condition.name, facts.run.reason[-9:]) == ("waiting_for_hours", "22:00 UTC")
    other = fleet.submit("oslo")
    fleet.serve()
    assert fleet.run(other).state == "completed"


def test_at_night_runs_continue_in_fair_share_order_within_the_slots_and_the_wait_is_free(fleet):
    first = [fleet.submit("berlin", project="xray") for _ in range(4)]
    second = fleet.submit("berlin", project="sepsis")
    for _ in range(3):
        fleet.serve()
    fleet.advance_to(21.9)
    fleet.new_controller()
    fleet.tick(5)
    assert fleet.active() == []
    fleet.advance_to(22)
    fleet.tick(3)
    assert fleet.active() == [first[0], second]
    assert fleet.queue({"xray"}) == [
        (place, name, f"waiting for a slot; in use by {first[0]} and 1 run of another project")
        for place, name in enumerate(first[1:], 1)
    ]
    for _ in range(3):
        fleet.serve()
    for name in (*first, second):
        run = fleet.run(name)
        assert (run.state, run.rounds_done, run.lives, run.suspensions, run.wait) == ("completed", 2, 1, 1, "")
        assert not happened(fleet.journal(name), events.ReplyFailed)
    with fleet.store.read() as session:
        assert sum(use.to_s - use.from_s for use in session.scalars(select(Use))) < 600


@pytest.mark.parametrize(("rounds", "seconds_left"), [(12, 14.0), (1, 5.5)], ids=["round", "last evaluation"])
def test_a_window_that_closes_during_a_run_loses_no_round(fleet, rounds, seconds_left):
    fleet.set_window("berlin", (3.0, 12.0 + seconds_left / HOUR_S - 0.75 / HOUR_S))
    name = fleet.submit("berlin", rounds=rounds, attempts=1)
    fleet.serve()
    assert fleet.queue() == [(0, name, "waits for the training window of berlin until 6 Jan 03:00")]
    assert fleet.run(name).rounds_done
    fleet.set_window("berlin", (3.0, 12.0))
    fleet.advance_to(27)
    fleet.serve()
    state = load_state(fleet.journal(name))
    assert (state.status, len(happened(fleet.journal(name), events.RoundCommitted))) == ("completed", rounds)
    assert state.rounds[rounds].evaluated["sites"].sites == 1


def test_a_run_waits_until_enough_windows_are_open_even_those_of_sites_that_were_not_asked(fleet):
    fleet.set_window("lyon", (23.0, 5.0))
    name = fleet.submit("berlin", "lyon")
    fleet.serve()
    assert fleet.queue() == [(0, name, "waits for the training window of berlin and lyon until 23:00")]
    fleet.advance_to(23)
    fleet.serve()
    assert (fleet.run(name).state, fleet.run(name).suspensions) == ("completed", 1)


def test_a_round_that_stays_open_releases_the_slot_between_windows_and_keeps_its_updates(fleet):
    name = fleet.submit("berlin", "oslo", rounds=1, open_for_s=DAY_S)
    fleet.serve()
    assert fleet.queue() == [(0, name, NIGHTS)]
    fleet.advance_to(22)
    fleet.serve()
    entry = load_state(fleet.journal(name)).rounds[1]
    assert (len(entry.opened), entry.closed.survivors) == (1, ("berlin", "oslo"))
    assert [request.phase for request in fleet.sites["oslo"].asked].count("train") == 1


def test_a_changed_window_is_noticed_at_the_next_tick(fleet):
    name = fleet.submit("berlin")
    fleet.serve()
    fleet.set_window("berlin", (23.0, 6.0))
    fleet.tick()
    assert fleet.queue() == [(0, name, NIGHTS.replace("22:00", "23:00"))]
    fleet.set_window("berlin", None)
    fleet.serve()
    assert (fleet.run(name).state, when(fleet.journal(name), events.RunEnded)) == ("completed", ["12:00"])


def test_a_site_whose_report_contradicts_its_refusals_causes_few_restarts(fleet):
    fleet.set_window("berlin", NIGHT, is_reported=False)
    name = fleet.submit("berlin")
    while fleet.at_s < NOON_S + 2 * HOUR_S:
        fleet.serve()
        fleet.at_s += 400
    assert 2 <= fleet.run(name).suspensions <= 7
    fleet.advance_to(22)
    fleet.serve()
    assert fleet.run(name).state == "completed"


def test_a_run_that_waits_for_approval_continues_at_the_next_tick_after_the_decision(fleet):
    fleet.set_pending("lyon", True)
    name = fleet.submit("lyon")
    fleet.serve()
    fleet.tick(10, every_s=HOUR_S)
    assert (fleet.queue(), fleet.run(name).suspensions) == ([(0, name, "waiting for approval by lyon")], 1)
    with fleet.store.read() as session:
        (problem,) = (problem for problem in status(session, fleet.at_s).troubles if problem.is_of_run)
    assert (problem.kind, problem.level, problem.since_s) == ("run_waits", "warn", pytest.approx(NOON_S, abs=30))
    fleet.set_pending("lyon", False)
    fleet.serve()
    assert fleet.run(name).state == "completed"


def test_a_site_that_connects_while_another_owner_decides_is_asked_at_once(fleet, monkeypatch):
    monkeypatch.setattr(SiteSimulator, "with_approvals", lambda _: ("lyon", "oslo"), raising=False)
    fleet.set_pending("lyon", True)
    fleet.set_pending("oslo", True)
    fleet.sites["oslo"].online = False
    fleet.set_site("oslo", disconnected_s=NOON_S)
    name = fleet.submit("lyon", "oslo")
    fleet.serve()
    assert list(load_state(fleet.journal(name)).suspended.reasons) == ["lyon"]
    fleet.sites["oslo"].online = True
    fleet.set_site("oslo", disconnected_s=None)
    fleet.serve()
    assert list(load_state(fleet.journal(name)).suspended.reasons) == ["lyon", "oslo"]
    fleet.tick(10, every_s=HOUR_S)
    assert fleet.active() == []
    assert fleet.run(name).suspensions == 2


@pytest.mark.parametrize("cause", ["approval", "training_window", "sites"])
def test_restarts_do_not_extend_wait_s_and_a_resume_starts_it_again(fleet, cause):
    def block():
        if cause == "approval":
            fleet.set_pending("berlin", True, pending_studies=None)  # so that the run is resumed in vain
        elif cause == "training_window":
            fleet.set_window("berlin", NIGHT, is_reported=False)
        fleet.sites["berlin"].online = cause != "sites"

    block()
    limits = {"wait_s": HOUR_S} if cause == "sites" else {"owner_wait_s": HOUR_S, "wait_s": 10.0}
    name = fleet.submit("berlin", **limits)
    for attempt in (1, 2):
        began_s = fleet.at_s
        while fleet.run(name).state != "failed":
            fleet.at_s += 400
            fleet.serve()
        assert HOUR_S <= fleet.at_s - began_s < HOUR_S + 600
        assert fleet.run(name).suspensions >= 3 * attempt
        fleet.actions.runs.resume(ADA, name)


def test_a_run_waits_for_an_offline_site_without_a_slot(fleet):
    fleet.sites["lyon"].online = False
    fleet.set_site("lyon", disconnected_s=NOON_S)
    name = fleet.submit("lyon", "oslo")
    fleet.serve()
    fleet.tick(10)
    assert fleet.queue() == [(0, name, "waits for enough sites since 12:01 until 12:05; lyon is offline")]
    fleet.sites["lyon"].online = True
    fleet.set_site("lyon", disconnected_s=None)
    fleet.serve()
    assert fleet.run(name).state == "completed"


def test_an_outdated_site_is_named_by_a_new_run_and_awaited_by_an_accepted_one(fleet):
    name = fleet.submit("lyon", "oslo")
    fleet.sites["lyon"].online = False  # the gateway takes its node offline, while the site stays connected
    fleet.set_site("lyon", report='{"version":1,"facts":{"fedfleet":"0.5.0"}}')
    for round_ in ({"sites": ["lyon", "oslo"]}, {}):
        with pytest.raises(ConfigError, match=r"^lyon needs an upgrade") as refusal:
            fleet.actions.runs.submit(ADA, {"secagg": False, "task": {"name": "digits"}, "round": round_})
        assert "fl fleet apply" in refusal.value.hint
    fleet.serve()
    fleet.new_controller()
    fleet.tick(10)
    assert fleet.queue() == [(0, name, "waits for enough sites since 12:01 until 12:05; lyon needs an upgrade")]
    assert fleet.active() == []

    with fleet.store.write() as session:
        site_revisions.state(session.scalars(select(Site).where(Site.id == "lyon")).one(), REVISION, "0.5.0")
    fleet.sites["lyon"].online = True
    fleet.serve()
    assert fleet.run(name).state == "completed"


def test_a_run_that_gives_up_on_an_outdated_site_names_it_and_resumes_after_its_upgrade(fleet):
    name = fleet.submit("lyon", "oslo")
    fleet.sites["lyon"].online = False
    fleet.set_site("lyon", report='{"version":1,"facts":{"fedfleet":"0.5.0"}}')
    fleet.serve()
    fleet.tick(400)
    fleet.serve()
    run = fleet.run(name)
    assert run.state == "failed"
    assert run.reason.endswith("; lyon needs an upgrade")
    awaited_approval = RunSummary(failure_codes=("refused",))
    assert remedy(Cause(run.cause), 0, awaited_approval, is_app=False).first_step == "upgrade those sites"

    with fleet.store.write() as session:
        site_revisions.state(session.scalars(select(Site).where(Site.id == "lyon")).one(), REVISION, "0.5.0")
    fleet.sites["lyon"].online = True
    fleet.actions.runs.resume(ADA, name)
    fleet.serve()
    assert fleet.run(name).state == "completed"


@pytest.mark.parametrize(("action", "state"), [("pause", "paused"), ("stop", "stopped")])
def test_a_suspended_run_can_be_paused_or_stopped_and_resumed_after_its_window_changed(fleet, action, state):
    name = fleet.submit("berlin")
    fleet.serve()
    getattr(fleet.actions.runs, action)(ADA, name)
    fleet.tick()
    assert (fleet.run(name).state, load_state(fleet.journal(name)).status, fleet.queue()) == (state, "stopped", [])
    fleet.set_window("berlin", None)
    fleet.actions.runs.resume(ADA, name)
    for _ in range(3):
        fleet.serve()
    assert (fleet.run(name).state, when(fleet.journal(name), events.RunEnded)[-1]) == ("completed", "12:00")


@pytest.mark.parametrize("is_confirmed_first", [False, True])
def test_suspended_runs_and_apps_continue_after_a_restore_from_a_backup(fleet, tmp_path, is_confirmed_first):
    name = fleet.submit("berlin")
    fleet.serve()
    app = app_runs.submit(fleet)
    fleet.tick()
    with Journal(fleet.journal(app), clock=fleet.time.clock) as journal, pytest.raises(SuspendedError):
        Suspender(journal).suspend(WindowWait(sites=["berlin"], until_s=NOON_S + 10 * HOUR_S, left_s=None))
    fleet.tick()
    assert fleet.queue() == [(0, name, NIGHTS), (0, app, NIGHTS)]
    backup.write(fleet.centre.home, tmp_path / "centre.backup", journals="unfinished")
    fleet.centre.close()

    recovery.restore(tmp_path / "centre.backup", home := Home(tmp_path / "restored"), ADA, suspend=is_confirmed_first)
    fleet.centre = Registrar(home, connect=members.SuperLinkNodes)
    fleet.store, fleet.actions = fleet.centre.registry.store, Actions(fleet.centre, fleet.live)
    fleet.new_controller()
    fleet.tick()
    assert {fleet.run(run).state for run in (name, app)} == {"paused" if is_confirmed_first else "queued"}
    if is_confirmed_first:
        recovery.confirm(fleet.actions, ADA)
    fleet.advance_to(22)
    fleet.serve(name)
    assert (fleet.run(name).state, fleet.run(app).state, fleet.run(app).resume_disabled) == (
        "completed",
        "starting",
        "",
    )
