"""What a run does while sites are unavailable, for each pair of obstacles, on a simulated clock.

``wait_decisions.txt`` has the recorded decisions. Site a is always available, and a row gives the states of b and c.
Its three results are those with the default settings, with ``wait_s = 600``, and under the scheduler.
"""

import itertools
import math
from pathlib import Path

import pytest

from fl.aggregation.exchange import Exchange
from fl.aggregation.waiting import suspension
from fl.causes import Cause
from fl.errors import TooFewSitesError
from fl.journal import events
from fl.journal.event_log import Clock, Journal
from fl.protocol.port import Failure, Reply, Request
from fl.runfile import RoundConfig
from fl.workflows.analytics import await_any_site

TABLE = Path(__file__).with_name("wait_decisions.txt")
START_S = 1_800_000_000.0
STATES = ("ready", "offline", "reconnecting", "closed", "pending", "full")
RECONNECTS_S, APPROVES_S, OPENS_S = 30.0, 1000.0, 2000.0
REQUEST = Request(phase="train", round=1, attempt=1, seed=0)


class World:
    """Sites that refuse as those of 0.3.0 do, and their clock."""

    def __init__(self, states):
        self.states, self.now_s, self.queue = states, 0.0, []
        self.clock = Clock(lambda: self.now_s, lambda: START_S + self.now_s, self.sleep, poll_s=10.0)

    def sleep(self, seconds):
        self.now_s += seconds

    def online(self):
        from_s = {"offline": math.inf, "reconnecting": RECONNECTS_S}
        return [site for site, state in self.states.items() if self.now_s >= from_s.get(state, 0)]

    def hours(self):
        window = ((START_S + OPENS_S, START_S + 2 * OPENS_S),)
        return {site: window if state == "closed" else None for site, state in self.states.items()}

    def failure(self, state):
        if state == "closed" and self.now_s < OPENS_S:
            return Failure(
                code="refused",
                reason="outside hours.work of this site's policy",
                until_s=START_S + OPENS_S,
                cause=Cause.TRAINING_WINDOW,
            )
        if state == "pending" and self.now_s < APPROVES_S:
            reason = "waiting for the owner's approval of study 0123abcd"
            return Failure(
                code="refused", reason=reason, until_s=START_S + self.now_s + 10, cause=Cause.APPROVAL, study="0123abcd"
            )
        return (
            Failure(code="task_failed", reason="a disk is full or is not writable", cause=Cause.DISK_FULL)
            if state == "full"
            else None
        )

    def ask(self, sites, request, model, payloads=None):
        self.queue += [Reply(site=site, request=request, failure=self.failure(self.states[site])) for site in sites]

    def replies(self, timeout_s):
        replies, self.queue = self.queue, []
        if not replies:
            self.sleep(timeout_s)
        return replies


def count_pauses_for_space(exchange):
    patience = exchange.window(exchange.config.wait_s)
    pauses = 0
    while exchange.await_space("bc", patience):
        pauses += 1
        ask_all(exchange)
    return pauses


CALLS = {
    "first round, all needed": lambda exchange: exchange.await_sites("test"),
    "first round, one needed": lambda exchange: exchange.await_sites("test", needed=1),
    "all needed": lambda exchange: exchange.await_sites("test"),
    "two needed, all returning": lambda exchange: exchange.await_sites("test", needed=2, returning="abc"),
    "open for an hour": lambda exchange: exchange.await_sites("test", ahead_s=3600.0),
    "open for a minute": lambda exchange: exchange.await_sites("test", ahead_s=60.0),
    "only b counts": lambda exchange: exchange.await_sites("test", among=["b"], needed=1),
    "c is excluded": lambda exchange: exchange.await_sites("test", without=lambda sites: {"c": "no key"}),
    "hours of b or c": lambda exchange: exchange.await_hours("test", ["b", "c"], exchange.training_window_timeout()),
    "overlap": lambda exchange: exchange.await_window_overlap(1, 600.0, lambda sites: {}),
    "overlap too short": lambda exchange: exchange.await_window_overlap(1, 3000.0, lambda sites: {}),
    "space": count_pauses_for_space,
    "query of b and c": await_any_site,
}


def ask_all(exchange):
    exchange.sites.ask(exchange.online(), REQUEST, None)
    for reply, waited_s in exchange.replies(REQUEST, exchange.online(), exchange.window(1.0)):
        exchange.process_reply(reply, waited_s, lambda reply: None)


@pytest.fixture
def outcome(tmp_path):
    return recorder(tmp_path / "run")


def recorder(directory):
    """Return a function that makes one call in a new run, and describes how and when it ended."""
    Journal.create(directory, {"run": {"name": "test", "rounds": 1, "seed": 0}}).close()
    first_line = (directory / "events.jsonl").read_bytes()

    def outcome(call, b, c, *, is_scheduled=False, **settings):
        (directory / "events.jsonl").write_bytes(first_line)
        world = World({"a": "ready", "b": b, "c": c})
        if is_scheduled:
            suspension.permit(directory)
        with Journal(directory, clock=world.clock, durable=False) as journal:
            if not call.startswith(("first round", "query")):
                sizes = {"online": 3, "cohort": tuple("abc"), "wanted": 3, "quorum": 3}
                journal.append(events.RoundOpened(round=1, attempt=1, seed=0, deadline_s=1.0, model_digest="", **sizes))
            config = RoundConfig(min_online=3, sites=("b", "c") if call.startswith("query") else (), **settings)
            exchange = Exchange(journal, world, config, minimum=1)
            ask_all(exchange)
            try:
                result = CALLS[call](exchange)
            except TooFewSitesError:
                result = "fails"
            except suspension.SuspendedError:
                result = describe(journal.state.suspended)
        return f"{''.join(result) if isinstance(result, list) else result} at {world.now_s:.0f}"

    return outcome


def describe(event):
    times_s = (event.until_s, event.resume_by_s, event.timeout_s, event.start_timeout_s)
    times = "/".join(f"{at_s - START_S:.0f}" if at_s else "-" for at_s in times_s)
    return f"suspends ({event.cause}, {event.needed} of [{''.join(event.reasons)}], online {event.online}, {times})"


def rows(outcome, call):
    for b, c in itertools.combinations_with_replacement(STATES, 2):
        results = outcome(call, b, c), outcome(call, b, c, wait_s=600.0), outcome(call, b, c, is_scheduled=True)
        yield " | ".join((call, f"{b}, {c}", *results))


@pytest.mark.parametrize("call", CALLS)
def test_the_decisions_are_the_recorded_ones(outcome, call):
    assert list(rows(outcome, call)) == [row for row in TABLE.read_text().splitlines() if row.startswith(f"{call} |")]


@pytest.mark.parametrize(
    ("call", "state", "wait_s", "owner_wait_s", "expected"),
    [
        ("all needed", "offline", 600.0, 5000.0, "fails at 600"),
        ("all needed", "closed", 600.0, 5000.0, "abc at 2000"),
        ("all needed", "closed", 0.0, 5000.0, "abc at 2000"),
        ("all needed", "pending", 600.0, 5000.0, "abc at 1032"),
        ("first round, one needed", "pending", 600.0, 5000.0, "abc at 1032"),
        ("hours of b or c", "closed", 600.0, 5000.0, "True at 2000"),
        ("all needed", "offline", 600.0, 90.0, "fails at 600"),
        ("all needed", "closed", 600.0, 90.0, "fails at 90"),
        ("first round, one needed", "pending", 600.0, 90.0, "ab at 90"),
        ("first round, one needed", "pending", 300.0, 0.0, "ab at 0"),
        ("overlap", "closed", 9000.0, 90.0, "fails at 0"),
    ],
)
def test_owners_and_offline_sites_have_separate_timeouts(outcome, call, state, wait_s, owner_wait_s, expected):
    assert outcome(call, "ready", state, wait_s=wait_s, owner_wait_s=owner_wait_s) == expected
