"""Runs a Flower app on its Grid stack in this process, with sites that outlive the ServerApp, and crashes it."""

import collections
import contextlib
import itertools
import threading

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict

from fl.flower.apps import process, seed
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.recorder import Recorder
from fl.flower.apps.resume.replay import Replay
from fl.flower.wire import app_messages
from fl.flower.wire.messages import RAISED, identity
from fl.flower.wire.simulation import NodeInfo, Run
from fl.journal import app_run, events
from fl.journal.event_log import Journal


class Crash(BaseException):
    """The ServerApp's process was killed."""


def model(size=4):
    return ArrayRecord({"w": Array(np.random.normal(size=size)), "b": Array(np.zeros(2))})


def train(message, state):
    """A client whose result depends on how many messages it has processed."""
    node = message.metadata.dst_node_id
    rng = np.random.default_rng([node, state])
    metrics = MetricRecord({"num-examples": 10 + node, "train_loss": rng.random() + 0.1, "norm_bit": node % 2})
    if message.metadata.message_type != "train":
        return RecordDict({"metrics": metrics})
    arrays = message.content["arrays"]
    updated = {name: Array(array.numpy() + rng.normal(size=array.shape)) for name, array in arrays.items()}
    return RecordDict({"arrays": ArrayRecord(updated), "metrics": metrics})


class Sites:
    """Sites that keep their state, and answer a repeated request from their stored reply."""

    def __init__(self, count=3, client=train):
        self.nodes, self.client = list(range(2, 2 + count)), client
        self.processed, self.stored = collections.Counter(), {}
        self.silent = set()

    def answer(self, message):
        metadata = message.metadata
        key = (metadata.dst_node_id, metadata.created_at, app_messages.content_digest(message))
        try:
            if key not in self.stored:
                self.stored[key] = app_messages.content_to_bytes(self.client(message, self.processed[key[0]]))
                self.processed[key[0]] += 1
        except ImportError as err:
            return Message(Error(RAISED, str(err)), reply_to=message)
        return Message(app_messages.content_from_bytes(self.stored[key]), reply_to=message)


class Network(AppGrid):
    """One Flower run. It returns a single reply per pull, in an order that differs between runs."""

    runs = itertools.count(1)

    def __init__(self, sites, crash_at):
        self.sites, self.crash_at, self.steps, self.pushed = sites, crash_at, 0, []
        self._run, self._replies, self._lock = Run.create_empty(next(self.runs)), {}, threading.Lock()

    def step(self):
        self.steps += 1
        self.check_alive()

    def check_alive(self):
        if self.crash_at is not None and self.steps > self.crash_at:
            raise Crash

    def set_run(self, run):
        self._run = run

    @property
    def run(self):
        return self._run

    def site_of(self, node_id):
        self.check_alive()  # the other threads of a killed process record nothing
        return f"site-{node_id}"

    def sleep(self, seconds):
        super().sleep(min(seconds, 0.001) if self.sites.silent else 0)

    def get_nodes(self):
        self.step()
        return [NodeInfo(node_id=node, name=self.site_of(node)) for node in self.sites.nodes]

    def push_messages(self, messages):
        ids = []
        for message in messages:
            with self._lock:
                self.step()
                assert message.metadata.run_id == self.run.run_id
                node = message.metadata.dst_node_id
                ids.append(str(len(self.pushed)) if node in self.sites.nodes else "")
                self.pushed.append(message)
                if ids[-1] and node not in self.sites.silent:
                    self._replies[ids[-1]] = self.sites.answer(message)
                    app_messages.set_reply_to(self._replies[ids[-1]], ids[-1])
        return ids

    def pull_messages(self, message_ids):
        with self._lock:
            ready = sorted((key for key in message_ids if key in self._replies), reverse=self.run.run_id % 2 == 0)
            if ready:
                self.step()
            return [self._replies.pop(key) for key in ready[:1]]


class AppUnderTest:
    """A run of ``main(grid)`` with a fixed seed.

    Attributes:
        network: The last Flower run.
        replay: Its replay layer.
    """

    def __init__(self, directory, main, sites=None, *, limit_bytes=app_run.DEFAULT_REPLAY_LIMIT_BYTES, **options):
        self.directory, self.main, self.sites = directory, main, sites or Sites()
        self.options = {"limit_bytes": limit_bytes, **options}
        app_run.AppRun(app="test/app").create_journal(directory, durable=False).close()
        (directory / app_run.REPLAY).mkdir()
        (directory / app_run.REPLAY / app_run.SEED).write_bytes(b"s" * seed.SEED_BYTES)
        self.calls = directory / app_run.REPLAY / app_run.CALLS

    def run(self, crash_at=None):
        """Start or resume the app, and return what ``main`` returns."""
        self.network = Network(self.sites, crash_at)
        with Journal(self.directory, durable=False) as journal, identity(self.network.run.run_id, 1):
            self.replay = Replay(self.network, journal, **self.options)
            grid, results = Recorder(self.replay, journal), []
            journal.append(events.RunStarted(pid=1, host="test"))
            context = Context(self.network.run.run_id, 1, {}, RecordDict(), {})
            secret = seed.load_or_create(self.directory)
            process.run_app(grid, context, secret, lambda grid, _: results.append(self.main(grid)))
            self.replay.finish()
        return results[0]

    def crash(self, after_steps):
        """Run until the network has taken some steps. Return whether the app was still running then."""
        with contextlib.suppress(Crash):
            self.run(after_steps)
            return False
        return True

    def fail(self):
        with Journal(self.directory, durable=False) as journal:
            journal.append(events.RunEnded(status="failed", reason="test"))


def check_every_crash(tmp_path, main, sites=Sites, *, stride=1, **options):
    """Check that a crash at any step changes neither the result nor how often each site computes."""
    whole = AppUnderTest(tmp_path / "whole", main, sites(), **options)
    expected = whole.run()
    assert whole.network.steps
    for step in range(0, whole.network.steps, stride):
        app = AppUnderTest(tmp_path / str(step), main, sites(), **options)
        assert app.crash(step)
        assert app.run() == expected, f"after a crash at step {step}"
        assert app.sites.processed == whole.sites.processed, f"after a crash at step {step}"
    assert whole.run() == expected
    assert whole.network.pushed == []
    return whole


def outcome(result):
    """Return a strategy's ``Result`` in a form that compares bit for bit."""
    metrics = (result.train_metrics_clientapp, result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp)
    assert result.arrays
    return app_messages.record_digest(result.arrays), metrics
