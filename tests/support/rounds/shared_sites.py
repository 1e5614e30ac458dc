"""Several runs at the same sites, in simulated time: the real engines and the gateway's real turns.

Each run has a thread, of which one runs at a time, so a scenario is deterministic. A site handles one request at a
time. The network and the sites' tasks are simulated; secure aggregation is real.
"""

import collections
import dataclasses
import math
import threading

from fl.errors import RunError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import Clock, Journal
from fl.protocol.activity import State
from fl.protocol.operations import asks_for_update
from fl.protocol.port import Failure, Reply
from fl.workflows.kinds import engine_for
from server.gateway.routing.turns import Turns
from tests.support.rounds.secure_simulator import secure_simulator, secure_sites
from tests.support.rounds.simulator import SiteSimulator

HOUR = 3600.0
STAGE_S = 0.2
POLL_S = 20.0
HANGS, FREEZES, RAISES = "hangs", "freezes", "raises"
"""Instead of a duration: a task that works for ever, a site that falls silent, and an error."""


@dataclasses.dataclass(eq=False)
class Message:
    run: "Run"
    request: object
    arrays: object
    ends_s: float = math.inf
    fault: str = ""
    superseded_s: float = math.inf

    @property
    def run_id(self):
        return id(self.run)

    @property
    def stage(self):
        return self.request.stage

    @property
    def message_type(self):
        return "train" if self.request.phase in ("train", "secagg") else "query"


class SharedSite:
    def __init__(self, name):
        self.name = name
        self.offline = []  # spans of time
        self.queue = []
        self.current = None
        self.turns = Turns()

    def is_online(self, now_s):
        return not any(begins_s <= now_s < ends_s for begins_s, ends_s in self.offline)

    def advance(self, now_s):
        """Finish and start what is due, and return the time of the next change."""
        if not self.is_online(now_s):
            for message in list(self.queue):
                self._answer(message, Failure(code="site_lost", reason="went offline"))
        if (message := self.current) and message.ends_s <= now_s:
            self.turns.finish(message, now_s)
            self._answer(message, Failure(code="task_failed", reason="OSError") if message.fault else None)
        if self.current is None and (message := self.turns.choose(self.queue, now_s)):
            self._start(message, now_s)
        if self.current:
            return self.current.ends_s
        return self.turns.held_until_s if self.queue else math.inf

    def remove(self, message):
        self.queue.remove(message)
        if message is self.current:
            self.current = None

    def state_of(self, message):
        if self.current and self.current.fault == FREEZES:
            return State.SILENT
        if message is self.current:
            return State.WORKING
        return State.BEHIND if self.current and self.current.run is message.run else State.QUEUED

    def _start(self, message, now_s):
        self.current = message
        self.turns.start(message, now_s)
        seconds = message.run.duration(self.name, message.request)
        if isinstance(seconds, str):
            message.fault = seconds
            seconds = 1.0 if seconds == RAISES else math.inf
        message.ends_s = now_s + seconds

    def _answer(self, message, failure):
        self.remove(message)
        message.run.arrived.append((self.name, message, failure))


class Run:
    """One run, and its transport."""

    def __init__(self, fleet, config, training_s, evaluation_s, starts_s):
        self.fleet = fleet
        self.config = config
        self.training_s = training_s
        self.evaluation_s = evaluation_s
        self.directory = fleet.directory / f"run-{len(fleet.runs)}"
        self.arrived = collections.deque()
        self.wakes_s = starts_s
        self.wakes_on_reply = False
        self.turn = threading.Semaphore(0)
        self.state = self.error = self.ended_s = self.credentials = None
        self.records = []
        self.tasks = SiteSimulator(secure_sites(len(fleet.sites)))
        if config.secagg:
            self.credentials, self.tasks = secure_simulator(self.directory.with_suffix(".keys"), self.tasks.sites)

    def duration(self, site, request):
        if asks_for_update(request):
            return self.training_s(site, request)
        return self.evaluation_s(site, request) if request.phase == "evaluate" else STAGE_S

    def survivors(self):
        """Return the numbers of each round's sites, as in ``["123", "1234"]``."""
        closed = [entry.closed for _, entry in sorted(self.state.rounds.items()) if entry.closed]
        return ["".join(site[-1] for site in event.survivors) for event in closed]

    def times_s(self, kind):
        return [record.clock_s for record in self.records if isinstance(record.event, kind)]

    def serve(self):
        self.turn.acquire()
        clock = Clock(monotonic=self.fleet.now, wall=self.fleet.now, sleep=self._sleep, poll_s=POLL_S, origin_s=0.0)
        try:
            with Journal.create(self.directory, self.config.to_dict(), clock=clock, durable=False) as journal:
                self.state = journal.state
                journal.listener = self.records.append
                strategy = create_aggregator(self.config.strategy)
                engine_for(self.config.kind)(journal, self.config, self, strategy, credentials=self.credentials).run()
        except Exception as err:
            self.error = err
        finally:
            self.withdraw(self.fleet.sites)
            self.ended_s = self.fleet.now_s
            self.fleet.turn.release()

    def online(self):
        return [name for name, site in self.fleet.sites.items() if site.is_online(self.fleet.now_s)]

    def ask(self, sites, request, model, payloads=None):
        arrays = {name: array.copy() for name, array in model.arrays().items()} if model else None
        for site, message in self._messages(sites if request.stage != "forget" else ()):
            message.superseded_s = min(message.superseded_s, self.fleet.now_s)
            if message is not site.current:
                site.remove(message)
        for name in sites:
            if request.stage:
                key = name, request.round, request.attempt, request.stage
                self.tasks._payloads[key] = (payloads or {}).get(name, b"")
            self.fleet.sites[name].queue.append(Message(self, request, arrays))

    def replies(self, timeout_s):
        self._sleep(timeout_s, wakes_on_reply=True)
        while self.arrived:
            name, message, failure = self.arrived.popleft()
            if failure:
                yield Reply(site=name, request=message.request, failure=failure)
            else:
                yield self.tasks._reply(name, self.tasks.sites[name], message.request, message.arrays)

    def states(self, sites):
        return {site.name: site.state_of(message) for site, message in self._messages(sites)}

    def withdraw(self, sites, *, superseded_for_s=None):
        for site, message in self._messages(sites):
            if superseded_for_s is None or message.superseded_s + superseded_for_s <= self.fleet.now_s:
                site.remove(message)

    def _messages(self, names):
        sites = [self.fleet.sites[name] for name in names]
        return [(site, one) for site in sites for one in site.queue if one.run is self and one.stage != "forget"]

    def _sleep(self, seconds, wakes_on_reply=False):
        self.wakes_s = self.fleet.now_s + seconds
        self.wakes_on_reply = wakes_on_reply
        self.fleet.turn.release()
        self.turn.acquire()


class Fleet:
    """The sites ``site-1`` to ``site-<count>``, and their runs."""

    def __init__(self, directory, count=4):
        self.directory = directory
        self.sites = {name: SharedSite(name) for name in secure_sites(count)}
        self.runs = []
        self.now_s = 0.0
        self.turn = threading.Semaphore(0)

    def now(self):
        return self.now_s

    def add(self, config, training_s, *, evaluation_s=lambda site, request: 1.0, starts_s=0.0):
        """Add a run. The functions take a site and a request, and return seconds or a fault."""
        self.runs.append(Run(self, config, training_s, evaluation_s, starts_s))
        return self.runs[-1]

    def finish(self):
        """Simulate until all runs have ended."""
        for run in self.runs:
            threading.Thread(target=run.serve, daemon=True).start()
        while active := [run for run in self.runs if run.ended_s is None]:
            assert self.now_s < 60 * 24 * HOUR, "the runs do not end"
            changes_s = min(site.advance(self.now_s) for site in self.sites.values())
            due = [run for run in active if run.wakes_s <= self.now_s or (run.wakes_on_reply and run.arrived)]
            for run in due:
                run.turn.release()
                self.turn.acquire()
            if not due:
                self.now_s = min(changes_s, *(run.wakes_s for run in active))
        for run in self.runs:
            if run.error and not isinstance(run.error, RunError):
                raise run.error
