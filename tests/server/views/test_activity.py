"""The status of long rounds at shared sites, from real journals and the gateway's file."""

import asyncio
import contextlib
import dataclasses
import json
import re
import time

import pytest
from sqlalchemy import select, update

from fl.journal import events, live
from fl.journal.event_log import Clock, Journal
from fl.protocol.activity import State
from fl.system.gpu import assigned_gpu
from server import activity, web
from server.client import Client
from server.commands.run import activity as terminal
from server.commands.run import run_client
from server.commands.run.federation import DeployedRun
from server.events.hub import EventHub
from server.notifications.conditions import current_conditions
from server.scheduler.ingest import ingest_all
from server.store.tables import Run, Site
from server.views.site import site_status
from server.views.site.condition import clock
from tests.support import control_planes

SITES = ("berlin", "lyon", "oslo")
OWN_ID = 2**63 + 1
OTHER_ID = 22
HOUR_S = 3600.0


class Centre:
    """A centre with the run ``own``, and the Flower app ``rival`` of another project. Times are seconds ago."""

    def __init__(self, folder, stack, **tables):
        self.now_s = time.time()
        self.plane = control_planes.create(folder)
        stack.callback(self.plane.store.close)
        web.install(self.plane.app)
        self.home = folder / "home"
        self.web = self.plane.client()
        client = Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=self.web._transport)
        self.client = stack.enter_context(client)
        config = {"run": {"name": "own", "rounds": 9, "seed": 1}, "task": {"name": "digits"}, **tables}
        common = {"now_s": self.now_s - 100 * HOUR_S, "rounds_done": 0}
        with self.plane.store.write() as session:
            session.add_all(control_planes.a_site(site, seen_s=self.now_s + HOUR_S) for site in SITES)
            session.add(control_planes.a_run("own", flower_run=str(OWN_ID), config=json.dumps(config), **common))
            session.add(control_planes.a_run("rival", flower_run=str(OTHER_ID), project="xray", kind="app", **common))
        (self.home / "runs").mkdir(exist_ok=True)
        self.ago_s = 100 * HOUR_S
        past = Clock(wall=lambda: self.now_s - self.ago_s)
        self.journal = stack.enter_context(Journal.create(self.home / "runs/own", config, durable=False, clock=past))

    def record(self, ago_s, *happened):
        self.ago_s = ago_s
        for event in happened:
            self.journal.append(event)
        with self.plane.store.read() as session:
            run = session.scalars(select(Run).where(Run.name == "own")).one()
        ingest_all(self.plane.store, run, self.journal.directory)

    def play(self, number, ago_s, took_s, **report):
        self.record(ago_s, opened(number))
        self.record(ago_s - took_s, *(landed(number, site, took_s, **report) for site in SITES), *committed(number))

    def request(self, site, state, ago_s, **fields):
        at_s = self.now_s - ago_s
        started_s = None if state in ("queued", "behind") else at_s
        usual = {"run_id": OWN_ID, "message_type": "train", "submitted_s": at_s, "started_s": started_s}
        return activity.SiteRequest(site=site, state=State(state), since_s=at_s, **usual | fields)

    def report(self, *requests):
        activity.save(self.home, requests, time.time())

    def share_sites(self, ago_s):
        queued = [self.request(site, "queued", ago_s, busy_with=OTHER_ID) for site in SITES]
        working = [self.request(site, "working", ago_s + 1, run_id=OTHER_ID, round=7, fraction=0.4) for site in SITES]
        self.report(*queued, *working)

    def clock(self, ago_s):
        return clock(self.now_s - ago_s, time.time())

    def run(self):
        return self.client.run("own")

    def is_healthy(self):
        return "Everything is healthy" in self.web.get("/").text

    def metric(self, name):
        return float(re.search(rf'fedfleet_run_{name}{{.*"own".*}} (.*)', self.web.get("/metrics").text)[1])


def opened(number, attempt=1):
    plan = {"seed": 1, "online": 3, "cohort": SITES, "wanted": 3, "quorum": 3, "model_digest": "d"}
    return events.RoundOpened(round=number, attempt=attempt, deadline_s=HOUR_S, **plan)


def landed(number, site, waited_s, attempt=1, **report):
    facts = {"digest": "x", "num_examples": 9, "size_bytes": 9, "metrics": {}, "report": report}
    return events.UpdateLanded(round=number, attempt=attempt, site=site, waited_s=waited_s, **facts)


def committed(number, attempt=1):
    yield events.RoundClosed(round=number, attempt=attempt, because="all", survivors=SITES, missing=())
    yield events.RoundCommitted(round=number, model_digest="m", state_digests={}, num_examples=9, metrics={}, fold_s=0)


def abandoned(number):
    return events.RoundAbandoned(round=number, attempt=1, because="the deadline passed", landed=0, quorum=3)


def bars_of(page, row):
    """Return the colour key, position and width of each bar in a row of the timeline."""
    lane = page.partition('<table class="timeline">')[2].partition(f">{row}<")[2].partition("</tr>")[0]
    found = re.findall(r'class="k-(\w+)" d="M([\d.]+) 0h([\d.]+)', lane)
    return [(key, pytest.approx(float(at), abs=15), pytest.approx(float(width), abs=15)) for key, at, width in found]


@pytest.fixture
def make(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda **tables: Centre(tmp_path, stack, **tables)


def test_every_interface_shows_what_each_site_does_since_when_and_how_far_it_is(make, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "300")
    monkeypatch.setattr(terminal, "QUIET_S", 0.0)
    centre = make()
    centre.play(1, 20_000, 9000, queued_s=5000)
    centre.record(4000, opened(2))
    centre.record(1000, landed(2, "oslo", 3000, queued_s=1000))
    earlier = {"submitted_s": centre.now_s - 4000, "started_s": centre.now_s - 3000}
    centre.report(
        centre.request("berlin", "working", 2000, fraction=0.3, **earlier), centre.request("lyon", "working", 2100)
    )
    expected = [
        f"training round 2 since {centre.clock(2100)}, 50 % done (estimate)",  # 2,100 of 9,000 - 5,000 s
        f"training round 2 since {centre.clock(2000)}, 30 % done",
    ]
    lyon, berlin, oslo = centre.run().activity.sites
    assert [lyon.words, berlin.words, oslo.words] == [*expected, f"answered at {centre.clock(1000)}"]
    assert (lyon.fraction, lyon.is_estimate, berlin.fraction, berlin.is_estimate) == (0.5, True, 0.3, False)
    run_client.show(centre.client, "own", as_json=False)
    run = DeployedRun(centre.client, "own")
    for _ in range(2):
        with pytest.raises(TimeoutError):
            run.wait(0)
    page = centre.web.get("/runs/own").text
    fleet = " ".join(row.words.replace(" of own", "") for row in centre.client.fleet().sites.items)
    for text in (*capsys.readouterr(), run._repr_html_(), page, fleet):
        assert [text.count(words) for words in expected] == [1, 1]
    assert bars_of(page, "berlin")[1:] == [("queued", 0, 250), ("starting", 250, 250), ("working", 500, 500)]
    assert bars_of(page, "oslo") == [("answered", 0, 750), ("queued", 0, 250)]
    assert "% done" not in centre.web.get("/runs/own?round=1").text


def test_an_estimate_ignores_resumed_work_never_says_finished_and_ends_when_it_is_wrong(make):
    centre = make()
    centre.play(1, 9000, 1000)
    centre.play(2, 5000, 1, is_resumed=True)
    centre.record(2000, opened(3))
    states = (("berlin", "working", 1050), ("lyon", "working", 2000), ("oslo", "silent", 500))
    centre.report(*(centre.request(*state) for state in states))
    oslo, berlin, lyon = centre.run().activity.sites
    assert (berlin.fraction, lyon.fraction, oslo.fraction) == (0.9, None, None)
    assert lyon.words.endswith("longer than its usual 16 min 40 s")


def secure_round(centre):
    """Play a secure round, and the next one up to the masked updates of its second attempt."""
    each_s = {"berlin": 1000.0, "lyon": 4000.0, "oslo": 100.0}
    centre.record(9000, opened(1))
    centre.record(5000, events.StageClosed(round=1, attempt=1, stage="mask", sites=SITES, each_s=each_s), *committed(1))
    centre.record(2000, opened(2))
    centre.record(1500, abandoned(2), opened(2, 2))
    centre.record(1200, events.StageClosed(round=2, attempt=2, stage="advertise", sites=SITES))
    centre.record(1000, events.StageClosed(round=2, attempt=2, stage="share", sites=SITES))
    stage = live.OpenStage(round=2, attempt=2, stage="mask", answered=1, waiting=["berlin", "lyon"])
    live.save_stage(centre.journal.directory, stage)
    times = {"submitted_s": centre.now_s - 1000, "started_s": centre.now_s - 810}
    centre.report(*(centre.request(site, "working", 700, stage="mask", **times) for site in stage.waiting))


def test_a_secure_round_shows_its_attempts_and_stages_and_estimates_from_each_sites_own_time(make):
    centre = make(secagg={"stage_deadline_s": 120})
    secure_round(centre)
    shown = [(site.state, site.fraction) for site in centre.run().activity.sites]
    assert shown == [("working", 0.8), ("working", 0.2), ("answered", None)]
    assert centre.client.site("oslo").row.words == "idle"
    page = centre.web.get("/runs/own").text
    assert bars_of(page, "Attempt 1") == [("failed", 0, 250)]
    assert bars_of(page, "Attempt 2") == [("folding", 250, 150), ("folding", 400, 100), ("working", 500, 500)]
    assert "key exchange 5 min 00 s, share exchange 3 min 20 s, masked updates " in page
    assert bars_of(page, "oslo")[-1] == ("answered", 250, 750)
    assert "<td>0 B</td>" not in page.partition('class="timeline"')[2].partition("</table>")[0]


@pytest.mark.parametrize("warning", assigned_gpu.WARNINGS)
def test_the_next_step_for_an_unusable_gpu_is_a_test_of_the_gpu(make, warning):
    centre = make()
    centre.record(9500, events.DataChecked(site="oslo", warnings=(warning,)))
    centre.play(1, 9000, 1000)
    page = centre.web.get("/runs/own").text
    assert "To test its GPU" in page
    assert "fl data inspect" not in page


def test_a_run_behind_another_runs_long_task_says_so_and_is_a_problem_until_it_continues(make):
    centre = make()
    centre.play(1, 404, 2)
    centre.play(2, 402, 2)
    centre.record(400, opened(3))
    centre.share_sites(400)
    row = centre.run().row
    assert (row.condition, row.completes_s, row.waits.until_s) == ("running_slowly", None, None)
    assert "waits for berlin, lyon and oslo (busy with another run); round 3 began at" in row.words
    assert centre.client.status().sentence == "Run own is running slowly."
    assert not centre.is_healthy()
    assert centre.metric("idle_seconds") == 0
    sites = {(site.run, site.words) for site in centre.client.fleet().sites.items}
    assert sites == {("rival", f"training round 7 of rival since {centre.clock(401)}, 40 % done")}
    centre.record(0, *(landed(3, site, 400) for site in SITES), *committed(3), opened(4))
    centre.report()
    assert centre.is_healthy()
    assert centre.run().row.completes_s > centre.now_s


def test_the_other_run_is_named_only_to_those_who_may_see_it(make):
    centre = make()
    centre.play(1, 404, 2)
    centre.record(400, opened(2))
    centre.share_sites(400)
    site_status.refresh_stale(centre.plane.store, time.time())
    paths = ["/", "/runs", "/runs/own", "/sites/oslo"]
    paths += [f"/api/v1/{path}" for path in ("status", "runs", "runs/own", "sites", "sites/oslo", "sites?text=rival")]
    users = [(role, projects) for role in ("viewer", "operator") for projects in (["default"], ["default", "xray"])]
    for number, (role, projects) in enumerate([*users, ("admin", ["*"])]):
        user = centre.plane.user(f"user{number}", role, projects)
        may_see = projects != ["default"]
        for path in paths:
            response = user.get(path)
            assert (response.status_code, "rival" in response.text) == (200, may_see), (role, projects, path)
            assert may_see or not re.search("xray|round 7|40 % done", response.text)
        assert user.get("/api/v1/sites?text=rival").json()["found"] == 3 * may_see
    assert "rival" not in str(centre.run().row)  # which notifications and flwr ls show


def test_an_abandoned_attempt_is_shown_at_the_top_until_its_round_closes(make, capsys):
    centre = make()
    centre.record(200, opened(1))
    words = f"attempt 1 of round 1 was abandoned at {centre.clock(80)}: the deadline passed"
    for event in (abandoned(1), opened(1, 2)):
        centre.record(80, event)
        assert words in re.search('<p class="lead">.*', centre.web.get("/runs/own").text)[0]
        assert not centre.is_healthy()
    with pytest.raises(TimeoutError):
        DeployedRun(centre.client, "own").wait(0)
    assert f"warning: {words}" in " ".join(capsys.readouterr().err.split())
    centre.record(0, *(landed(1, site, 80, 2) for site in SITES), *committed(1, 2))
    assert centre.is_healthy()


def test_an_attempt_that_only_met_a_closed_training_window_is_no_problem(make):
    centre = make()
    closed = events.SiteWaits(round=1, attempt=1, phase="train", site="oslo", reason="", until_s=centre.now_s - 10)
    centre.record(9000, opened(1), closed, abandoned(1))
    centre.record(5, opened(1, 2))
    assert centre.run().row.condition == "running"


def test_a_first_round_of_six_hours_is_healthy_and_a_disconnection_counts_from_its_start(make):
    centre = make()
    centre.record(6 * HOUR_S, opened(1))
    centre.report(*(centre.request(site, "working", 6 * HOUR_S) for site in SITES))
    assert centre.is_healthy()
    assert centre.metric("waits_seconds") == 0
    with centre.plane.store.write() as session:
        assert list(current_conditions(session, time.time())) == []
        session.execute(update(Site).where(Site.id == "oslo").values(disconnected_s=centre.now_s - 5))
    row = centre.run().row
    assert (row.condition, row.waits.since_s) == ("waiting_for_sites", centre.now_s - 5)


@pytest.mark.parametrize(
    ("deadline_s", "state", "is_shown"), [("auto", "working", False), ("auto", "silent", True), (3600, "working", True)]
)
def test_only_a_deadline_that_applies_is_shown(make, deadline_s, state, is_shown):
    centre = make(round={"deadline_s": deadline_s})
    centre.record(10, opened(1))
    centre.report(*(centre.request(site, state, 10) for site in SITES))
    assert (" until " in centre.run().row.words) == is_shown


def test_an_automatic_deadline_does_not_appear_in_the_second_before_the_gateway_lists_the_requests(make):
    centre = make()
    centre.record(0, opened(1))
    centre.report()
    assert centre.run().row.waits.until_s is None


def test_a_query_to_a_thousand_sites_lists_a_hundred_and_counts_all(make):
    centre = make(measure={"question": "statistics"})
    working = [centre.request(f"clinic-{number}", "working", 60, message_type="query") for number in range(999)]
    centre.report(*working, centre.request("oslo", "queued", 60, message_type="query"))
    run = centre.run()
    assert run.row.words.endswith("and 997 more (oslo is busy with another run)")
    assert (len(run.activity.sites), run.activity.sites[0].site) == (100, "oslo")
    assert terminal.rows(run.activity)[20:] == [("all 1,000", "1 queued, 999 working")]
    assert centre.web.get("/runs/own").text.count('class="lane"') == 100


def test_without_a_current_file_the_journal_is_shown(make):
    centre = make()
    centre.record(10, opened(1))
    activity.save(centre.home, [centre.request("oslo", "working", 10)], centre.now_s - 60)
    assert centre.run().activity is None
    assert centre.client.site("oslo").row.words == "training round 1 of own"


def test_a_follower_is_quiet_about_short_requests(make):
    centre = make()
    centre.report(centre.request("oslo", "working", 1))
    first = centre.run().activity
    second = dataclasses.replace(first, sites=(dataclasses.replace(first.sites[0], since_s=centre.now_s + 20),))
    follower = terminal.Follower()
    printed = []
    for now_s in range(0, 100, 10):
        follower.update(first if now_s < 20 else second, now_s)
        if follower.due_lines(now_s):
            printed.append(now_s)
    assert printed == [50, 80]


def test_a_follower_gets_heartbeats_while_only_another_run_changes():
    async def follow():
        hub = EventHub()
        async with contextlib.aclosing(hub.watch(lambda change: change.name == "own", heartbeat_s=0.3)) as batches:
            await anext(batches)
            heartbeat = asyncio.ensure_future(anext(batches))
            async with asyncio.timeout(20):
                while not heartbeat.done():
                    hub.publish("round", "rival")
                    await asyncio.sleep(0.01)
            return heartbeat.result()

    assert asyncio.run(follow()).changes == ()
