"""No site's own update, count or metric reaches the centre in a default run, but the search finds them without masks.

The centre validates the run file, and its engine asks four real workers with the strict policy, whose owners approve
what waits for them. The search covers every reply and every file of the journal.
``tests/e2e/test_own_numbers.py`` searches a real centre's state directory.
"""

import collections
import contextlib
import dataclasses
import shutil

import numpy as np
import pytest

from edge.home import Home
from edge.owner.admission import admit
from fl import disclosure
from fl.aggregation.site_state import state_ref_for
from fl.config import task_specs
from fl.errors import NotNowError
from fl.flower import signing
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import Journal
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.projects import plugins
from fl.protocol.operations import Initialise, SendIdentical
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.registry.comparison import with_overrides
from fl.tasks.script import loaded_script
from fl.worker import worker
from fl.worker.state_store import MemoryStore
from fl.workflows.kinds import engine_for
from server.journals import validate_config
from simulations.engine.secure import secure_federation
from tests.support import planted
from tests.support.approvals import BUILTIN_BUNDLE, a_home, a_request
from tests.support.planted import ROWS, OwnNumbers, Search


class WatchedSites:
    """A transport to real workers, which gives each reply to a search."""

    def __init__(self, config, journal, folder, keys, search):
        self._config, self._journal, self._folder, self._keys, self._search = config, journal, folder, keys, search
        self._stores = {name: MemoryStore() for name in ROWS}
        self._due = collections.deque()
        self._split = "hash"
        self._bundle = BUILTIN_BUNDLE
        if ":" in config.task["name"]:
            files = plugins.module_files(config.task["name"], folder / "project", code=config.code)
            self._bundle = signing.task_bundle(files)
        self.processes = loaded_script.Processes(len(ROWS))
        self.amend({})

    def amend(self, agreed):
        self._table = with_overrides(self._config.to_dict()["task"], agreed)
        self._task = registry.create(self._table["name"], options(self._table), search_path=self._folder / "project")

    def use_split(self, method):
        self._split = method

    def online(self):
        return sorted(ROWS)

    def ask(self, sites, request, model, payloads=None):
        arrays = {name: array.copy() for name, array in model.arrays().items()} if model else None
        self._due += [(name, request, arrays, (payloads or {}).get(name, b"")) for name in sites]

    def replies(self, timeout_s):
        while self._due:
            reply = self._answer(*self._due.popleft())
            place = f"the reply to {reply.release.request} {reply.request.stage}"
            self._search.add(place, dataclasses.replace(reply, request=None, release=None, vector=None))
            if reply.vector is not None:
                pieces = [reply.vector] if isinstance(reply.vector, np.ndarray) else reply.vector
                self._search.masked.append((place, b"".join(map(bytes, pieces))))
            if reply.request.phase == "secagg":
                assert not reply.report.get("samples_per_s"), "with the duration, the pace gives the count"
            yield reply

    def _answer(self, name, request, arrays, payload):
        config, directory = self._config, self._folder / name
        access = self._admit(Home(directory), request).access
        site = Site(name, directory / "data", split=self._split, access=access, num_rounds=config.run.rounds)
        answering = worker.Worker(self._task, config.training, site, self._keys[name], store=self._stores[name])
        place = loaded_script.Place(processes=self.processes, directory=directory / "project", may_stay=True)
        with loaded_script.placed(place), disclosure.running_app(place.directory):
            return answering.answer(request, arrays, payload, state_ref_for(config, self._journal.state, name, request))

    def _admit(self, home, request):
        asked = a_request(request, self._table, tables=self._config.to_dict(), bundle=self._bundle)
        asked = dataclasses.replace(asked, split=self._split)
        with contextlib.suppress(NotNowError):
            return admit(home, home.site(), Policy.from_file(home.policy), asked)
        planted.approve_pending(home)
        return admit(home, home.site(), Policy.from_file(home.policy), asked)


def run(kind, folder, monkeypatch, **keys):
    """Run a kind's default run file; return the search, and each site's own numbers."""
    tables = planted.write_project(kind, folder / "project") | keys
    config = validate_config(RunConfig.from_dict(tables), folder / "project")
    (folder / "keys").mkdir()
    credentials, secure = secure_federation(folder / "keys", list(ROWS))
    for name in ROWS:
        planted.write_data(kind, name, folder / name / "data")
        shutil.copytree(folder / "project", folder / name / "project")
        home = a_home(
            folder / name, PRESETS["strict"].replace('# model_dirs = ["/models"]', f'model_dirs = ["{folder}"]')
        )
        home.site_file.write_text(f'id = "{name}"\ngateways = ["127.0.0.1:1"]\ndata_dir = "{home.path}/data"\n')
        shutil.copy(home.policy, secure[name].directory)

    own = {name: OwnNumbers.planted_at(name) for name in ROWS}
    compute = worker.compute

    def compute_and_note(job):
        result = compute(job)
        if not isinstance(job.operation, Initialise | SendIdentical):  # only the planted records are a site's own there
            own[job.site.id].add(result)
        return result

    monkeypatch.setattr(worker, "compute", compute_and_note)
    search = Search()
    with Journal.create(folder / "journal", config.to_dict(), durable=False) as journal:
        sites = WatchedSites(config, journal, folder, secure, search)
        strategy = create_aggregator(config.strategy)
        try:
            state = engine_for(config.kind)(journal, config, sites, strategy, credentials=credentials).run()
        finally:
            sites.processes.close()
    assert state.ended.status == "completed"
    search.add_files(folder / "journal")
    return search, own


def test_every_built_in_task_has_planted_values():
    assert task_specs.TASKS.keys() - task_specs.ANALYSES.keys() <= planted.TASKS.keys()


@pytest.mark.parametrize("kind", planted.TASKS)
def test_a_default_run_shows_no_sites_own_numbers(kind, tmp_path, monkeypatch):
    search, own = run(kind, tmp_path, monkeypatch)
    assert search.masked
    assert all(len(numbers.updates) > 1 for numbers in own.values()), "every site has taken part"
    for site, numbers in own.items():
        found = search.findings(numbers)
        assert not found, f"{site}: {found}"


@pytest.mark.parametrize("kind", planted.TASKS)
def test_the_search_finds_them_in_an_unmasked_run(kind, tmp_path, monkeypatch):
    search, own = run(kind, tmp_path, monkeypatch, secagg=False)
    expected = {"update", "count"} if kind == "analysis" else {"update", "count", "metric"}
    for numbers in own.values():
        assert search.findings(numbers).keys() >= expected


def test_the_search_finds_a_record_in_a_model_and_an_update_that_is_only_rounded():
    own, search = OwnNumbers.planted_at("oslo"), Search()
    search.add("model", {"high": np.float32(planted.table_of("oslo")[["age", "crp"]].max())})
    search.masked.append(("vector", np.round(own.updates[0] * 1000).astype("<i4").tobytes()))
    assert search.findings(own) == {"record": ["model high"], "update": ["vector"]}
