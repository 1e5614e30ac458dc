"""The control plane is killed at every point of its actions. It recovers, gets the request again, and ends as ever."""

import collections
import contextlib
import gc
import pickle
import re
import shutil
import time
from unittest import mock

import pytest
from sqlalchemy import select

from fl.errors import ConfigError
from fl.system.files.archives import sync_tree
from server import backup
from server.actions import Actions, recovery
from server.actions.idempotency import AlreadySubmittedError, Idempotency
from server.backup import restoring
from server.events.hub import EventHub
from server.home import Home
from server.registry.registrar import Registrar
from server.retention.worker import RetentionWorker
from server.store import audit
from server.store.tables import Alias, Execution, Model
from tests.support import databases, members, pipelines
from tests.support.crash_points import crashes
from tests.support.pipelines import ADA, PASSES, PROJECT, ROOT, RUN
from tests.support.play import PlayedSuperLink

pytestmark = pytest.mark.guarantee

DAY_S = 86_400
RESTARTS = {("controller", "run.died"), ("controller", "run.start")}
"""A start that a crash has interrupted is repeated, and the audit log says so."""


class LastingSuperLink(PlayedSuperLink):
    """Outlasts the control plane, in a file. Its own writes are no points."""

    def __init__(self, file):
        super().__init__()
        self._file = file.open("r+b")
        self.known = pickle.load(self._file)

    def start_run(self, bundle, config):
        number = super().start_run(bundle, config)
        self._save()
        return number

    def finish(self, number, how, details=""):
        super().finish(number, how, details)
        self._save()

    def _save(self):
        self._file.seek(0)
        pickle.dump(self.known, self._file)
        self._file.flush()


class Centre(pipelines.Centre):
    """A control plane that starts on an existing state directory."""

    def __init__(self, folder):
        self.folder, self.home = folder, Home(folder / "home")
        self.centre = Registrar(self.home, connect=members.SuperLinkNodes)
        self.store, self.live, self.at_s = self.centre.registry.store, EventHub(), time.time()
        self.actions = Actions(self.centre, self.live, now=lambda: self.at_s)
        self.superlink = LastingSuperLink(folder / "superlink")
        self.sites = {name: folder.with_name(name) for name in ("site-1", "site-2")}
        self.restart()

    def close(self):
        self.centre.close()
        self.superlink._file.close()

    def tidy(self):
        """Do what the retention thread has done a few days later."""
        worker = RetentionWorker(self.store, self.home, self.live, now=lambda: time.time() + 3 * DAY_S)
        worker.find_copies()
        worker.complete_deletions()
        worker._delete_killed_submissions()
        worker._delete_partial_files()

    def facts(self):
        """Return all that must not depend on a crash. A run's name has the time of its submission."""
        self.tidy()
        with self.store.read() as session:
            audit.verify(audit.rows(session))
            entries = [row.action for row in audit.rows(session) if (row.via, row.action) not in RESTARTS]
            facts = {
                "models": session.execute(select(Model.number, Model.run, Model.digest).order_by(Model.number)).all(),
                "aliases": session.execute(select(Alias.name, Alias.model).order_by(Alias.number)).all(),
                "executions": session.execute(select(Execution.state, Execution.stage)).all(),
            }
        runs = self.runs()
        alive = {int(run.flower_run) for run in runs if run.state == "starting"}
        assert set(self.superlink.alive()) == alive
        paths = [path for part in (self.home.runs, self.home.models) for path in part.rglob("*")]
        names = (re.sub(r"\d{8}-\d{6}-[^/]*", "RUN", str(path.relative_to(self.home.path))) for path in paths)
        return facts | {
            "runs": [(run.title, run.project, run.state, run.rounds_done, run.is_purged) for run in runs],
            "files": sorted(name for name in names if not name.endswith("lock")),
            "audit": collections.Counter(entries),
        }


class Story:
    """A centre's life as a series of actions, each of which is also killed at each of its points."""

    def __init__(self, folder, postgres):
        self.folder = folder / "centre"
        self.folder.mkdir()
        self.points = 0
        self._postgres = postgres
        self._database = ""
        home = members.copy_home(self.folder / "home")
        home.runs.mkdir()
        if postgres:
            databases._move_store(home, postgres)
        (self.folder / "superlink").write_bytes(pickle.dumps({}))
        with self.centre() as centre:
            centre.actions.users.add_user(ROOT, "ada", "operator", [PROJECT])
            centre.write_data(100)

    def centre(self):
        return contextlib.closing(Centre(self.folder))

    def do(self, action):
        with self.centre() as centre:
            return action(centre)

    def crashing(self, action, facts=Centre.facts):
        """Do an action, and require that its repetition after any crash has the same result."""

        def in_child(begin):
            centre = Centre(self.folder)
            begin()
            action(centre)

        def repeat(centre):
            action(centre)
            return facts(centre)

        found = crashes(self.folder, in_child, after_reset=self._database_reset())
        outcomes = {point: self.do(repeat) for point in found}
        expected = self.do(facts)
        for point, outcome in outcomes.items():
            assert outcome == expected, point
        self.points += len(outcomes)
        return len(outcomes)

    def _database_reset(self):
        if not self._postgres:
            return lambda: None
        url_file = self.folder / "home/store-url"
        saved = url_file.read_text().rpartition("/")[2]
        return lambda: url_file.write_text(databases.new_database(self._postgres, template=saved))


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.extended)])
def store_backend(request):
    return request.param


@pytest.fixture
def postgres_or_none(request, store_backend):
    return request.getfixturevalue("postgres") if store_backend == "postgresql" else None


@pytest.fixture
def story(tmp_path, postgres_or_none, record_property):
    story = Story(tmp_path, postgres_or_none)
    gc.freeze()  # each point needs a collection before its fork
    yield story
    gc.unfreeze()
    record_property("points", story.points)


def submit(centre):
    with contextlib.suppress(AlreadySubmittedError):
        centre.actions.runs.submit(ADA, RUN, project=PROJECT, idempotency=Idempotency.of("key", RUN))


def schedule(centre):
    centre.tick(4, every_s=5)


def serve(centre):
    """Play the ServerApps, while the control plane does nothing."""
    centre.controller.tick = lambda: None
    return centre.serve()


def promote(centre):
    centre.actions.models.set_alias(ADA, "production", 1, expected=0)


def test_a_runs_life(story):
    assert story.crashing(submit)
    assert story.crashing(schedule)
    assert story.do(serve)
    assert story.crashing(schedule)
    assert story.crashing(promote)
    assert story.crashing(lambda centre: centre.actions.retention.delete_run(ADA, centre.runs()[0].name))
    facts = story.do(Centre.facts)
    assert ([run[2] for run in facts["runs"]], facts["aliases"]) == (["deleted"], [("production", 1)])


def test_a_pipelines_stages(story):
    def advance(centre):
        centre.reconcile()

    story.do(lambda centre: centre.apply(gate=PASSES, promote="production"))
    assert story.crashing(lambda centre: centre.trigger(idempotency_key="key"))
    while story.crashing(advance):
        story.do(schedule)
        story.do(serve)
        story.do(schedule)
    assert story.do(lambda centre: (centre.last().state, centre.alias())) == ("succeeded", 1)


@pytest.fixture
def trained(story):
    for action in (submit, schedule, serve, schedule, promote):
        story.do(action)
    return story


def test_a_backup(trained):
    directory = trained.folder / "backups"
    directory.mkdir()

    def write(centre):
        if not (directory / "backup.tar.gz").exists():
            backup.write(centre.home, directory / "backup.tar.gz")

    def facts(centre):
        backup.writing.remove_parts(directory, older_than_s=0)  # as the next day's backup does
        journals = backup.read(directory / "backup.tar.gz")["journals"]
        return centre.facts(), journals, sorted(path.name for path in directory.iterdir())

    assert trained.crashing(write, facts)


def begin_after_sync(begin):
    return lambda directory: (sync_tree(directory), begin())


def test_a_restore(trained, postgres_or_none, tmp_path):
    file, url_file = tmp_path / "backup.tar.gz", tmp_path / "url"
    trained.do(lambda centre: backup.write(centre.home, file))
    home = Home(trained.folder / "home")
    settings = home.config_file.read_text().replace(str(home.path / "store-url"), str(url_file))
    shutil.rmtree(home.path)

    def reset():
        if postgres_or_none:
            url_file.touch(0o600)
            url_file.write_text(databases.new_database(postgres_or_none))

    def restore(begin=lambda: None):
        if not postgres_or_none:
            begin()
        # Until the staged directory is complete, a restore does the same for both stores.
        with mock.patch.object(restoring, "sync_tree", begin_after_sync(begin) if postgres_or_none else sync_tree):
            recovery.restore(file, home, ROOT, settings=settings)

    def facts():
        return trained.do(Centre.facts), home.path.stat().st_mode, sorted(it.name for it in trained.folder.iterdir())

    outcomes = {}
    for point in crashes(trained.folder, restore, after_reset=reset):
        with pytest.raises(ConfigError, match="is not empty") if home.path.exists() else contextlib.nullcontext():
            restore()
        outcomes[point] = facts()
    expected = facts()
    assert expected[0]["aliases"] == [("production", 1)]
    for point, outcome in outcomes.items():
        assert outcome == expected, point
    trained.points += len(outcomes)
