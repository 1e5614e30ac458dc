"""Release 0.2.0 is upgraded during a secure, private run and brought back, following docs/how-to/upgrade.md."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import tomli_w
from sqlalchemy import select

from fl.config import read_toml
from fl.journal.event_log import load_state
from fl.privacy.ledger import FILE
from server.actions import Actions
from server.actions.users import digest
from server.home import Home
from server.registry.registrar import Registrar, init_home
from server.store.tables import Run
from tests.support import members, old_release, real_centre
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
POLICY = "version = 2\n\n[approvals]\nenabled = true\n\n[privacy]\nepsilon = 20.0\n"


def init_old_home(home, config, **options):
    """Initialise a centre without the key of ``[control]`` that 0.2.0 refuses."""
    init_home(home, config, **options)
    tables = read_toml(home.config_file)
    del tables["control"]["standby_after_s"]
    home.config_file.write_text(tomli_w.dumps(tables))


def test_a_federation_is_upgraded_during_a_secure_run_and_goes_back(tmp_path, monkeypatch):
    old, new = old_release.install(tmp_path / "old", "9738fb56"), sys.executable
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

    def releases():
        with contextlib.closing(Registrar(centre.home)) as registrar:
            return {registrar.registry.show(site).release for site in SITES}

    for site in SITES:
        (state / site).mkdir()
        (state / site / "policy.toml").write_text(POLICY)
    monkeypatch.setattr(real_centre, "init_home", init_old_home)
    centre = RealCentre(state, sites=3, pythons=(old, old))
    try:
        with contextlib.closing(Registrar(centre.home)) as registrar:
            members.join(registrar, "stolen")
            users = Actions(registrar).users
            users.add_user(OPERATOR, "ada", "operator")
            users.add_user(OPERATOR, "eve", "operator")
            leaked, kept, eves = (users.add_token(OPERATOR, name).secret for name in ("ada", "ada", "eve"))
        (tmp_path / "run.toml").write_text(tomli_w.dumps(RUN | {"round": RUN["round"] | {"sites": SITES}}))
        journal = tmp_path / json.loads(shell(old, "fl run start run.toml --detach --json"))["journal"]
        continues()
        step(old, "backup")
        before = records()

        stop_centre()
        centre.pythons = (new, old)
        centre.start()
        continues()
        before = assert_extended(before)
        replace_sites(new)
        shell(new, f"fl site policy upgrade --version 3 --home {state / 'site-1'}")
        continues()
        assert releases() == {"0.3.0"}
        with centre.client() as client, contextlib.closing(Registrar(centre.home)) as registrar:
            later = client.start_run(config=RUN | {"run": {"name": "later", "rounds": 1}, "round": {"min_online": 4}})
            actions = Actions(registrar)
            actions.sites.revoke(OPERATOR, "stolen")
            actions.users.disable_user(OPERATOR, "eve")
            actions.users.revoke_token(OPERATOR, "ada", digest(leaked))
        before = assert_extended(before)

        stop_centre()
        upgraded_rounds = load_state(journal).committed_rounds
        step(new, "policy", state / "site-1")
        replace_sites(old)
        step(new, "export")
        step(old, "restore")
        assert 2 <= load_state(journal).committed_rounds <= upgraded_rounds - 4
        centre.pythons = (old, old)
        centre.start()
        step(old, "confirm")
        continues()
        assert releases() == {"0.2.0"}
        assert_extended(before)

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
        shell(old, f"fl audit verify; fl site log --verify --home {state / 'site-1'}")
    finally:
        centre.end()
