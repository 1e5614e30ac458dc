"""Releases converge: the real commands, scheduler and registry, with each site's real controller and model repository.

Only the transport is replaced. ``Site.synchronise`` passes assignments, files and reports without gRPC and HTTP.
"""

import asyncio
import contextlib
import json
import random
import re
import shutil
import sqlite3
import time
from types import SimpleNamespace

import pytest
from sqlalchemy import update

from edge.home import Home
from edge.serving import assignments, owner
from edge.serving.controller import Controller
from edge.serving.overview import read as read_overview
from edge.serving.servers import Poll
from edge.site_file import ServingSettings, SiteFile
from fl.errors import FLError
from fl.policy.loader import Policy
from fl.policy.site_tables import ServingPolicy
from fl.predict.manifest import Input
from fl.serving.repository import Repository
from server.registry import releases as registry
from server.store import releases as stored
from server.store import tables
from tests.server.commands.test_model_release import Operator
from tests.support.artifacts import INPUTS, tabular_artifact
from tests.support.releases import LABELS


class Site:
    def __init__(self, fleet, name, key):
        self.fleet, self.name, self.is_online = fleet, name, True
        self.home = Home(fleet.folder / name)
        self.home.path.mkdir()
        self.file = SiteFile(id=name, gateways=("127.0.0.1:1",), serving=ServingSettings(servers="127.0.0.1:1"))
        self.policy = Policy(serving=ServingPolicy(models=("production",), keys=(key,)))
        self.repository = Repository(self.home.models(self.file))
        self.restart()

    def restart(self):
        self.controller = Controller(self.home, self.file, lambda: self.policy)
        self.controller._servers = SimpleNamespace(poll=lambda: Poll(statuses=(self.repository.status(),)))
        centre = SimpleNamespace(limits=SimpleNamespace(policy=None), site=self)
        self.assignments = assignments.Assignments(centre, self.controller, on_refusal=pytest.fail)

    def synchronise(self, ticks=2):
        """Apply the assignments, let the server and the controller take turns, and report."""
        with self.fleet.store.read() as session:
            assigned = registry.assignments(session, self.name) if self.is_online else ()
        for assignment in assigned:
            self.fleet.loop.run(self.assignments._apply_with_retries(assignment, self.policy.serving))
        for _ in range(ticks):
            self.repository.refresh()
            self.controller.tick()
        self.repository.refresh()
        if self.is_online:
            self.fleet.report_models(self.name, self.controller.report())

    def accept(self):
        (model,) = read_overview(self.home).models
        owner.request_acceptance(self.home, model, model.candidate, is_running=False)

    @property
    def model(self):
        """The registered model that answers requests, according to its file; 0 for none."""
        found = self.repository.models.get("production")
        return found.serving.manifest.lineage["round"] if found and found.serving else 0


async def copy_artifact(centre, release, directory, on_state):
    site = centre.site
    with site.fleet.store.read() as session:
        source = registry.file_for(session, site.fleet.home, site.name, release.digest)
    return shutil.copyfile(source, directory / "download")


class Federation(Operator):
    """Models 1 and 2 have the same schema, and model 3 has another input."""

    def __init__(self, folder, monkeypatch, loop):
        super().__init__(folder, monkeypatch)
        monkeypatch.setattr(assignments, "download", copy_artifact)
        self.folder, self.loop = folder, loop
        self.registry.now = self.now = time.time
        self.actions = self.control_plane.actions
        self.write_model(3, inputs=(*INPUTS, Input(name="crp", kind="number")))
        key = (folder / "release.key.pub").read_text().strip()
        self.sites = {name: Site(self, name, key) for name in LABELS}

    def write_model(self, number, **options):
        lineage = {"round": number, "parameters_digest": f"model-{number}"}
        tabular_artifact(self.folder / f"{number}.onnx", bias=number, lineage=lineage, **options)

    def settle(self, ticks=2):
        self.now_s = time.time()
        for site in self.sites.values():
            site.synchronise(ticks)
        offline = [name for name, site in self.sites.items() if not site.is_online]
        with self.store.write() as session:
            session.execute(update(tables.Site).where(tables.Site.id.in_(offline)).values(seen_s=self.now_s - 600))
        if self.serving().releases:
            self.advance()

    def release(self, model, *options):
        self.promote(model)
        return self.run(" ".join(("fl model release production --key FILE", *options)))

    def run(self, commands):
        """Run a command line as the status prints it."""
        for line in commands.split(" && "):
            if promotion := re.fullmatch(r"fl model promote (\d) production", line):
                self.promote(int(promotion[1]))  # the command would copy the model's file, which these models lack
                continue
            line = line.replace("--key FILE", f"--key release.key --detach --file {self.serving().model}.onnx")
            result = self.fl(line.removeprefix("fl model "))
        return result

    def models(self):
        return {name: site.model for name, site in self.sites.items()}

    def intended(self):
        """Each site's model according to the list of releases alone."""
        with self.store.read() as session:
            live = [row for row in stored.history(session, "default", "production") if row.state not in stored.ENDED]
        return {
            name: next((row.model for row in live if not row.site_ids or name in row.site_ids), 0) for name in LABELS
        }

    def status(self):
        """Return the exit status, and the fixes that ``fl model status`` prints."""
        result = self.fl("status")
        return result.exit_code, result.stderr.splitlines()

    def apply_a_fix(self, fixes):
        """Do what the first line says."""
        fix = fixes[0]
        if "fl site model accept" in fix:
            for name in LABELS.keys() & re.findall(r"\w+", fix):
                self.sites[name].accept()
        else:
            self.run(fix.partition(": ")[2])
        self.settle()

    @contextlib.contextmanager
    def database(self):
        with contextlib.closing(sqlite3.connect(self.store.engine.url.database)) as connection:
            yield connection

    def back_up(self):
        self.backup = sqlite3.connect(":memory:")
        with self.database() as connection:
            connection.backup(self.backup)

    def restore(self):
        with self.store.read() as session:
            lost = stored.next_number(session, "default", "production")
        with self.database() as connection:
            self.backup.backup(connection)
        with self.store.write() as session:
            stored.skip_numbers(session, backup_age_s=60 * lost)


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with asyncio.Runner() as loop:
        made = Federation(tmp_path, monkeypatch, loop)
        made.back_up()
        with contextlib.closing(made.store):
            yield made


def test_a_site_that_missed_a_release_returns_to_its_model_through_a_new_one(fleet):
    fleet.write_model(3)
    lyon = fleet.sites["lyon"]
    for model in (1, 2, 3):
        lyon.is_online = model != 2
        fleet.release(model, "--max-p95-ms 50")
        fleet.settle()
    fix = "fl model release production --key FILE --max-p95-ms 50.0"
    warning = " ".join(fleet.fl("rollback production").stderr.split())
    assert re.search(f"warning: lyon cannot go back .*: {fix}", warning)
    fleet.settle()
    assert fleet.models() == {"berlin": 2, "oslo": 2, "lyon": 1}
    assert fleet.status() == (3, [f"a new release is needed at lyon: {fix}"])
    assert "as production v4" in fleet.run(fix).stderr
    assert "v4 is already the release" in fleet.run(fix).stderr
    fleet.settle()
    assert (set(fleet.models().values()), fleet.status()) == ({2}, (0, []))


def test_a_new_schema_needs_the_operators_declaration_and_each_owners_acceptance(fleet):
    berlin, oslo, lyon = (fleet.sites[name] for name in ("berlin", "oslo", "lyon"))
    fleet.release(1)
    fleet.settle()
    fleet.release(3)
    fleet.settle()
    assert (set(fleet.models().values()), fleet.serving().releases[0].state) == ({1}, "halted")
    lyon.is_online = False
    fleet.release(3, "--new-schema")
    fleet.settle()
    berlin.accept()
    for site in (berlin, oslo):
        site.restart()
    fleet.settle()
    assert fleet.models() == {"berlin": 3, "oslo": 1, "lyon": 1}
    assert "v3 waiting: its new schema needs the owner's acceptance" in " ".join(fleet.fl("status").stdout.split())
    assert "additional input crp" in oslo.controller.report()[0].reason
    status, fixes = fleet.status()
    assert (status, fixes[1]) == (3, "at oslo, the owner runs fl site model accept production")
    assert "has_new_schema" not in (berlin.home.serving / "default@production/rollout.json").read_text()  # for 0.2.0

    # The next release has no new schema of its own, but oslo and lyon have yet to accept the last one.
    lyon.is_online = True
    fleet.release(3, "--window 100")
    fleet.settle()
    assert [site.active for site in fleet.serving().sites] == [4, 1, 1]
    fleet.apply_a_fix(fleet.status()[1])
    assert (set(fleet.models().values()), fleet.status()) == ({3}, (0, []))
    fleet.release(2)
    fleet.settle()
    assert (set(fleet.models().values()), fleet.serving().releases[0].state) == ({3}, "halted")


def test_a_declaration_is_not_repeated_for_a_model_of_another_task(fleet):
    fleet.release(1)
    fleet.settle()
    fleet.release(3, "--new-schema")
    fleet.settle()
    fleet.sites["berlin"].accept()
    fleet.settle()
    with fleet.store.write() as session:
        session.get_one(tables.Model, 3).schema_digest = "another task"
    fleet.release(2)
    assert not fleet.serving().releases[0].has_new_schema


def test_a_restore_from_before_the_first_release_names_the_sites_that_serve_one(fleet):
    fleet.release(2)
    fleet.settle()
    fleet.restore()
    fleet.settle()
    result = fleet.fl("status --json")
    (problem,) = json.loads(result.stdout)[0]["problems"]
    assert (result.exit_code, problem["count"], "v1 is unknown" in problem["cause"]) == (3, 3, True)
    fleet.run(problem["command"])
    fleet.settle()
    assert (set(fleet.models().values()), fleet.status()) == ({1}, (0, []))


def take_a_step(fleet, draw):
    site = draw.choice(list(fleet.sites.values()))
    step = draw.choice(["release"] * 6 + ["withdraw", "outage"] * 3 + ["rollback", "owner", "backup", "restore"])
    live = [row.number for row in fleet.serving().releases if row.state not in stored.ENDED]
    if step == "release":
        options = [option for option in (f"--sites {site.name}", "--new-schema") if draw.random() < 0.25]
        others = [model for model in (1, 1, 2, 2, 3) if model != fleet.serving().model]
        fleet.release(draw.choice(others), "--retry", *options)
    elif step == "withdraw" and live:
        fleet.fl(f"withdraw production --model-version {draw.choice(live[:2])}")
    elif step == "rollback":
        fleet.fl("rollback production")
    elif step == "outage":
        site.is_online = not site.is_online
        site.restart()
    elif step == "owner" and site.is_online and (served := site.controller.report()[0]).active:
        if served.state == "waiting":
            site.accept()
        else:
            owner.request_rollback(site.home, read_overview(site.home).models[0], served.active, is_running=False)
    elif step == "backup":
        fleet.back_up()
    elif step == "restore" and all(site.is_online for site in fleet.sites.values()):
        fleet.restore()


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, 4, 11, 20])  # use range(100) after changing the rules of releases
def test_every_site_serves_the_intended_model_or_the_status_names_it_with_a_fix_that_works(fleet, seed):
    draw, highest = random.Random(seed), dict.fromkeys(LABELS, 0)
    for model in (1, 2):
        fleet.release(model)
        fleet.settle()
    for _ in range(14):
        with contextlib.suppress(FLError):  # such as a rollback without an earlier model
            take_a_step(fleet, draw)
        if draw.random() < 0.25:  # the next step comes while the sites are still loading
            fleet.settle(ticks=0)
            continue
        fleet.settle()
        fleet.settle()  # a halt is a further change
        status, fixes = fleet.status()
        for name, site in fleet.sites.items():
            if site.model != fleet.intended()[name]:
                assert (status, any(name in fix for fix in fixes)) == (3, True), fleet.fl("status").output
            installed = site.controller._entry("default", "production").model.rollout.latest
            assert installed >= highest[name]
            highest[name] = installed

    for site in fleet.sites.values():
        site.is_online = True
    fleet.settle()
    fleet.settle()
    for _ in range(12):
        if not (fixes := fleet.status()[1]):
            break
        fleet.apply_a_fix(fixes)
        fleet.settle()
    assert fleet.models() == fleet.intended()
    assert fleet.status()[0] == 0 or fleet.serving().releases[0].state == "halted", fleet.fl("status").output
