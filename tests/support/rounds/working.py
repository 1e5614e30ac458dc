"""In-process sites: each is a real ``Worker`` with its own data, and replies immediately."""

import dataclasses
from collections import deque

from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import Journal
from fl.policy.owner_policy import OPEN
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.registry.comparison import with_overrides
from fl.worker.worker import Worker
from fl.workflows.kinds import engine_for
from simulations.engine.secure import secure_federation


class WorkingSites:
    """A transport to those sites. A site with keys has the policy in their directory, and any other the open one.

    Attributes:
        seen: Every reply that reached the server.
    """

    def __init__(self, config, directories, secure=None):
        task = registry.create(config.task["name"], options(config.task))
        self.workers = {}
        for name, path in directories.items():
            keys = (secure or {}).get(name)
            self.workers[name] = Worker(task, config.training, Site(name, path), keys, policy=None if keys else OPEN)
        self.seen, self._due = [], deque()
        self._table = config.task

    def amend(self, agreed):
        task = registry.create(self._table["name"], with_overrides(options(self._table), agreed))
        self.workers = {name: dataclasses.replace(worker, task=task) for name, worker in self.workers.items()}

    def set_policy(self, name, home, text):
        """Give a site a directory with this policy file."""
        home.mkdir(parents=True, exist_ok=True)
        (home / "policy.toml").write_text(text)
        self.workers[name] = dataclasses.replace(self.workers[name], home=home, policy=None)

    def use_split(self, method):
        for name, worker in self.workers.items():
            self.workers[name] = dataclasses.replace(worker, site=dataclasses.replace(worker.site, split=method))

    def online(self):
        return sorted(self.workers)

    def ask(self, sites, request, model, payloads=None):
        arrays = {name: array.copy() for name, array in model.arrays().items()} if model else None
        self._due += [(name, request, arrays, (payloads or {}).get(name, b"")) for name in sites]

    def replies(self, timeout_s):
        while self._due:
            name, request, arrays, payload = self._due.popleft()
            self.seen.append(self.workers[name].answer(request, arrays, payload))
            yield self.seen[-1]


def serve(directory, config, sites, credentials=None):
    """Run or resume a journal."""
    if not directory.exists():
        Journal.create(directory, config.to_dict()).close()
    with Journal(directory) as journal:
        return engine_for(config.kind)(
            journal, config, sites, create_aggregator(config.strategy), credentials=credentials
        ).run()


def measuring(directory, tables, directories, *, secure=False):
    """Run a run file on in-process sites; return the final state and the sites."""
    config = RunConfig.from_dict(tables | ({"secagg": {}} if secure else {}))
    credentials, parts = None, None
    if secure:
        (directory / "keys").mkdir(parents=True, exist_ok=True)
        credentials, parts = secure_federation(directory / "keys", list(directories))
    sites = WorkingSites(config, directories, parts)
    return config, sites, credentials
