"""Sends requests through the ClientApp, as a process that stays or as a new one for each request."""

import dataclasses
import sys

import numpy as np
from flwr.app import Context, Message, RecordDict

from fl.flower import records
from fl.flower.client_app import app
from fl.flower.grid import files
from fl.flower.node import read_release
from fl.flower.wire.messages import ensure_identity
from fl.protocol import operations
from fl.protocol.site_state import StateRef
from fl.system.current_task.task_process import TaskProcess, described_as
from fl.tasks.keep_loaded import run
from tests.support.policies import OPEN


class KeptSite:
    """A site with its policy and state in ``home``. ``modules`` are imported again by each new process."""

    def __init__(self, home, task, *, stays, data=None, modules=(), split="hash", **training):
        ensure_identity()
        home.mkdir(exist_ok=True)
        if not (home / "policy.toml").exists():
            (home / "policy.toml").write_text(OPEN)
        self.home, self.task, self.stays, self.modules, self.split = home, task, stays, modules, split
        self.training = {"batch_size": 8, "learning_rate": 0.01, **training}
        self.config = {"site": "site-2", "secagg-dir": str(home)} | ({"data-dir": str(data)} if data else {})
        self.warnings = []
        self.state = RecordDict()
        self.kill()

    def kill(self):
        run._latest.clear()
        for name in self.modules:
            sys.modules.pop(name, None)

    def send(self, request, model=None, state=None):
        if not self.stays:
            self.kill()
        job = records.RunFileJob(request=request, task=self.task, training=self.training)
        content = records.encode_job(job, records.pack(model) if model else None, split=self.split, state=state)
        message = Message(content, 7, "train")
        context = Context(run_id=1, node_id=7, node_config=self.config, state=self.state, run_config={})
        store = files.SiteBlobStore(self.home / "model", self.home / "reply", state=self.home / "state")
        with described_as(TaskProcess(may_stay=self.stays)), files.use_blob_store(store):
            reply = records.decode_reply("site-2", request, app(message, context).content)
        self.warnings += reply.warnings
        return dataclasses.replace(reply, release=read_release(context, message.metadata.message_id))

    def ask(self, operation, number=0, model=None, state=None, **options):
        reply = self.send(operation.request(round=number, attempt=1, seed=number, cohort=3, **options), model, state)
        assert reply.failure is None, reply.failure
        return reply

    def initial_model(self):
        return dict(self.ask(operations.Initialise(send_frozen=False)).arrays)

    def rounds(self, count=3, *, after_training=lambda number: None):
        """Train and evaluate; return everything that the replies and the egress log get, except for times."""
        model, seen = self.initial_model(), []
        for number in range(1, count + 1):
            trained = self.ask(operations.Train(), number, model, state_after(number - 1))
            model = {name: np.asarray(array + trained.arrays[name]) for name, array in model.items()}
            after_training(number)
            evaluated = self.ask(operations.Evaluate(), number, model, state_after(number))
            seen += [dataclasses.replace(reply, arrays=None, report={}) for reply in (trained, evaluated)]
            seen += [trained.release, evaluated.release, {name: array.tobytes() for name, array in model.items()}]
        return seen


def state_after(number):
    return StateRef(run="run", round=number, attempt=min(number, 1))
