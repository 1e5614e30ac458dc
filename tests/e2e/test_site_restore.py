"""A site is backed up while it runs, loses its disk and is restored, in a real federation."""

import contextlib
import json
import os
import shutil

import pytest

from fl.link import marks
from fl.privacy.cost import epsilon_of
from server.registry import spent_budget
from tests.e2e.test_owner_control import Federation
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = pytest.mark.federation

SITE = "site-1"
ROUND = {"min_online": 1, "owner_wait_s": 600}
PRIVATE = {"epsilon": 2.0, "mode": "local"}


@pytest.fixture
def federation(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")
    centre = RealCentre(tmp_path, sites=1)
    centre.wait(lambda: online_nodes(centre.home), "the site")
    yield Federation(centre, capsys)
    centre.end()


@pytest.mark.extended
def test_runs_wait_for_the_owner_and_the_spent_budget_is_at_least_the_centres(federation):
    centre, fl, backup = federation.centre, federation.fl, federation.centre.folder / "site.backup"

    def start(**tables):
        with centre.client() as client:
            before = {run.name for run in client.runs()}
            fl("run", "start", federation.file({"name": "digits"}, round=ROUND, secagg=False, **tables), "--detach")
            (name,) = {run.name for run in client.runs()} - before
        return name

    def expect(name, text):
        centre.wait(lambda: text in fl("run", "show", name), text, timeout_s=180)

    def spent():
        fl("site", "privacy", "--json", site=SITE)
        return json.loads(federation.out)["epsilon"]

    fl("site", "backup", backup, site=SITE)
    expect(start(privacy=PRIVATE), "completed")
    before = spent()
    assert before > 0
    with contextlib.closing(centre.home.open_store()) as store, store.read() as session:
        (rho,) = marks.totals(spent_budget.complete(session, SITE, {marks.CHARGES: "1"})).values()
    assert epsilon_of(rho, 1e-5) == pytest.approx(before, abs=0.01)  # for a site that has reported no total
    assert "is running" in fl("site", "restore", backup, site=SITE, fails=True)
    assert "does not contain data, token of" in fl("site", "backup", centre.folder / "later.backup", site=SITE)

    argv = centre.sites.children[SITE].argv
    centre.sites.stop(SITE, timeout_s=120)
    for path in federation.home(SITE).iterdir():
        if path.name not in ("data", "token"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    fl("site", "restore", backup, site=SITE)
    centre.sites.start(SITE, argv, env=os.environ, log=centre.folder / SITE / "site.log")

    plain = start()
    expect(plain, f"waits for the owner of {SITE}: ")
    assert "fl site confirm --spent" in fl("site", "status", site=SITE)
    fl("site", "confirm", site=SITE)
    expect(plain, "completed")

    private = start(privacy=PRIVATE)
    expect(private, "state the spent budget")
    fl("site", "confirm", "--spent", "0", site=SITE)
    assert spent() >= before * (1 - 1e-6)
    expect(private, "completed")
    fl("site", "log", "verify", site=SITE)
