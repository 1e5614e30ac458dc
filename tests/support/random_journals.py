"""Seeded journals with every outcome that a request can have, in the orders in which the engines record them."""

import itertools
import random

from fl.aggregation.plain import REASON_LINGERED, REASON_TARGET_REACHED
from fl.causes import Cause, Reason
from fl.journal import events
from fl.journal.app_run import AppRun
from fl.journal.event_log import Journal
from tests.support.ingest import CONFIG, SITES

KINDS = ("plain", "secure", "app")
DEADLINE = Reason("the deadline of 60 s had passed", Cause.DEADLINE)
OF_APPS = Reason("the app continued"), Reason("every site replied", Cause.ALL_SETTLED)


def random_journal(directory, kind, seed, *, rounds=5):
    """Write a journal of one of the ``KINDS``, and return its directory."""
    if kind == "app":
        journal = AppRun(app="ada/app").create_journal(directory, durable=False)
    else:
        config = CONFIG | ({"secagg": {"clip": 1.0}} if kind == "secure" else {})
        journal = Journal.create(directory, config, durable=False)
    with journal:
        for event in RandomRun(kind, seed).events(rounds):
            journal.append(event)
    return directory


class RandomRun:
    def __init__(self, kind, seed):
        self.kind, self.chance = kind, random.Random(seed)
        self.phase = "secagg" if kind == "secure" else "train"
        self.stragglers = []

    def events(self, rounds):
        yield events.RunStarted(pid=1, host="h")
        for number in range(1, rounds + 1):
            yield from self.training(number)
            if self.kind == "app" and self.happens(0.2):
                yield events.RoundsDiscarded(last_round=number - 1, with_evaluation=False)
                self.stragglers = [late for late in self.stragglers if late.round < number]
                yield from self.training(number)
            yield events.RoundCommitted(
                round=number, model_digest="m", state_digests={}, num_examples=9, metrics={"loss": 0.5}, fold_s=0.1
            )
            if self.kind != "secure":
                yield from self.evaluation(number)
        yield events.RunEnded(status="completed", reason="done")

    def happens(self, probability):
        return self.chance.random() < probability

    def training(self, number):
        landed, is_app = set(), self.kind == "app"
        for attempt in itertools.count(1):
            at = {"round": number, "attempt": attempt}
            cohort = tuple(sorted(landed.union(self.chance.sample(SITES, 5))))
            # The journal would not say which attempt a late reply from these sites belongs to.
            self.stragglers = [late for late in self.stragglers if late.round < number or late.site not in cohort]
            plan = {"seed": 1, "online": 7, "wanted": 4, "quorum": 1, "deadline_s": 60.0, "model_digest": "d"}
            yield events.RoundOpened(**at, **plan, cohort=cohort[:2] if is_app else cohort, phase="train" * is_app)
            if is_app:
                yield events.CohortExtended(round=number, phase="train", sites=cohort[2:], sent_bytes=10)
            answered, silent = yield from self.replies(at, self.phase, sorted(set(cohort) - landed))
            landed |= answered
            if self.kind == "plain" and landed and self.happens(0.15):
                site = self.chance.choice(sorted(landed))
                yield events.UpdateDropped(round=number, site=site, reason="wrong digest")
                yield events.RunStarted(pid=2, host="h")
                answered, _ = yield from self.replies(at, "train", [site])
                landed = landed - {site} | answered
            self.stragglers += silent
            if is_app or (landed and self.happens(0.7)):
                break
            landed = set() if self.kind == "secure" else landed
            yield events.RoundAbandoned(**at, because=DEADLINE.text, cause=DEADLINE.cause, landed=len(landed), quorum=1)
        survivors, missing = tuple(sorted(landed)), tuple(sorted(set(cohort) - landed))
        because = self.chance.choice([DEADLINE, *(OF_APPS if is_app else [REASON_TARGET_REACHED, REASON_LINGERED])])
        if self.kind == "secure":
            because, total = Reason("every site had answered"), {"digest": "x", "receipt_digest": "r", "clipped": 0}
            yield events.SumLanded(**at, **total, **self.result(), survivors=survivors, dropped=missing, size_bytes=64)
        yield events.RoundClosed(**at, because=because.text, cause=because.cause, survivors=survivors, missing=missing)

    def evaluation(self, number):
        yield events.EvaluationOpened(round=number, cohort=SITES[:3], deadline_s=9.0)
        answered, silent = yield from self.replies({"round": number, "attempt": 1}, "evaluate", SITES[:3])
        yield events.Evaluated(round=number, at="sites", num_examples=3, sites=len(answered), metrics={"loss": 1.0})
        self.stragglers += silent

    def replies(self, at, phase, sites):
        """Yield the sites' replies, mixed with late ones. Return who answered, and the replies that may follow."""
        answered, silent = set(), []
        for site in self.chance.sample(sites, len(sites)):
            if self.stragglers and self.happens(0.15):
                late = self.stragglers.pop(self.chance.randrange(len(self.stragglers)))
                if self.kind == "plain":
                    yield late
                elif self.kind == "app" and late.phase == "train":
                    yield self.update({"round": late.round, "attempt": 1}, late.site, late_from=late.round)
            if self.happens(0.25):
                silent.append(events.ReplyLate(round=at["round"], phase=phase, site=site))
            elif self.happens(0.2):
                code = self.chance.choice(["task_failed", "refused", "site_lost"])
                yield events.ReplyFailed(**at, phase=phase, site=site, code=code, reason="no GPU", waited_s=0.5)
            elif self.happens(0.1):
                yield events.SiteWaits(**at, phase=phase, site=site, reason="closed until 18:00", until_s=9.0)
            else:
                answered.add(site)
                if phase == "train":
                    yield self.update(at, site)
                elif phase == "evaluate":
                    yield events.EvaluationLanded(round=at["round"], site=site, **self.result())
        return answered, silent

    def update(self, at, site, **fields):
        fields |= {"digest": "x", "report": {"device": "cpu"}, "size_bytes": self.chance.randrange(1, 999)}
        return events.UpdateLanded(**at, site=site, **self.result(), **fields)

    def result(self):
        return {
            "num_examples": self.chance.randrange(1, 99),
            "metrics": {"loss": self.chance.random()},
            "waited_s": 0.5,
        }
