"""The report, the store and the views give the same account of each request."""

from collections import Counter

import pytest
from sqlalchemy import select

from fl.journal import events
from fl.journal.event_log import Journal
from fl.report.breakdown import Tracker
from fl.report.facts.gather import gather
from server.scheduler import ingest
from server.store.tables import RoundReply, Run
from server.views.run import rounds as views
from tests.support import control_planes, members
from tests.support.ingest import CONFIG
from tests.support.random_journals import KINDS, RandomRun, random_journal

STORED = {"answered": "landed", "failed": "failed", "late": "late"} | dict.fromkeys(
    ("silent", "spare", "dropped"), "missing"
)


@pytest.fixture
def store(tmp_path):
    made = members.make_store(tmp_path / "store.db")
    yield made
    made.close()


def ingest_journal(store, journal, kind):
    config = (journal / "config.json").read_text()
    with store.write() as session:
        session.add(control_planes.a_run("run", kind="app" if kind == "app" else "run", config=config))
    with store.read() as session:
        run = session.get_one(Run, 1)
    ingest.ingest_all(store, run, journal)


def stored_outcome(answer):
    return "waits" if answer.code == "hours" else STORED[answer.outcome]


@pytest.mark.parametrize("kind", KINDS)
def test_the_report_the_store_and_the_views_agree_on_every_request(store, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(ingest, "BATCH_LINES", 37)
    monkeypatch.setattr(views, "REASONS", 9)
    journal = random_journal(tmp_path / "run", kind, seed=1, rounds=40)
    ingest_journal(store, journal, kind)
    with store.read() as session:
        replies = list(session.scalars(select(RoundReply)))
        rows = views.rounds(session, "run").items[::-1]
    assert {reply.outcome for reply in replies} >= {"landed", "failed", "missing", "waits"}
    for entry, row in zip(gather(journal).rounds, rows, strict=True):
        # A request that replaces a dropped update shares its row.
        in_order = sorted(entry.answers, key=lambda answer: answer.outcome != "dropped")
        answers = {(answer.attempt, answer.phase, answer.site): answer for answer in in_order}
        assert {key: stored_outcome(answer) for key, answer in answers.items()} == {
            (reply.attempt, reply.phase.replace("secagg", "train"), reply.site): reply.outcome
            for reply in replies
            if reply.round == entry.number
        }
        final = [
            answer
            for answer in answers.values()
            if answer.phase == "train" and (answer.attempt == row.attempts or answer.outcome == "answered")
        ]
        assert (row.cohort, row.survivors, row.attempts) == (entry.cohort, entry.survivors, len(entry.attempts))
        assert row.outcomes == Counter(map(stored_outcome, final))
        assert row.received_bytes == sum(answer.received_bytes for answer in final)
        unanswered = {answer.outcome for answer in final if stored_outcome(answer) == "missing"}
        if row.because in ("every site had answered", "every site replied"):
            assert "spare" not in unanswered
        labels = {"spare": "not waited for", "silent": "sent no answer"}
        assert {outcome for outcome, label in labels.items() if label in row.why} == unanswered


@pytest.mark.parametrize("batch_lines", [1, 9])
def test_a_late_update_that_arrives_between_rounds_counts_in_the_next(store, tmp_path, monkeypatch, batch_lines):
    monkeypatch.setattr(ingest, "BATCH_LINES", batch_lines)
    at = {"round": 2, "attempt": 1}
    update = RandomRun("plain", 0).update(at, "oslo", late_from=1)
    plan = {"seed": 1, "online": 2, "wanted": 2, "quorum": 1, "deadline_s": 60.0, "model_digest": "d"}
    with Journal.create(tmp_path / "run", CONFIG, durable=False) as journal:
        journal.append(update)
        journal.append(events.RoundOpened(**at, **plan, cohort=("berlin", "oslo")))
    ingest_journal(store, journal.directory, "plain")
    with store.read() as session:
        (row,) = views.rounds(session, "run").items
    assert (row.outcomes, row.received_bytes) == ({"landed": 1, "asked": 1}, update.size_bytes)


def test_an_error_in_the_breakdown_does_not_stop_ingestion(store, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(Tracker, "apply", lambda self, record: 1 / 0)
    journal = random_journal(tmp_path / "run", "plain", seed=1)
    ingest_journal(store, journal, "plain")
    with store.read() as session:
        landed = [row.outcomes.get("landed") for row in views.rounds(session, "run").items[::-1]]
    assert landed == [entry.survivors for entry in gather(journal).rounds]
    assert caplog.text.count("is no longer updated") == 1
