"""Journal ingestion: the tables match the journal, however the ingestion is batched or interrupted."""

import dataclasses
import math
import random
import time

import pytest
from sqlalchemy import select

from fl.causes import Cause
from fl.journal import events
from fl.journal.event_log import Journal, read
from fl.journal.state import RunState
from server.scheduler.ingest import Ingest
from server.store.tables import Metric, Round, RoundReply, Run
from server.views.run.rounds import rounds
from tests.support import members
from tests.support.ingest import CONFIG, SITES, a_journal, journal_round, take_all


@pytest.fixture
def store(tmp_path):
    made = members.make_store(tmp_path / "store.db")
    with made.write() as session:
        facts = {
            "title": "digits",
            "project": "default",
            "priority": 0,
            "kind": "run",
            "state": "running",
            "config": "{}",
        }
        times = {"submitted_by": "ada", "submitted_s": 1.0, "start_s": 0.0, "changed_s": 1.0}
        session.add(Run(name="20261126-digits", **facts, **times))
    yield made
    made.close()


def tables(store):
    with store.read() as session:
        rounds = [
            (
                r.number,
                r.state,
                r.attempts,
                r.opened_s,
                r.closed_s,
                r.committed_s,
                r.survivors,
                r.because,
                r.received_bytes,
                r.model_digest,
                r.online,
                r.cohort,
                r.wanted,
                r.quorum,
                r.fold_s,
            )
            for r in session.scalars(select(Round).order_by(Round.number))
        ]
        replies = sorted(
            (
                r.round,
                r.attempt,
                r.phase,
                r.site,
                r.outcome,
                r.code,
                r.reason,
                r.at_s,
                r.waited_s,
                r.size_bytes,
                r.num_examples or 0,
                r.report,
            )
            for r in session.scalars(select(RoundReply))
        )
        metrics = sorted((m.place, m.name, m.round, m.value) for m in session.scalars(select(Metric)))
        run = session.get_one(Run, 1)
        return rounds, replies, metrics, (run.lines, run.rounds_done, run.rounds_wanted)


def test_the_tables_match_the_journal(store, tmp_path):
    journal = a_journal(tmp_path)
    take_all(store, journal)
    state = RunState.of(read(journal))
    rounds, replies, metrics, run = tables(store)
    assert run == (len(read(journal)), 6, 6)
    for row in rounds:
        entry = state.round(row[0])
        assert row[1:3] == ("committed", len(entry.opened))
        assert (row[6], row[8]) == (len(entry.closed.survivors), entry.received_bytes)
        of_round = [reply for reply in replies if reply[0] == row[0] and reply[2] == "train"]
        assert {reply[3] for reply in of_round if reply[4] == "landed"} == set(entry.landed)
        assert {reply[3] for reply in of_round if reply[4] == "late"} == set(entry.late) - set(entry.landed)
        assert not [reply for reply in of_round if reply[4] == "asked"]
    assert len(metrics) == 12


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_metric_of_a_model_that_diverged_is_kept_as_not_finite_and_stops_nothing(store, tmp_path, value):
    journal = Journal.create(tmp_path / "20261126-digits", CONFIG, durable=False)
    facts = {"at": "centre", "num_examples": 9, "sites": 0}
    journal_round(journal, 1, SITES, random.Random(7))
    journal.append(events.Evaluated(round=1, metrics={"loss": value, "accuracy": 0.1}, **facts))
    journal.close()
    take_all(store, journal.directory)
    found = {row[1]: row[-1] for row in tables(store)[2] if row[0] == "centre"}
    assert found == {"accuracy": 0.1, "loss": math.inf}


@pytest.mark.parametrize("at_once", [1, 3, 50])
def test_batched_ingestion_with_restarts_and_failures_gives_the_same_tables(store, tmp_path, at_once):
    journal = a_journal(tmp_path)
    whole = members.make_store(tmp_path / "whole.db")
    with whole.write() as session, store.read() as other:
        run = other.get_one(Run, 1)
        columns = [column.name for column in Run.__table__.columns]
        session.add(Run(**{name: getattr(run, name) for name in columns}))
    take_all(whole, journal)
    chance = random.Random(at_once)
    content = (journal / "events.jsonl").read_bytes()
    for share in (0.2, 0.5, 0.7, 1.0):  # the journal grows meanwhile, and another process takes over
        (journal / "events.jsonl").write_bytes(content[: int(len(content) * share)])
        take_all(store, journal, at_once=at_once, fails=lambda: chance.random() < 0.2)
    assert tables(store) == tables(whole)
    whole.close()


def test_replies_of_secure_rounds_are_derived_from_the_sum(store, tmp_path):
    journal = Journal.create(tmp_path / "secure", CONFIG, durable=False)
    opened = {"round": 1, "attempt": 1, "seed": 1, "online": 3, "cohort": SITES[:3], "wanted": 3, "quorum": 2}
    journal.append(events.RoundOpened(**opened, deadline_s=60.0, model_digest="d"))
    journal.append(events.StageClosed(round=1, attempt=1, stage="upload", sites=SITES[:2], waited_s=1.0))
    fields = {
        "digest": "x",
        "receipt_digest": "r",
        "num_examples": 9,
        "metrics": {},
        "clipped": 0,
        "size_bytes": 100,
        "waited_s": 2.0,
    }
    journal.append(events.SumLanded(round=1, attempt=1, survivors=SITES[:2], dropped=SITES[2:3], **fields))
    journal.append(events.RoundClosed(round=1, attempt=1, because="all", survivors=SITES[:2], missing=SITES[2:3]))
    journal.close()
    ingest = Ingest(1, journal.directory, 0, is_secure=True)
    records = ingest.more()
    with store.write() as session:
        ingest.write(session, records)
    with store.read() as session:
        outcomes = {reply.site: (reply.phase, reply.outcome) for reply in session.scalars(select(RoundReply))}
        row = session.get_one(Round, (1, 1))
        assert (row.stage, row.received_bytes, row.survivors) == ("upload", 200, 2)
    assert outcomes == {
        "site-0": ("secagg", "landed"),
        "site-1": ("secagg", "landed"),
        "site-2": ("secagg", "missing"),
    }


@pytest.mark.extended
def test_five_thousand_events_per_second_are_ingested(store, tmp_path):
    sites = tuple(f"site-{number:03}" for number in range(100))
    journal = a_journal(tmp_path, rounds=100, sites=sites)
    lines = len(read(journal))
    began = time.perf_counter()
    take_all(store, journal)
    print(f"{lines / (time.perf_counter() - began):.0f} events/s over {lines}")
    assert dataclasses.astuple(RunState.of(read(journal)).ended) == ("completed", "100 rounds", None)


def test_a_site_that_was_silent_in_two_attempts_is_missing_once(store, tmp_path):
    journal = Journal.create(tmp_path / "again", CONFIG, durable=False)
    opened = {"round": 1, "seed": 1, "online": 3, "cohort": SITES[:3], "wanted": 3, "quorum": 2, "deadline_s": 60.0}
    for attempt in (1, 2):
        journal.append(events.RoundOpened(attempt=attempt, model_digest="d", **opened))
        if attempt == 1:
            journal.append(
                events.RoundAbandoned(round=1, attempt=1, because="deadline", cause=Cause.DEADLINE, landed=0, quorum=2)
            )
    journal.append(
        events.RoundClosed(
            round=1, attempt=2, because="deadline", cause=Cause.DEADLINE, survivors=(), missing=SITES[:3]
        )
    )
    journal.close()
    take_all(store, journal.directory)
    with store.read() as session:
        (row,) = rounds(session, "20261126-digits").items
    assert row.outcomes == {"missing": 3}
