"""Generate journals with failures and retries, and ingest them into a store."""

import random

from fl.causes import Cause
from fl.journal import events
from fl.journal.event_log import Journal
from server.scheduler.ingest import Ingest
from server.store.tables import Run

CONFIG = {"run": {"name": "digits", "rounds": 6, "seed": 1}}
SITES = tuple(f"site-{number}" for number in range(7))


def a_journal(folder, *, rounds=6, sites=SITES, seed=7):
    """Write a journal with received, failed, late and missing updates, in which some rounds need two attempts."""
    chance = random.Random(seed)
    journal = Journal.create(folder / "20261126-digits", CONFIG, durable=False)
    journal.append(events.RunStarted(pid=1, host="h"))
    for number in range(1, rounds + 1):
        journal_round(journal, number, sites, chance)
    journal.append(events.RunEnded(status="completed", reason=f"{rounds} rounds"))
    journal.close()
    return journal.directory


def journal_round(journal, number, sites, chance):
    landed = set()
    for attempt in (1, 2):
        opened = {
            "round": number,
            "attempt": attempt,
            "seed": 1,
            "online": len(sites),
            "cohort": sites,
            "wanted": 5,
            "quorum": 3,
        }
        journal.append(events.RoundOpened(**opened, deadline_s=60.0, model_digest="d"))
        answering = [site for site in sites if site not in landed]
        for site in chance.sample(answering, len(answering) // (3 - attempt)):
            fields = {"round": number, "attempt": attempt, "site": site, "waited_s": chance.random()}
            if chance.random() < 0.2:
                journal.append(events.ReplyFailed(**fields, phase="train", code="task_failed", reason="no GPU"))
                continue
            landed.add(site)
            facts = {"digest": "x", "num_examples": chance.randrange(1, 99), "size_bytes": chance.randrange(1, 10**6)}
            journal.append(events.UpdateLanded(**fields, **facts, metrics={}, report={"device": "cpu"}))
        if attempt == 1 and number % 2:
            journal.append(
                events.RoundAbandoned(
                    round=number, attempt=1, because="deadline", cause=Cause.DEADLINE, landed=len(landed), quorum=3
                )
            )
            continue
        break
    survivors = tuple(sorted(landed))
    missing = tuple(site for site in sites if site not in landed)
    journal.append(
        events.RoundClosed(round=number, attempt=attempt, because="all", survivors=survivors, missing=missing)
    )
    if missing and number > 2:
        journal.append(events.ReplyLate(round=number - 2, phase="train", site=missing[0]))
    journal.append(
        events.RoundCommitted(
            round=number,
            model_digest=f"m{number}",
            state_digests={},
            num_examples=1,
            metrics={"loss": chance.random()},
            fold_s=0.1,
        )
    )
    journal.append(events.EvaluationOpened(round=number, cohort=sites[:2], deadline_s=9.0))
    journal.append(
        events.EvaluationLanded(round=number, site=sites[0], num_examples=3, metrics={"loss": 1.0}, waited_s=0.5)
    )
    journal.append(events.Evaluated(round=number, at="sites", num_examples=3, sites=1, metrics={"loss": 1.0}))


def take_all(store, journal, *, at_once=10**6, fails=lambda: False):
    """Ingest a journal in batches from where the store left off; ``fails`` makes a transaction roll back."""
    with store.read() as session:
        lines = session.get_one(Run, 1).lines
    ingest = Ingest(1, journal, lines, is_secure=False)
    while records := ingest.more()[:at_once]:
        try:
            with store.write() as session:
                ingest.write(session, records)
                if fails():
                    raise InterruptedError
        except InterruptedError:
            ingest.forget()
            continue
        ingest.done(records)
