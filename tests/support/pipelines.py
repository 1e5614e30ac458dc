"""A centre in one process: the real controller, executor and engine, with in-process sites and a fake clock."""

import contextlib
import json

import numpy as np
import pandas as pd
from sqlalchemy import select

from fl.errors import FLError
from fl.journal.event_log import load_config
from fl.runfile import RunConfig
from server.actions import Actions
from server.pipelines.executor import Executor
from server.scheduler import recover
from server.store.audit import Actor
from server.store.tables import Audit, Run
from server.views import pipelines as views
from server.views.model.models import find_alias
from tests.support.play import Play
from tests.support.rounds.working import WorkingSites, serve

ADA = Actor(who="ada", via="api")
ROOT = Actor(who="local", via="cli")
PROJECT = "heart"
RUN = {
    "secagg": False,  # for two sites
    "run": {"name": "heart", "rounds": 2, "seed": 1},
    "task": {
        "name": "tabular",
        "target": "ill",
        "classes": ["no", "yes"],
        "columns": ["a", "b"],
        "hidden": [],
        "scale": {"a": [0, 1], "b": [0, 1]},
    },
    "training": {"learning_rate": 0.5},
}
PASSES = {"sites": {"accuracy": {"at_least": 0.8}}}
COMPARES = {"against": {"accuracy": {"at_least": -0.1}}}


class Centre(Play):
    """Two sites with a table each, and the operator ``ada`` of the project ``heart``."""

    def __init__(self, folder):
        super().__init__(folder)
        self.home = self.centre.home
        self.actions = Actions(self.centre, self.live, now=lambda: self.at_s)
        self.actions.users.add_user(ROOT, "ada", "operator", [PROJECT])
        self.sites = {name: folder / name for name in ("site-1", "site-2")}
        self.write_data(200)
        self.restart()

    def write_data(self, rows, *, flipped=False):
        for seed, directory in enumerate(self.sites.values()):
            directory.mkdir(exist_ok=True)
            table = pd.DataFrame(np.random.default_rng(seed).normal(size=(rows, 2)).round(4), columns=["a", "b"])
            table["ill"] = np.where((table.a + table.b > 0) != flipped, "yes", "no")
            table.to_csv(directory / "table.csv", index=False)

    def restart(self):
        """Start the control plane again, as after a crash."""
        self.new_controller()
        self.executor = Executor(self.centre, self.live, now=lambda: self.at_s)
        self.executor.recover()
        recover.adopt(self.store, self.home.runs)

    def apply(self, name="p", actor=ADA, **definition):
        definition = definition if "model" in definition else {"run": RUN, **definition}
        self.actions.pipelines.apply(actor, PROJECT, {name: definition})

    def trigger(self, name="p", **options):
        return self.actions.pipelines.trigger(ADA, name, **options)[0]

    def execute(self, name="p", **options):
        """Trigger a pipeline, and return the execution once nothing is left to do."""
        self.trigger(name, **options)
        self.settle()
        return self.last(name)

    def reconcile(self):
        """Let the executor do all that it can without a run finishing."""
        while self.executor.tick():
            pass

    def serve(self):
        """Execute the runs that the controller starts, and return whether there were any."""
        self.controller.tick()
        alive = self.superlink.alive()
        for run in self.runs():
            if run.state == "starting" and int(run.flower_run) in alive:
                journal = self.home.runs / run.name
                config = RunConfig.from_dict(load_config(journal))
                with contextlib.suppress(FLError):  # the journal has the error
                    serve(journal, config, self.transport(config))
                self.superlink.finish(int(run.flower_run), "completed")
        self.controller.tick()
        return bool(alive)

    def transport(self, config):
        return WorkingSites(config, self.sites)

    def settle(self, *, before=None):
        """Reconcile and serve until nothing is left to do, or until the runs of the stage ``before`` are queued."""
        self.reconcile()
        while not (before and self.last().stage == before) and (self.serve() | self.executor.tick()):
            self.reconcile()

    def runs(self):
        with self.store.read() as session:
            return session.scalars(select(Run).order_by(Run.number)).all()

    def history(self, name="p"):
        with self.store.read() as session:
            return views.executions(session, name=name).items[::-1]

    def last(self, name="p"):
        return self.history(name)[-1]

    def pipeline(self, name="p"):
        with self.store.read() as session:
            return views.pipeline(session, name).row

    def alias(self, name="production"):
        with self.store.read() as session:
            found = find_alias(session, name)
        return found and found.model

    def audited(self, action):
        with self.store.read() as session:
            rows = session.scalars(select(Audit).where(Audit.action == action).order_by(Audit.number))
            return [json.loads(row.after) for row in rows]
