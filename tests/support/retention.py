"""A centre on a simulated clock, whose runs are copies of one real run: its journal, and its rows in SuperLink."""

import contextlib
import dataclasses
import json
import random
import shutil
import sqlite3
import time
from pathlib import Path

from flwr.app import Context, RecordDict
from flwr.supercore.constant import NOOP_FEDERATION_ID, TaskType
from flwr.supercore.fab import Fab
from sqlalchemy import select, update

from fl.system.files.disk import size_bytes
from server import web
from server.actions import Actions
from server.retention.worker import RetentionWorker
from server.scheduler import recover
from server.settings.retention import RetentionConfig
from server.store import audit
from server.store.tables import Counter, Model, Run, Site, Use
from tests.support import control_planes, journals
from tests.support.superlink_state import state_in

DAY_S = 86_400.0
ID_COLUMNS = ("run_id", "task_id", "primary_task_id", "series_id")


@dataclasses.dataclass(frozen=True)
class Template:
    """A completed run's journal, and a SuperLink database that has only that run."""

    journal: Path
    database: Path


def make_template(folder):
    """Run the engine with in-process sites, and let Flower's own code store a finished run."""
    journal = journals.journal(folder / "template")
    submit(state_in(folder / "state.db"), {"journal": "$STATE_DIR/runs/template"})
    return Template(journal, folder / "state.db")


def submit(state, config, *, fab=b"bundle", is_finished=True):
    """Store a Flower run as SuperLink's handlers do, and return its ID."""
    digest = state.store_app(Fab("", fab, {}), NOOP_FEDERATION_ID, f"@fedfleet/{fab.hex()[:16]}", "serverapp", "ada")
    run_id = state.create_run("fedfleet/run", "1", digest, config, NOOP_FEDERATION_ID, None, "", TaskType.SERVER_APP)
    (run,) = state.get_run_info(run_ids=[run_id])
    state.claim_task(run.primary_task_id)
    state.activate_task(run.primary_task_id)
    state.add_task_log(run.primary_task_id, "round 1 committed\n" * 500)
    state.set_run_series_context(run.series_id, Context(run_id, 0, {}, RecordDict(), config))
    if is_finished:
        state.finish_task(run.primary_task_id, "completed", "")
    return run_id


def row_counts(database):
    """The number of rows in each table that has any."""
    with contextlib.closing(sqlite3.connect(database)) as db:
        tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        counts = {table: db.execute(f'SELECT count(*) FROM "{table}"').fetchone()[0] for table in tables}
    return {table: count for table, count in counts.items() if count}


class Centre:
    """An in-process control plane with one site and the retention worker."""

    def __init__(self, folder, template):
        self.control_plane = control_planes.create(folder, access={"writes_per_minute": 1e6})
        web.install(self.control_plane.app)
        self.store, self.home, self.template = self.control_plane.store, self.control_plane.actions.home, template
        self.now_s, self._random = time.time(), random.Random(1)
        self.actions = Actions(self.control_plane.actions.registrar, self.control_plane.live, now=lambda: self.now_s)
        self.worker = RetentionWorker(self.store, self.home, self.control_plane.live, now=lambda: self.now_s)
        self.home.superlink.mkdir(exist_ok=True)
        with contextlib.closing(sqlite3.connect(template.database)) as source, self._superlink() as db:
            source.backup(db)
            self._rows = {}
            for table in row_counts(template.database):
                found = db.execute(f'SELECT * FROM "{table}"')
                rows = [dict(zip((column[0] for column in found.description), row, strict=True)) for row in found]
                if rows[0].keys() & {*ID_COLUMNS, "fab_hash"}:
                    self._rows[table] = rows
                    db.execute(f'DELETE FROM "{table}"')
        with self.store.write() as session:
            session.add(control_planes.a_site("north"))

    def set_policy(self, **keys):
        self.home.write_config(dataclasses.replace(self.home.config(), retention=RetentionConfig(**keys)))

    def add_run(self, name, *, initial_model="", **columns):
        """Add a run that finishes now, through the journal importer, and return the number of its model."""
        shutil.copytree(self.template.journal, self.home.runs / name)
        recover.adopt(self.store, self.home.runs)
        flower_run = self.add_flower_run(name)
        with self.store.write() as session:
            run = session.scalars(select(Run).where(Run.name == name)).one()
            config = json.loads(run.config)
            config["run"]["initial_model"] = initial_model or None
            times = {"submitted_s": self.now_s - 60, "changed_s": self.now_s, "finished_s": self.now_s}
            for key, value in {"config": json.dumps(config), "flower_run": str(flower_run), **times, **columns}.items():
                setattr(run, key, value)
            for action in ("run.start", "run.complete"):
                audit.append(
                    session, control_planes.OPERATOR, action, name, before={"state": "a"}, after={"state": "b"}
                )
            session.add(Use(run=run.number, from_s=self.now_s - 60, to_s=self.now_s, sites=3))
            session.execute(update(Model).where(Model.run == run.number).values(created_s=self.now_s))
            return session.scalar(select(Model.number).where(Model.run == run.number))

    def add_flower_run(self, name):
        """Copy the template's rows in SuperLink with new IDs, add traffic counters, and return the Flower run ID."""
        ids = {}
        with self._superlink() as db:
            for table, rows in self._rows.items():
                for original in rows:
                    row = {key: value for key, value in original.items() if key != "id"}
                    for key in (key for key in ID_COLUMNS if key in row):
                        row[key] = ids.setdefault(row[key], self._random.randrange(-(2**63), 2**63))
                    if "override_config" in row:
                        row["override_config"] = json.dumps({"journal": f"$STATE_DIR/runs/{name}"})
                        run_id = row["run_id"] % 2**64
                    names, marks = ", ".join(f'"{key}"' for key in row), ", ".join("?" * len(row))
                    db.execute(f'INSERT OR IGNORE INTO "{table}" ({names}) VALUES ({marks})', list(row.values()))
        with self.store.write() as session:
            for site in session.scalars(select(Site.number)).all():
                session.add(Counter(site=site, run_id=str(run_id), up_bytes=1000, down_bytes=2000, calls=10))
        return run_id

    def pass_day(self, day):
        """Complete one run, and let the retention worker do its pass. Every 30th model is promoted."""
        self.now_s += DAY_S
        model = self.add_run(f"{time.strftime('%Y%m%d-000000', time.gmtime(self.now_s))}-daily")
        if day % 30 == 0:
            self.actions.models.set_alias(control_planes.OPERATOR, "production", model)
        for task in (self.worker.find_copies, self.worker.apply_policy, self.worker.expire_uses):
            task()
        self.worker.complete_deletions()

    def sizes(self):
        """Bytes on disk by part. The write-ahead logs, which SQLite limits to about 4 MiB each, are emptied first."""
        for database in (self.home.store, self.home.superlink_database):
            with contextlib.closing(sqlite3.connect(database)) as db:
                db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        parts = {"runs/": self.home.runs, "models/": self.home.models, "superlink/": self.home.superlink_database}
        return {name: size_bytes(path) for name, path in {**parts, "store.db": self.home.store}.items()}

    def close(self):
        self.store.close()

    @contextlib.contextmanager
    def _superlink(self):
        with contextlib.closing(sqlite3.connect(self.home.superlink_database)) as db, db:
            yield db
