"""Flower apps in the queue of a ``Play``: its SuperLink, and a ServerApp process with the real recorder."""

import dataclasses
import itertools
import types
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict

from fl.flower.apps.grid import AppGrid
from fl.flower.apps.recorder import Recorder
from fl.flower.wire.messages import ensure_identity
from server.store.tables import Run
from tests.support.play import ADA, Play, PlayedSuperLink

APP = Path(__file__).parents[1] / "e2e" / "apps" / "mean"
SITES = {1: "north", 2: "south"}


class SuperLink(PlayedSuperLink):
    """Also sets an app's name, which Flower reads from the bundle."""

    def start_run(self, bundle, config):
        number = super().start_run(bundle, config)
        self.become(number, app="tests/mean-app", status="pending")
        return number

    def become(self, number, **changes):
        self.known[number] = dataclasses.replace(self.known[number], **changes)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


def open_play(folder):
    play = Play(folder)
    play.superlink = SuperLink()
    return play


def submit(play, changes=None, **options):
    return play.actions.runs.submit_app(ADA, APP, changes or {}, **{"project": "xray", **options})


def model(value):
    return ArrayRecord({"mean": Array(np.full(3, value, np.float32))})


class Sites(AppGrid):
    """Two sites that reply at once. Each returns its node ID as the model and as the loss."""

    def __init__(self):
        self.sent, self.failing, self._ids = {}, set(), itertools.count()

    def set_run(self, run):
        raise NotImplementedError

    @property
    def run(self):
        raise NotImplementedError

    def get_nodes(self):
        return [types.SimpleNamespace(node_id=node, name=name) for node, name in SITES.items()]

    def site_of(self, node_id):
        return SITES[node_id]

    def push_messages(self, messages):
        for message in messages:
            message.metadata.__dict__["_message_id"] = key = f"m{next(self._ids)}"
            self.sent[key] = message
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, message_ids):
        return [self._reply(self.sent.pop(key)) for key in message_ids]

    def _reply(self, message):
        node = message.metadata.dst_node_id
        if SITES[node] in self.failing:
            return Message(Error(2, "out of memory"), reply_to=message)
        kind = message.metadata.message_type
        content = RecordDict({"metrics": MetricRecord({"num-examples": 10, f"{kind}_loss": float(node)})})
        if kind == "train":
            content["arrays"] = model(node)
        return Message(content, reply_to=message)


def start_server_app(play, name):
    """Start a submitted run's ServerApp, and return it with its Grid and context."""
    ensure_identity()
    process = play.app(name)
    return process, Recorder(Sites(), process.journal), Context(1, 0, {}, RecordDict(), {})


def messages(kind, nodes=SITES):
    return [Message(RecordDict({"arrays": model(0)}), node, kind) for node in nodes]


def without_journal(play):
    """Store a run as a centre of 0.5.0 on a ``noexec`` file system did."""
    name = submit(play)
    for file in ("events.jsonl", "config.json"):
        (play.centre.home.runs / name / file).unlink()
    with play.store.write() as session:
        session.get_one(Run, play.run(name).number).lines = 0
    return name
