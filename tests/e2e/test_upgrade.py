"""The previous release is upgraded during a secure run, and brought back, following docs/how-to/upgrade.md."""

import contextlib
import datetime
import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from sqlalchemy import select

from edge.home import Home as SiteHome
from edge.owner.approvals import store as approvals
from fl.journal.event_log import Journal, load_state
from fl.privacy.ledger import FILE
from fl.system.files import write_atomic
from server.actions import Actions
from server.actions.users import digest
from server.home import Home
from server.registry.registrar import Registrar
from server.store.database import REVISION
from server.store.tables import Run
from tests.e2e.test_control_plane import model_of, undisturbed
from tests.support import old_release
from tests.support.control_planes import OPERATOR
from tests.support.released_centre import ReleasedCentre, output_of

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
RELEASES = {"0.2.0": "9738fb56", "0.3.0": "aa465822", "0.4.0": "4733e675", "0.5.0": "f28274a1"}
PREVIOUS, PREVIOUS_STORE = "f28274a1", "0012"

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


def test_a_centre_and_three_sites_are_upgraded_one_by_one_during_a_secure_run(tmp_path, monkeypatch):
    old = old_release.install(tmp_path / "old", PREVIOUS)
    monkeypatch.chdir(tmp_path)  # in the repository, the old interpreter would import the current source
    rounds = 30
    config = {key: RUN[key] for key in ("task", "round", "evaluation")}
    config |= {"run": RUN["run"] | {"rounds": rounds}, "secagg": {"weight_cap": 1000}}
    (tmp_path / "run.toml").write_text(tomli_w.dumps(config))
    centre = ReleasedCentre(tmp_path, sites=3, pythons=(old, old))
    try:
        name = json.loads(centre.fl("run", "start", "run.toml", "--detach", "--json"))["run"]
        journal = centre.home.runs / name
        centre.wait(lambda: load_state(journal).committed_rounds >= 2, "two rounds")
        centre.stop()
        committed = load_state(journal).committed_rounds
        assert committed < rounds

        centre.pythons = (sys.executable, old)
        centre.start()
        with centre.client() as client:

            def waits_for(cause):
                row = client.run(name).row
                assert row.state not in ("failed", "completed"), row.reason
                return row.waits is not None and row.waits.words.endswith(f"; {cause}")

            centre.wait(lambda: waits_for("site-1, site-2, site-3 need an upgrade"), "the cause")
            centre.replace_site("site-1", sys.executable)
            centre.wait(lambda: waits_for("site-2, site-3 need an upgrade"), "the first upgrade")
            centre.replace_site("site-2", sys.executable)
            centre.wait(lambda: load_state(journal).suspended, "the suspension")
            centre.wait(
                lambda: client.run(name).row.state == "queued" and waits_for("site-3 needs an upgrade"), "the slot"
            )
            assert load_state(journal).committed_rounds == committed
            centre.replace_site("site-3", sys.executable)
            centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run", timeout_s=900)
    finally:
        centre.end()
    assert load_state(journal).status == "completed", load_state(journal).ended
    trained, simulated = model_of(journal, rounds), undisturbed(centre, config, tmp_path)
    difference = np.frombuffer(trained, np.float32) - np.frombuffer(simulated, np.float32)
    assert np.abs(difference).max() < 1e-5  # sites use stochastic rounding before masking


def test_a_federation_is_upgraded_during_a_private_run_and_goes_back(tmp_path, monkeypatch):
    """The owner of site-1 keeps the policy, that of site-2 approves the study, and that of site-3 lists the app."""
    old = old_release.install(tmp_path / "old", PREVIOUS)
    new = sys.executable
    monkeypatch.chdir(tmp_path)  # in the repository, the old interpreter would import the current source
    state = tmp_path / ".fedfleet"
    state.mkdir()

    def shell(python, commands, folder=tmp_path):
        env = {**os.environ, "PATH": f"{Path(python).parent}:{os.environ['PATH']}"}
        done = subprocess.run(["sh", "-ec", commands], cwd=folder, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def step(python, name):
        shell(python, old_release.documented_step(name))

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

    def replace_sites(python):
        for site in SITES:
            centre.replace_site(site, python)

    def approve(python, *, days):
        """Approve the only study of site-2, and return the decision."""
        (study,) = approvals.entries(approving_site)
        until = datetime.datetime.now(datetime.UTC).date() + datetime.timedelta(days=days)
        shell(python, f"fl site study approve {study.id} --until {until} --accept-risk --home {approving_site.path}")
        return approvals.read_decision(approving_site, study.scope)

    for site in SITES:
        (state / site).mkdir()
        (state / site / "policy.toml").write_text(POLICY)
    approving_site = SiteHome(state / "site-2")
    (approving_site.path / "policy.toml").write_text(f"{POLICY}every_study = true\n")
    members = tmp_path / "members.py"
    members.write_text(shell(new, f"git show {PREVIOUS}:tests/support/members.py", old_release.ROOT))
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
        assert centre.store_revision() == PREVIOUS_STORE
        step(old, "backup")
        before = records()

        centre.stop()
        centre.pythons = (new, old)
        centre.start()
        replace_sites(new)
        continues()
        assert centre.store_revision() == REVISION
        before = assert_extended(before)
        continues()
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

        centre.stop()
        upgraded_rounds = load_state(journal).committed_rounds
        replace_sites(old)
        step(new, "export")
        step(old, "restore")
        assert 2 <= load_state(journal).committed_rounds <= upgraded_rounds - 4
        centre.pythons = (old, old)
        centre.start()
        step(old, "confirm")
        continues()
        assert centre.store_revision() == PREVIOUS_STORE
        assert_extended(before)

        centre.stop()  # the current code migrates the store below, which it refuses while an older centre runs
        shell(old, "fl server audit verify")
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
