"""The list of problems behind ``fl server status``, the dashboard and notifications."""

import json
import re
import time

import pytest
from sqlalchemy import update

from edge.owner.egress.site_pause import REASON as PAUSED
from fl.causes import Cause
from fl.journal import events
from fl.journal.event_log import Journal, read
from fl.link.report import Refused, SiteReport
from fl.link.waits import GiveUp, Wait
from server.store.tables import Run, Site
from server.views.health import list_problems, status
from server.views.run.waits import waits
from server.views.site.condition import clock
from server.views.site.fleet import fleet, site_rows
from tests.support import control_planes, members
from tests.support.ingest import CONFIG, take_all

SITES = ("berlin", "madrid", "oslo")


@pytest.fixture
def store(tmp_path):
    store = members.make_store(tmp_path / "store.db")
    with store.write() as session:
        session.add_all([control_planes.a_site(name) for name in SITES])
        session.add(control_planes.a_run("20261126-digits", rounds_done=0, changed_s=time.time()))
    yield store
    store.close()


@pytest.fixture
def journal(tmp_path):
    with Journal.create(tmp_path / "20261126-digits", CONFIG, durable=False) as journal:
        yield journal


def play(store, journal, first, last, *, failing=(), silent=()):
    """Journal some rounds with failing sites; a round with silent sites stays open."""
    for number in range(first, last + 1):
        one = {"round": number, "attempt": 1}
        opened = {"seed": 1, "online": 3, "cohort": SITES, "wanted": 3, "quorum": 1, "model_digest": "d"}
        journal.append(events.RoundOpened(**one, **opened, deadline_s=600.0))
        for site in SITES:
            if site in failing:
                failed = {"phase": "train", "code": "task_failed", "reason": "data.csv has no column age"}
                journal.append(events.ReplyFailed(**one, **failed, site=site, waited_s=1.0))
            elif site not in silent:
                facts = {"digest": "x", "num_examples": 9, "size_bytes": 9, "metrics": {}, "report": {}}
                journal.append(events.UpdateLanded(**one, **facts, site=site, waited_s=1.0))
        if silent:
            break
        survivors = tuple(site for site in SITES if site not in failing)
        journal.append(events.RoundClosed(**one, because="all", survivors=survivors, missing=tuple(failing)))
        committed = {"state_digests": {}, "num_examples": 9, "metrics": {}, "fold_s": 0.1}
        journal.append(events.RoundCommitted(round=number, model_digest="m", **committed))
    take_all(store, journal.directory)


def now(store):
    with store.read() as session:
        return status(session, time.time())


def test_a_healthy_federation_has_a_one_sentence_summary(store):
    assert (now(store).sentence, now(store).troubles) == ("Healthy: 3 sites, 1 active run.", ())


def test_a_reply_after_the_end_of_its_run_is_not_a_problem(store):
    with store.write() as session:
        for name, words, cause in (
            ("riga", "the run is over", GiveUp.NOT_NEEDED),
            ("turin", "its file was damaged", GiveUp.FAILED),
        ):
            session.add(
                control_planes.a_site(name, report=SiteReport(given_up=(words,), given_up_causes=(cause,)).to_json())
            )
    (problem,) = now(store).troubles
    assert (problem.subject, problem.cause) == ("turin", "could not deliver: its file was damaged")


def test_a_site_that_fails_in_every_round_is_red_until_it_succeeds(store, journal):
    begun_s = time.time()
    play(store, journal, 1, 1, failing=["berlin"])
    once, run = sorted(now(store).troubles, key=lambda problem: problem.kind)
    assert (run.kind, run.level, run.cause) == ("run_without_sites", "warn", "running without berlin: round 2 of 6")
    assert (once.level, once.count) == ("warn", 1)
    play(store, journal, 2, 10, failing=["berlin"])
    problem, _ = list_problems(store, time.time())
    assert (problem.kind, problem.level, problem.subject, problem.count) == ("failing", "bad", "berlin", 10)
    assert problem.since_s == pytest.approx(begun_s, abs=5)
    since = clock(problem.since_s, time.time())
    assert problem.cause == (
        f"failed 10 times since {since}, last in round 10 of 20261126-digits: data.csv has no column age"
    )
    assert problem.command == "at the site: fl site status"
    assert now(store).sentence == f"1 site is failing since {since}, run 20261126-digits is running without berlin."
    with store.read() as session:
        assert fleet(session, time.time()).levels == {"bad": 1, "good": 2}
    play(store, journal, 11, 11)
    assert now(store).troubles == ()


def test_a_run_reports_the_sites_it_waits_for_and_its_deadline(store, journal):
    play(store, journal, 1, 1, silent=["berlin"])
    found = now(store)
    (run,) = found.runs
    until = clock(run.waits.until_s, time.time())
    assert run.words == f"round 1 of 6, 2 of 3 sites answered, waits for berlin until {until}"
    assert (run.waits.sites, run.waits.is_held_up, found.troubles) == (("berlin",), False, ())  # it still trains

    with store.write() as session:
        session.merge(control_planes.a_site("berlin", number=1, seen_s=time.time() - 600))
    found = now(store)
    assert [(one.kind, one.subject) for one in found.troubles] == [("away", "berlin"), ("run_waits", "20261126-digits")]
    since = clock(found.troubles[0].since_s, time.time())
    assert found.sentence == f"1 site is offline since {since}, run 20261126-digits waits for berlin until {until}."


def change(store, journal, *happened, offline=()):
    """Journal events, set which sites are offline, and return the run."""
    for event in happened:
        journal.append(event)
    take_all(store, journal.directory)
    with store.write() as session:
        for site in SITES:
            disconnected_s = time.time() if site in offline else None
            session.execute(update(Site).where(Site.id == site).values(disconnected_s=disconnected_s))
    return now(store).runs[0]


def attempt(number):
    plan = {"seed": 1, "online": 3, "cohort": SITES, "wanted": 3, "quorum": 3, "model_digest": "d"}
    return events.RoundOpened(round=1, attempt=number, **plan, deadline_s=600.0)


def test_a_run_waits_as_soon_as_too_few_sites_remain_and_a_site_that_works_again_is_not_missing(store, journal):
    with store.write() as session:
        session.execute(update(Run).values(config=json.dumps({"round": {"quorum": 3}})))
    assert change(store, journal, attempt(1)).condition == "running"
    assert change(store, journal, offline=["oslo"]).condition == "waiting_for_sites"  # while the others still train
    lost = events.ReplyFailed(round=1, attempt=1, phase="train", site="oslo", code="site_lost", reason="", waited_s=1.0)
    assert change(store, journal, lost, offline=["oslo"]).condition == "waiting_for_sites"
    abandoned = events.RoundAbandoned(round=1, attempt=1, because="", landed=0, quorum=3)
    run = change(store, journal, abandoned, offline=["oslo"])
    assert run.condition == "waiting_for_sites"
    assert run.waits.until_s - run.waits.since_s == pytest.approx(8 * 86_400, abs=3e-4)
    assert run.waits.since_s <= time.time()
    run = change(store, journal, attempt(2))
    assert (run.condition, run.missing_sites) == ("retrying", ())


def test_an_analysis_waits_for_any_site_of_its_first_sum(store, journal):
    with store.write() as session:
        session.execute(update(Run).values(config=json.dumps({"task": {"name": "glm"}, "analysis": {}})))
    first = events.SumRecorded(workflow="fit", step=1, query_digest="q", survivors=SITES, digest="d")
    assert change(store, journal, first).condition == "running"
    assert change(store, journal, offline=["oslo"]).condition == "waiting_for_sites"


@pytest.mark.parametrize("lost_after_s", [-5, 20])
def test_an_analysis_waits_from_its_last_sum_or_from_the_later_loss_of_a_site(store, journal, lost_after_s):
    config = json.dumps({"task": {"name": "glm"}, "analysis": {}})
    with store.write() as session:
        session.execute(update(Run).values(config=config, changed_s=time.time() - 180))
    change(store, journal, events.SumRecorded(workflow="fit", step=1, query_digest="q", survivors=SITES, digest="d"))
    summed_s = read(journal.directory)[-1].time.timestamp()
    with store.write() as session:
        session.execute(update(Site).values(seen_s=summed_s + 25))
        session.execute(update(Site).where(Site.id == "oslo").values(disconnected_s=summed_s + lost_after_s))
    with store.read() as session:
        (wait,) = waits(session, summed_s + 25, session.query(Run).all()).values()
    since_s = summed_s + max(0, lost_after_s)
    assert (wait.since_s, wait.until_s) == (since_s, since_s + 8 * 86_400)


def test_a_transfer_that_the_owners_limits_delay_is_shown_with_its_end(store, journal):
    play(store, journal, 1, 1, silent=["berlin"])
    ends_s = time.time() + 3 * 86_400
    report = SiteReport(
        waits_for="the owner's limits: today's limits.mib_per_day is spent", wait=Wait.LIMITS, transfer_ends_s=ends_s
    )
    with store.write() as session:
        for site in ("berlin", "oslo"):  # the run does not wait for oslo
            session.execute(update(Site).where(Site.id == site).values(report=report.to_json()))
    (run,), until = now(store).runs, clock(ends_s, time.time())
    assert run.waits.transfer_words == f"the owner's limits at berlin delay the transfer until at least {until} UTC"
    assert run.words.endswith(f"; {run.waits.transfer_words}")
    with store.read() as session:
        said = site_rows(session, time.time())[0].words
    assert said.endswith(f"limits until at least {until}; paused: today's limits.mib_per_day is spent")


def test_waiting_for_training_windows_is_not_a_failure(store, journal):
    until_s = time.time() + 7200
    one = {"round": 1, "attempt": 1}
    opened = {"seed": 1, "online": 3, "cohort": SITES, "wanted": 3, "quorum": 1, "model_digest": "d"}
    journal.append(events.RoundOpened(**one, **opened, deadline_s=600.0))
    for site in SITES:
        journal.append(events.SiteWaits(**one, phase="train", site=site, reason="at night only", until_s=until_s))
    journal.append(events.RoundAbandoned(**one, because="hours", landed=0, quorum=1))
    take_all(store, journal.directory)
    found = now(store)
    until = clock(until_s, time.time())
    words = f"waits for the training window of berlin, madrid and oslo until {until}"
    assert (found.runs[0].waits.words, found.runs[0].waits.until_s) == (words, pytest.approx(until_s, abs=1))
    assert [(one.kind, one.level) for one in found.troubles] == [("run_waits", "idle")]
    assert found.levels == {"good": 3}


def test_a_paused_site_is_a_wait_for_its_owner_without_an_end(store, journal):
    one = {"round": 1, "attempt": 1}
    opened = {"seed": 1, "online": 3, "cohort": SITES, "wanted": 3, "quorum": 3, "model_digest": "d"}
    journal.append(events.RoundOpened(**one, **opened, deadline_s=600.0))
    for site in SITES:
        journal.append(
            events.SiteWaits(
                **one, phase="train", site=site, reason=PAUSED, cause=Cause.OWNER, until_s=time.time() + 60
            )
        )
    journal.append(events.RoundAbandoned(**one, because="hours", landed=0, quorum=3))
    take_all(store, journal.directory)
    (run,) = now(store).runs
    assert (run.waits.words, run.waits.until_s) == (f"waits for the owner of berlin, madrid and oslo: {PAUSED}", None)


def test_a_failed_run_is_a_problem_until_a_later_one_with_its_title_completes(store):
    now_s = time.time()
    with store.write() as session:
        session.add(
            control_planes.a_run("first", state="failed", reason="too few sites", changed_s=now_s - 60, project="p")
        )
    (problem,) = now(store).troubles
    assert (problem.kind, problem.command) == ("run_failed", "fl run resume first")
    assert "run first failed after 1 of 3 rounds" in now(store).sentence.lower()
    with store.write() as session:
        session.add(control_planes.a_run("second", state="completed", finished_s=now_s, project="p"))
    assert now(store).troubles == ()


def test_the_status_hides_runs_of_other_projects(store, journal):
    play(store, journal, 1, 2, failing=["berlin"])
    with store.read() as session:
        found = status(session, time.time(), visible=["radiology"])
    assert found.runs == ()
    assert "digits" not in str(found)
    assert "column" not in str(found)


def test_a_thousand_offline_sites_give_one_sentence_and_a_hundred_rows(store):
    with store.write() as session:
        session.add_all([control_planes.a_site(f"clinic-{number}", seen_s=1.0) for number in range(1000)])
    found = now(store)
    assert found.sentence.startswith("1,000 sites are offline since ")
    assert (len(found.troubles), found.more) == (100, 900)


def test_sites_that_went_offline_together_are_one_row_with_their_own_time(store):
    at_s = time.time() - 600
    with store.write() as session:
        session.add(control_planes.a_site("yesterday", seen_s=at_s - 86_400))
        session.add_all([control_planes.a_site(f"clinic-{n:03}", seen_s=at_s + n / 4) for n in range(121)])
    found = now(store)
    assert found.sentence == "122 sites are offline."
    outage, single = found.grouped
    assert (outage.subject, outage.sites, outage.since_s) == ("121 sites", 121, at_s)
    when = clock(at_s, time.time())
    assert outage.cause == f"went offline at {when}: clinic-000, clinic-001, clinic-002 and 118 more"
    assert "gateway" in outage.command
    assert single.subject == "yesterday"


def test_sites_that_fail_alike_are_one_row(store, journal):
    play(store, journal, 1, 2, failing=SITES)
    (row,) = (problem for problem in now(store).grouped if not problem.is_of_run)
    assert (row.subject, row.kind, row.level) == ("3 sites", "failing", "bad")
    assert row.cause.startswith("are failing: berlin, madrid, oslo; berlin: failed 2 times")


def test_the_summary_also_counts_sites_that_are_not_listed(store, journal):
    with store.write() as session:
        session.add_all([control_planes.a_site(f"away-{number}", seen_s=1.0) for number in range(3)])
        session.add(control_planes.a_site("turin", report=SiteReport(given_up=("its file was damaged",)).to_json()))
    play(store, journal, 1, 5, failing=["oslo"])
    with store.read() as session:
        found = status(session, time.time(), most=2)
    assert {problem.kind for problem in found.troubles} == {"away", "run_without_sites"}
    assert found.sentence.startswith("3 sites are offline")
    assert re.search(r", 1 is failing since \d\d:\d\d, 1 has a warning, ", found.sentence)


@pytest.mark.parametrize(
    ("settings", "is_waiting"),
    [({}, False), ({"min_online": 4}, True), ({"sites": ["oslo", "lyon"]}, True), ({"quorum": 4}, True)],
)
def test_a_run_without_an_open_round_waits_for_sites_only_if_too_few_are_online(store, settings, is_waiting):
    with store.write() as session:
        session.add(control_planes.a_site("lyon", seen_s=1.0))
        session.execute(update(Run).values(changed_s=time.time() - 100, config=json.dumps({"round": settings})))
    with store.read() as session:
        (run,) = status(session, time.time()).runs
    assert (run.condition, run.level) == (("waiting_for_sites", "warn") if is_waiting else ("running", "good"))


def test_the_advice_for_sites_that_refuse_alike_names_none_of_them(store):
    report = SiteReport(refused=(Refused(reason="no such app", count=2, last_s=time.time(), run_id=7),))
    with store.write() as session:
        session.execute(update(Site).values(report=report.to_json()))
    (row,) = (problem for problem in now(store).grouped if not problem.is_of_run)
    assert row.command == "fl server site show ID, and ask its owner"
