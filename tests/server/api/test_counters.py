"""Counters start at 0, equal the journals and never fall. A run's last values stay visible."""

import random
import re
import time
from collections import Counter
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.config import Config

from fl.journal import events
from fl.journal.event_log import Journal, read
from server.api.app import create_app
from server.home import Home
from server.registry.sites import Registry, _add_counts
from server.retention.purge import purge
from server.scheduler.ingest import ingest_all
from server.scheduler.transitions import Transitions
from server.settings.access import AccessConfig
from server.store.database import MIGRATIONS
from server.store.tables import Round, Run
from tests.support import control_planes
from tests.support.control_planes import a_reply, a_round, a_run, a_site, scrape
from tests.support.ingest import CONFIG, SITES, a_journal, journal_round, take_all

RUN = "20261126-digits"
OF_RUN = (("project", "default"), ("run", RUN))


@pytest.fixture
def centre(tmp_path):
    """A control plane with a run that has no rounds yet."""
    made = control_planes.create(tmp_path)
    with made.store.write() as session:
        session.add(a_run(rounds_done=0))
    yield made
    made.store.close()


@pytest.fixture
def journal(tmp_path):
    made = Journal.create(tmp_path / RUN, CONFIG, durable=False)
    yield made
    made.close()


def counters(centre):
    samples = scrape(centre).items()
    return {key: value for key, value in samples if re.fullmatch(r"fedfleet_\w+_(total|bucket|sum|count)", key[0])}


def replies(samples, phase, outcome):
    return samples["fedfleet_replies_total", ("outcome", outcome), ("phase", phase)]


def change_run(centre, **columns):
    with centre.store.write() as session:
        session.execute(sa.update(Run).values(**columns))


def restart(centre):
    centre.app = create_app(
        home=Home(centre.folder / "home"),
        store=centre.store,
        actions=centre.actions,
        live=centre.live,
        access=AccessConfig(metrics="anonymous"),
    )
    control_planes.share_routes(centre.app)


def test_counters_start_at_zero_and_equal_the_journal_despite_rollbacks(centre, tmp_path):
    before = counters(centre)
    assert set(before.values()) == {0}
    directory = a_journal(tmp_path)
    chance = random.Random(1)
    take_all(centre.store, directory, at_once=15, fails=lambda: chance.random() < 0.4)
    after = counters(centre)
    assert after.keys() == before.keys()
    logged = [record.event for record in read(directory)]
    counts = Counter(map(type, logged))
    assert after["fedfleet_rounds_total",] == 6
    assert replies(after, "train", "landed") == counts[events.UpdateLanded] > 0
    assert replies(after, "train", "failed") == counts[events.ReplyFailed] > 0
    assert replies(after, "train", "late") == counts[events.ReplyLate] > 0
    assert replies(after, "evaluate", "landed") == replies(after, "evaluate", "missing") == 6
    assert after["fedfleet_reply_errors_total", ("code", "task_failed")] == counts[events.ReplyFailed]
    sizes = [event.size_bytes for event in logged if isinstance(event, events.UpdateLanded)]
    assert after["fedfleet_received_bytes_total",] == sum(sizes)
    assert after["fedfleet_step_seconds_sum", ("step", "fold")] == pytest.approx(0.6)
    assert after["fedfleet_step_seconds_bucket", ("le", "0.1"), ("step", "fold")] == 6


def test_failures_count_before_a_round_commits_and_unknown_codes_add_no_series(centre, journal):
    page = (Path(__file__).parents[3] / "docs/reference/journal.md").read_text()
    table = page.partition("| code | cause |")[2].partition("\n\n")[0]
    documented = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|[^|]+", table, re.MULTILINE)))
    assert len(documented) > 20
    before = counters(centre)
    for code in (*documented, "invented", "invented too"):
        failure = {"code": code, "reason": "", "waited_s": 0.0}
        journal.append(events.ReplyFailed(round=0, attempt=1, phase="initialise", site="north", **failure))
    take_all(centre.store, journal.directory)
    after = counters(centre)
    assert after.keys() == before.keys()
    assert {after["fedfleet_reply_errors_total", ("code", code)] for code in documented} == {1}
    assert after["fedfleet_reply_errors_total", ("code", "other")] == 2


def test_counters_survive_a_second_ingestion_a_deletion_and_a_restart(centre, tmp_path):
    directory = a_journal(tmp_path, rounds=2)
    with centre.store.write() as session:
        run = session.get_one(Run, 1)
        session.add(a_site())
        _add_counts(session, {(1, "77"): (2**40, 20, 3)})
    ingest_all(centre.store, run, directory)
    Transitions(centre.store, centre.live).move(run, "fail")
    before = counters(centre)
    assert before["fedfleet_rounds_total",] == 2
    assert before["fedfleet_run_failures_total",] == 1
    assert before["fedfleet_link_bytes_total", ("way", "up")] == 2**40
    assert run.lines == 0
    ingest_all(centre.store, run, directory)
    change_run(centre, state="deleted")
    assert purge(centre.store, Home(tmp_path / "home"), RUN, time.time())
    Registry(centre.store).forget_sites()
    restart(centre)
    assert counters(centre) == before


def test_no_counter_falls_after_a_late_reply_a_discarded_round_or_a_clock_step(centre, journal):
    journal_round(journal, 1, SITES, random.Random(7))
    take_all(centre.store, journal.directory)
    before = counters(centre)
    journal.append(events.ReplyLate(round=1, phase="evaluate", site=SITES[1]))
    journal.append(events.RoundsDiscarded(last_round=0, with_evaluation=False))
    take_all(centre.store, journal.directory)
    with centre.store.write() as session:
        assert session.get(Round, (1, 1)) is None
        session.add(a_round(1, 1, opened_s=time.time() + 3600))
    journal_round(journal, 1, SITES, random.Random(7))
    take_all(centre.store, journal.directory)
    after = counters(centre)
    assert [key for key in before if after[key] < before[key]] == []
    assert after["fedfleet_rounds_total",] == 2


def test_an_upgraded_store_continues_from_the_totals_of_its_rows(control_plane):
    config = Config()
    config.set_main_option("script_location", str(MIGRATIONS))
    with control_plane.store.write() as session:
        session.add(a_reply(1, 2, "south", outcome="failed", code="invented"))
        session.flush()
        config.attributes["connection"] = session.connection()
        command.downgrade(config, "0011")
        command.upgrade(config, "head")
    samples = counters(control_plane)
    assert samples["fedfleet_rounds_total",] == 1
    assert samples["fedfleet_received_bytes_total",] == 2 * 2048
    assert replies(samples, "train", "landed") == 2
    assert samples["fedfleet_reply_errors_total", ("code", "other")] == 1
    assert samples["fedfleet_link_bytes_total", ("way", "down")] == 8192
    assert samples["fedfleet_step_seconds_sum", ("step", "fold")] == 0.5
    assert samples["fedfleet_step_seconds_bucket", ("le", "0.3"), ("step", "fold")] == 0
    assert samples["fedfleet_step_seconds_bucket", ("le", "1"), ("step", "fold")] == 1


def test_a_run_keeps_its_latest_values_until_an_hour_after_its_end(centre, journal):
    metrics = {f"a_{number}": 0.0 for number in range(30)} | {"accuracy": 0.97}
    for number in range(1, 5):
        journal_round(journal, number, SITES, random.Random(7))
        if number == 1:
            journal.append(events.Evaluated(round=1, at="centre", num_examples=9, sites=0, metrics=metrics))
    take_all(centre.store, journal.directory)
    for state in ("running", "paused", "stopped", "failed", "completed"):
        change_run(centre, state=state)
        samples = scrape(centre)
        assert samples["fedfleet_run_metric", ("metric", "accuracy"), ("place", "centre"), *OF_RUN] == 0.97
        assert samples["fedfleet_run_rounds_done", *OF_RUN] == 4
        for alerting in ("attempts", "idle_seconds", "waits_seconds", "lives"):
            assert ((f"fedfleet_run_{alerting}", *OF_RUN) in samples) == (state == "running")
    change_run(centre, changed_s=time.time() - 3601)
    assert not {"fedfleet_run_metric", "fedfleet_run_rounds_done"} & {key[0] for key in scrape(centre)}


def test_old_runs_add_neither_series_nor_queries_to_a_scrape(centre):
    statements = []
    sa.event.listen(centre.store.engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    def first_scrape():
        restart(centre)
        statements.clear()
        return set(scrape(centre)), len(statements)

    new = first_scrape()
    with centre.store.write() as session:
        for day in range(30, 395):
            state = ("completed", "failed", "stopped")[day % 3]
            session.add(a_run(f"night-{day}", now_s=time.time() - day * 86400, state=state))
    assert first_scrape() == new
    assert statements
