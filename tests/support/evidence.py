"""In-process sites that keep state, for runs with intervals and local baselines."""

import dataclasses
import functools

import numpy as np
import pandas as pd
from safetensors.numpy import load_file

from fl.aggregation.site_state import state_ref_for
from fl.flower.strategy_factory import create_aggregator
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state
from fl.queries.baseline_comparison import SiteComparison
from fl.runfile import RunConfig
from fl.tasks.interface.state import SiteState
from fl.worker.state_store import DirectoryStore
from fl.worker.state_versions import StateVersions
from fl.workflows.kinds import engine_for
from simulations.engine.secure import secure_federation
from tests.support.policies import closed
from tests.support.rounds.simulator import SimulatedTime
from tests.support.rounds.working import WorkingSites

TASK = {
    "name": "tabular",
    "target": "ill",
    "classes": ["no", "yes"],
    "columns": ["age", "crp"],
    "group": "patient",
    "hidden": [],
}
TABLES = {
    "run": {"rounds": 2},
    "task": TASK,
    "round": {"min_online": 1},
    "data": {"scale": "all"},
    "holdout": {"column": "set", "values": ["test"]},
    "training": {"learning_rate": 0.05, "batch_size": 16},
    "evaluation": {"metrics": ["auroc"]},
    "baseline": {},
}
LISTED_HOLDOUT = '[data]\nholdouts = [{ column = "set", values = ["test"] }]\n'


def table(number, patients=90):
    """Return a site's rows: two for each patient, of whom every second is in the test set."""
    random = np.random.default_rng(number)
    is_ill = np.repeat(random.random(patients) < 0.4, 2)
    own_effect = np.repeat(random.normal(0, 8, patients), 2)
    columns = {
        "patient": np.repeat(np.arange(patients), 2) + 1000 * number,
        "age": (50 + 5 * number + 8 * is_ill + own_effect).round(),
        "crp": random.normal(20 + 3 * is_ill, 5).round(1),
        "ill": np.where(is_ill, "yes", "no"),
        "set": np.repeat(np.where(np.arange(patients) % 2, "test", "train"), 2),
    }
    return pd.DataFrame(columns)


class StoringSites(WorkingSites):
    """Its attribute ``alter`` may change each reply."""

    def __init__(self, config, directories, secure, folder):
        super().__init__(config, directories, secure)
        self.alter = lambda reply: reply
        self.state_of = None
        for name, worker in self.workers.items():
            store = DirectoryStore(folder / "state" / name, durable=False)
            self.workers[name] = dataclasses.replace(worker, store=store)

    def replies(self, timeout_s):
        while self._due:
            name, request, arrays, payload = self._due.popleft()
            reply = self.workers[name].answer(request, arrays, payload, self.state_of(name, request))
            self.seen.append(self.alter(reply))
            yield self.seen[-1]


class Federation:
    """A run of ``TABLES`` with these changes, at sites that have these tables."""

    def __init__(self, folder, frames=None, **tables):
        self.folder = folder
        self.journal = folder / "journal"
        self.frames = frames or {f"site-{number}": table(number) for number in (1, 2, 3)}
        self.directories = {name: folder / "data" / name for name in self.frames}
        for name, directory in self.directories.items():
            directory.mkdir(parents=True)
            self.frames[name].to_csv(directory / "patients.csv", index=False)
        self.config = RunConfig.from_dict({key: it for key, it in (TABLES | tables).items() if it is not None})
        (folder / "keys").mkdir()
        self._credentials, self._secure = secure_federation(folder / "keys", list(self.frames))
        self.restart()

    def restart(self):
        self.sites = StoringSites(self.config, self.directories, self._secure, self.folder)

    def set_policy(self, site, text):
        (self.folder / "keys" / site / "policy.toml").write_text(closed(text))

    def run(self):
        config = self.config
        if not self.journal.exists():
            Journal.create(self.journal, config.to_dict()).close()
        credentials = self._credentials if config.secagg else None
        with Journal(self.journal, clock=SimulatedTime().clock) as journal:
            self.sites.state_of = functools.partial(state_ref_for, config, journal.state)
            return engine_for(config.kind)(
                journal, config, self.sites, create_aggregator(config.strategy), credentials=credentials
            ).run()

    def model(self, number):
        return load_file(model_path(self.journal, number))

    def state(self, site):
        versions = StateVersions(self.sites.workers[site].store, load_state(self.journal).run_id)
        return SiteState(read_result=versions.result)

    def comparison(self, site):
        return SiteComparison.read(self.state(site))

    def query_kinds(self):
        """Return the kinds of the queries that any site has received."""
        releases = [reply.release for reply in self.sites.seen if reply.release]
        return {release.request for release in releases}
