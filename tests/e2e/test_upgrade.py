"""A release is upgraded during a secure, private run and brought back, following docs/how-to/upgrade.md."""

import contextlib
import datetime
import json
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
import tomli_w
from sqlalchemy import select

from edge.approvals import store as approvals
from edge.home import Home as SiteHome
from fl import __version__
from fl.config import read_toml
from fl.journal.event_log import Journal, load_state
from fl.link import token
from fl.privacy.ledger import FILE
from fl.system.files import write_atomic
from server.actions import Actions
from server.actions.users import digest
from server.home import Home
from server.registry.registrar import Registrar
from server.store.database import REVISION
from server.store.tables import Run
from tests.support import old_release
from tests.support.control_planes import OPERATOR
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1800), pytest.mark.extended]

SITES = ("site-1", "site-2", "site-3")
RUN = {
    "run": {"name": "hidden", "rounds": 2_000, "seed": 11},
    "task": {"name": "digits", "network": "linear"},
    "round": {"min_online": 3, "quorum": 3, "deadline_s": 180.0},
    "evaluation": {"sites_every": 0},
    "secagg": {},
    "privacy": {"epsilon": 4.0, "max_dropouts": 0, "spare_rounds": 2_000},
}
POLICY = "version = 2\n\n[privacy]\nepsilon = 20.0\n\n[approvals]\nenabled = true\n"
RELEASES = {"0.2.0": "9738fb56", "0.3.0": "aa465822", "0.4.0": "4733e675"}
STORE_REVISIONS = {"0.2.0": "0011", "0.3.0": "0011", "0.4.0": "0012"}

ADD_MEMBERS = """
import runpy, sys
from pathlib import Path
from server.actions import Actions
from server.home import Home
from server.registry.registrar import Registrar
from server.store.audit import Actor

registrar = Registrar(Home(Path(sys.argv[1])))
runpy.run_path(sys.argv[2])["join"](registrar, "stolen")
users = Actions(registrar).users
operator = Actor(who="operator", via="cli")
for name in ("ada", "eve"):
    users.add_user(operator, name, "operator")
for name in ("ada", "ada", "eve"):
    print(users.add_token(operator, name).secret)
"""
PRINT_BUNDLE_DIGEST = """
import hashlib, sys
from pathlib import Path
from server.flower.runs import build_app

journal = Path(sys.argv[1])
print(hashlib.sha256(build_app(journal, journal.parent)).hexdigest())
"""


def output_of(python, *arguments):
    done = subprocess.run([python, "-P", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


class ReleasedCentre(RealCentre):
    """A centre that its own release sets up, because the current code would migrate its store."""

    def fl(self, *arguments):
        return output_of(self.pythons[0], "-m", "fl.cli", *arguments, "--home", self.home.path)

    def initialise(self, config):
        (address,) = config.addresses
        options = ("--address", address, "--listen", address, "--roster-key-here", "--approval", "automatic")
        self.fl("server", "init", *options)
        tables = read_toml(self.home.config_file)
        tables.setdefault("control", {})["listen"] = config.control.listen
        self.home.config_file.write_text(tomli_w.dumps(tables))

    def invite(self, name):
        return token.decode(self.fl("site", "add", name))

    def store_revision(self):
        with contextlib.closing(sqlite3.connect(self.home.store)) as database:
            return database.execute("SELECT version_num FROM alembic_version").fetchone()[0]

    def site_releases(self):
        return {site["release"] for site in json.loads(self.fl("site", "list", "--json")) if site["site"] in SITES}


@pytest.mark.parametrize("release", RELEASES)
def test_a_custom_task_keeps_the_digest_that_its_owners_allowed(tmp_path, release):
    old = old_release.install(tmp_path / "old", RELEASES[release])
    (tmp_path / "mine.py").write_text("from fl import Task\n\n\nclass Mine(Task): ...\n")
    config = {"run": RUN["run"], "task": {"name": "mine:Mine"}, "strategy": {"name": "fedavg"}}
    digests = []
    for python, journal in ((old, tmp_path / "before"), (sys.executable, tmp_path / "after")):
        Journal.create(journal, config).close()
        digests.append(output_of(python, "-c", PRINT_BUNDLE_DIGEST, journal))
    assert digests[0] == digests[1] != ""


@pytest.mark.parametrize("release", RELEASES)
def test_a_federation_is_upgraded_during_a_secure_run_and_goes_back(tmp_path, monkeypatch, release):
    """The owner of site-1 upgrades the policy, that of site-2 approves the study, and that of site-3 lists the app."""
    old = old_release.install(tmp_path / "old", RELEASES[release])
    new = sys.executable
    monkeypatch.chdir(tmp_path)  # in the repository, the old interpreter would import the current source
    state = tmp_path / ".fedfleet"
    state.mkdir()

    def shell(python, commands, folder=tmp_path):
        env = {**os.environ, "PATH": f"{Path(python).parent}:{os.environ['PATH']}"}
        done = subprocess.run(["sh", "-ec", commands], cwd=folder, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def step(python, name, folder=tmp_path):
        shell(python, old_release.documented_step(name), folder)

    def continues():
        """Wait for two more rounds, of which the second began after the call."""
        wanted = load_state(journal).committed_rounds + 2

        def has_continued():
            run = load_state(journal)
            assert run.ended is None, run.ended
            return run.committed_rounds >= wanted

        centre.wait(has_continued, "two rounds", timeout_s=900)

    def records():
        """Return each site's privacy ledger and egress log."""
        files = [file for site in SITES for file in (state / site / "secagg" / FILE, *(state / site).glob("egress/0*"))]
        assert len(files) == 2 * len(SITES)
        return {file: file.read_bytes() for file in files}

    def assert_extended(before):
        now = records()
        assert all(now[file].startswith(text) and now[file] != text for file, text in before.items())
        return now

    def stop_centre():
        centre.up.terminate()
        centre.up.wait()

    def replace_sites(python):
        for site in SITES:
            argv = centre.sites.children[site].argv
            centre.sites.stop(site, timeout_s=120)
            centre.sites.start(site, [python, *argv[1:]], env=os.environ, log=state / site / "site.log")

    def approve(python, *, days):
        """Approve the only study of site-2, and return the decision."""
        (study,) = approvals.entries(approving_site)
        until = datetime.datetime.now(datetime.UTC).date() + datetime.timedelta(days=days)
        shell(python, f"fl site study approve {study.id} --until {until} --home {approving_site.path}")
        return approvals.read_decision(approving_site, study.scope)

    for site in SITES:
        (state / site).mkdir()
        (state / site / "policy.toml").write_text(POLICY)
    approving_site = SiteHome(state / "site-2")
    (approving_site.path / "policy.toml").write_text(f"{POLICY}every_study = true\n")
    members = tmp_path / "members.py"
    members.write_text(shell(new, f"git show {RELEASES[release]}:tests/support/members.py", old_release.ROOT))
    centre = ReleasedCentre(state, sites=3, pythons=(old, old))
    try:
        leaked, kept, eves = output_of(old, "-c", ADD_MEMBERS, centre.home.path, members).split()
        (tmp_path / "run.toml").write_text(tomli_w.dumps(RUN | {"round": RUN["round"] | {"sites": SITES}}))
        journal = tmp_path / json.loads(shell(old, "fl run start run.toml --detach --json"))["journal"]
        app = output_of(old, "-c", PRINT_BUNDLE_DIGEST, journal)
        write_atomic(state / "site-3" / "policy.toml", f'{POLICY}\n[apps]\nbuiltin = false\nallow = ["{app}"]\n')
        centre.wait(lambda: approvals.pending(approving_site), "the study")
        first_approval = approve(old, days=30)
        continues()
        assert centre.store_revision() == STORE_REVISIONS[release]
        step(old, "backup")
        before = records()

        stop_centre()
        centre.pythons = (new, old)
        centre.start()
        continues()
        before = assert_extended(before)
        replace_sites(new)
        shell(new, f"fl site policy upgrade --policy-version 3 --home {state / 'site-1'}")
        continues()
        assert centre.site_releases() == {__version__}
        assert centre.store_revision() == REVISION
        renewal = approve(new, days=60)  # after the return, the old release works under this decision
        assert renewal.until_s > first_approval.until_s
        assert renewal.by
        with centre.client() as client, contextlib.closing(Registrar(centre.home)) as registrar:
            later = client.start_run(config=RUN | {"run": {"name": "later", "rounds": 1}, "round": {"min_online": 4}})
            actions = Actions(registrar)
            actions.sites.revoke(OPERATOR, "stolen")
            actions.users.disable_user(OPERATOR, "eve")
            actions.users.revoke_token(OPERATOR, "ada", digest(leaked))
        before = assert_extended(before)

        stop_centre()
        upgraded_rounds = load_state(journal).committed_rounds
        if release == "0.2.0":
            step(new, "policy", state / "site-1")
        replace_sites(old)
        step(new, "export")
        step(old, "restore")
        assert 2 <= load_state(journal).committed_rounds <= upgraded_rounds - 4
        centre.pythons = (old, old)
        centre.start()
        step(old, "confirm")
        continues()
        assert centre.site_releases() == {release}
        assert centre.store_revision() == STORE_REVISIONS[release]
        assert_extended(before)

        stop_centre()  # the current code migrates the store below, which it refuses while an older centre runs
        shell(old, "fl audit verify")
        for site in SITES:
            shell(old, f"fl site log --verify --home {state / site}")
        with contextlib.closing(Registrar(centre.home)) as registrar:
            assert registrar.registry.show("stolen").state == "revoked"
            assert registrar.rosters.current().active() == list(SITES)
            assert [bool(Actions(registrar).users.find_token(it)) for it in (leaked, kept, eves)] == [
                False,
                True,
                False,
            ]
            with registrar.registry.store.read() as session:
                assert session.scalars(select(Run.name)).all() == [journal.name]
        assert (Home(state / "server.upgraded").runs / later).is_dir()
    finally:
        centre.end()
