"""Runs a ServerApp's main function with a journal, over sites that are functions in this process."""

import contextlib
import dataclasses
import io

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.proto.node_pb2 import NodeInfo
from flwr.supercore.run import Run

from fl.flower.apps import process
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.recorder import Recorder
from fl.flower.apps.resume.replay import Replay
from fl.flower.wire import app_messages
from fl.flower.wire import messages as wire
from fl.journal import events
from fl.journal.app_run import AppRun
from fl.journal.event_log import Journal, read

SITES = {11: "berlin", 12: "lyon", 13: "porto"}
TIMINGS = ("waited_s", "fold_s")


def model(value=0.0):
    return ArrayRecord({"w": Array(np.full(4, value, np.float32))})


def train_or_evaluate(message):
    """Site 11, 12 or 13 has 10, 20 or 30 examples, and adds 1, 2 or 3 to the model."""
    number = message.metadata.dst_node_id - 10
    if message.metadata.message_type == "query":
        return RecordDict({"counts": MetricRecord({"rows": 10 * number})})
    weights = message.content["arrays"]["w"].numpy()
    if message.metadata.message_type == "evaluate":
        return RecordDict({"metrics": MetricRecord({"eval_loss": float(weights[0]) * number, "num-examples": 10})})
    metrics = MetricRecord({"loss": float(number), "num-examples": 10 * number})
    return RecordDict({"arrays": ArrayRecord({"w": Array(weights + number)}), "metrics": metrics})


def transmitted(message):
    return app_messages.from_bytes(b"".join(app_messages.to_pieces(message)))


class FunctionGrid(AppGrid):
    """``answer(message)`` returns a reply's content, an ``Error``, or ``None`` for no reply so far."""

    def __init__(self, answer=train_or_evaluate):
        wire.ensure_identity()
        self.answer, self.sent, self._waiting = answer, [], {}

    def set_run(self, run):
        pass

    @property
    def run(self):
        return Run.create_empty(1)

    def get_nodes(self):
        return [NodeInfo(node_id=node, name=name) for node, name in SITES.items()]

    def site_of(self, node_id):
        return SITES[node_id]

    def push_messages(self, messages):
        ids = []
        for message in messages:
            ids.append(f"message-{len(self.sent)}")
            wire.set_id(message, ids[-1])
            self.sent.append(message)
            self._waiting[ids[-1]] = message
        return ids

    def pull_messages(self, message_ids):
        keys = sorted(self._waiting.keys() & set(message_ids), key=lambda key: self._waiting[key].metadata.dst_node_id)
        answers = [(key, self.answer(transmitted(self._waiting[key]))) for key in keys]
        return [Message(answer, reply_to=self._waiting.pop(key)) for key, answer in answers if answer is not None]


def failing(*nodes, reason="no data"):
    return lambda message: Error(2, reason) if message.metadata.dst_node_id in nodes else train_or_evaluate(message)


def run(directory, main, grid=None, *, limit_bytes=2**30, listener=None):
    """Start or resume ``main(grid, context)`` as the ServerApp process does, and return the run's state."""
    if not (directory / "config.json").exists():
        AppRun(app="tests/app", run_config={"rounds": 2}).create_journal(directory, durable=False).close()
    context = Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config={})
    with Journal(directory, durable=False) as journal, contextlib.redirect_stdout(io.StringIO()):
        recorder = Recorder(Replay(grid or FunctionGrid(), journal, limit_bytes=limit_bytes), journal)
        journal.append(events.RunStarted(pid=1, host="test"))
        journal.listener = listener or journal.listener
        try:
            process.run_app(recorder, context, bytes(32), lambda grid, context: main(grid, context))
            recorder.finish(context)
        except Exception as err:
            journal.append(events.RunEnded(status="failed", reason=str(err)))
            raise
        journal.append(events.RunEnded(status="completed", reason=""))
    return journal.state


def recorded(directory):
    """Return a journal's events about the app, without their timings."""
    found = (record.event for record in read(directory))
    return [
        dataclasses.replace(event, **{name: 0.0 for name in TIMINGS if hasattr(event, name)})
        for event in found
        if not event.kind.startswith("run_")
    ]
