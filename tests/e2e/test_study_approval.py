"""Owners approve, reject and trust studies on a real federation, with the commands that they would type."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from edge.home import Home
from edge.owner.approvals import pending, store, study_waits
from fl import cli
from fl.flower.grid.gateway_client import GatewayClient
from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.system.files import write_atomic
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = pytest.mark.federation

ROOT = Path(__file__).parents[2]
SITES = ("site-1", "site-2", "site-3")
POLICY = "version = 3\n[apps]\nallow = []\n{apps}\n[approvals]\nenabled = true\nevery_study = {every}\n"
RUN = """
[run]
name = "digits"
rounds = 2
purpose = "Read [bold]digits[/bold]"
[task]
name = "digits"
network = "mlp"
[round]
attempts = 1
"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("federation"), sites=3)
    yield centre
    centre.end()


@pytest.fixture
def fl(capsys):
    def run(*arguments):
        status, printed = cli.run(list(map(str, arguments))), capsys.readouterr()
        assert status == 0 or arguments[0] == "status", printed
        return printed.out

    return run


def set_policies(centre, *, every="false", apps=""):
    for site in SITES:
        write_atomic(centre.folder / site / "policy.toml", POLICY.format(every=every, apps=apps))
    centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
    gateway = GatewayClient(centre.home.socket)
    centre.wait(lambda: gateway.with_approvals() == list(SITES), "the sites' reports")


@pytest.fixture
def start(centre, tmp_path):
    """Start ``fl run start`` in the background, and return the process and a function that reads its output."""
    started = []

    def run(path):
        log = tmp_path / f"start-{len(started)}.log"
        with log.open("w") as out:
            argv = [sys.executable, "-m", "fl.cli", "run", "start", str(path), "--home", str(centre.home.path)]
            started.append(subprocess.Popen(argv, stdout=out, stderr=out))
        return started[-1], log.read_text

    yield run
    for process in started:
        process.kill()
        process.wait()


def newest(centre):
    with centre.client() as client:
        return next(iter(client.runs()), None)


def await_pending(centre, names):
    """Wait until the newest run waits for exactly these sites, and return its name."""
    endings = tuple(f"waiting for approval by {names}{cause}" for cause in ("", "; the run is not masked"))
    centre.wait(lambda: (run := newest(centre)) and run.words.endswith(endings), "the wait")
    return newest(centre).name


def decide(centre, fl, site, *decision):
    (entry,) = pending(Home(centre.folder / site))
    fl("site", "study", decision[0], entry.id, *decision[1:], "--home", centre.folder / site)


@pytest.mark.extended
def test_a_secure_run_waits_for_every_owner_and_starts_after_the_last_approval(centre, fl, start, tmp_path):
    set_policies(centre, every="true")
    (tmp_path / "run.toml").write_text(RUN)
    process, output = start(tmp_path / "run.toml")
    name = await_pending(centre, "site-1, site-2, site-3")
    (study,) = json.loads(fl("site", "study", "list", "--json", "--home", centre.folder / "site-1"))
    assert (study["run"], study["purpose"], study["protection"]) == (
        name,
        "Read [bold]digits[/bold]",
        "secure aggregation",
    )
    decide(centre, fl, "site-2", "approve", "--until", "2999-01-01", "--accept-risk")
    await_pending(centre, "site-1, site-3")
    for shown in (
        fl("server", "status", "--home", centre.home.path),
        fl("run", "show", name, "--home", centre.home.path),
    ):
        assert "waiting for approval by site-1, site-3" in " ".join(shown.split())
    centre.wait(lambda: "waiting for approval by site-1, site-3" in output(), "the progress line", timeout_s=60.0)
    for site in ("site-1", "site-3"):
        decide(centre, fl, site, "approve", "--until", "2999-01-01", "--accept-risk")
    centre.wait(lambda: process.poll() is not None, "the run")
    assert process.returncode == 0, output()
    journal = centre.home.runs / name
    assert {(len(it.opened), it.closed.survivors) for it in load_state(journal).rounds.values()} == {(1, SITES)}
    assert not [it for it in read(journal) if isinstance(it.event, events.ReplyFailed)]


@pytest.mark.extended
def test_an_unmasked_run_waits_for_owners_who_would_not_be_asked_about_a_masked_one(centre, fl, start, tmp_path):
    set_policies(centre)
    (tmp_path / "run.toml").write_text("secagg = false\n" + RUN)
    process, output = start(tmp_path / "run.toml")
    name = await_pending(centre, "site-1, site-2, site-3")
    assert newest(centre).words.endswith("; the run is not masked")
    assert not list((centre.home.runs / name).rglob("update-*"))
    for site in SITES:
        decide(centre, fl, site, "approve", "--until", "2999-01-01", "--accept-risk")
    centre.wait(lambda: process.poll() is not None, "the run")
    assert process.returncode == 0, output()
    assert "plain" in fl("site", "log", "--home", centre.folder / "site-1")


@pytest.mark.extended
def test_rejected_code_runs_after_a_trusted_publisher_signs_it(centre, fl, start, tmp_path):
    key = json.loads(fl("site", "key", tmp_path / "publisher.key", "--json"))["key"]
    set_policies(centre, apps=f'trusted_keys = ["{key}"]')
    (tmp_path / "mine.py").write_text("from fl.tasks.builtin.digits import Digits\n\nclass Mine(Digits): ...\n")
    (tmp_path / "run.toml").write_text('[run]\nrounds = 1\n[task]\nname = "mine:Mine"\nnetwork = "mlp"\n')
    process, output = start(tmp_path / "run.toml")
    await_pending(centre, "site-1, site-2, site-3")
    (entry,) = pending(Home(centre.folder / "site-1"))
    assert "class Mine" in fl("site", "study", "show", entry.id, "--home", centre.folder / "site-1")
    for site in SITES:
        decide(centre, fl, site, "reject", "--reason", "have it signed")
    centre.wait(lambda: process.poll() is not None, "the run")
    assert process.returncode != 0
    assert f"the owner rejected study {entry.id}: have it signed" in output()

    fl("run", "sign", tmp_path / "run.toml", "--key", tmp_path / "publisher.key")
    process, output = start(tmp_path / "run.toml")
    centre.wait(lambda: process.poll() is not None, "the signed run")
    assert process.returncode == 0, output()
    assert "waiting for approval" not in output()


@pytest.mark.extended
def test_a_flower_app_starts_after_the_last_approval_and_asks_a_late_site_at_once(centre, fl, start):
    set_policies(centre)
    centre.sites.suspend("site-3")
    centre.wait(lambda: "site-3" not in online_nodes(centre.home), "the site to leave")
    process, output = start(ROOT / "tests/e2e/apps/mean")
    await_pending(centre, "site-1, site-2")
    centre.sites.resume("site-3")
    await_pending(centre, "site-1, site-2, site-3")
    for site in SITES:
        decide(centre, fl, site, "approve", "--until", "2999-01-01", "--accept-risk")
    centre.wait(lambda: process.poll() is not None, "the app")
    assert process.returncode == 0, output()
    assert "waiting for approval by site-1, site-2, site-3" in output()
    assert "Received 3 results and 0 failures" in output()


@pytest.mark.extended
def test_a_site_learns_that_no_run_waits_for_a_study_any_more(centre, fl, start, tmp_path):
    set_policies(centre, every="true")
    (tmp_path / "run.toml").write_text(RUN.replace("Read", "Sort"))
    start(tmp_path / "run.toml")
    name = await_pending(centre, "site-1, site-2, site-3")
    home = Home(centre.folder / "site-1")
    assert [entry.study.run for entry in study_waits.awaited(home, store.entries(home))] == [name]
    fl("run", "stop", name, "--home", centre.home.path)
    centre.wait(lambda: not study_waits.awaited(home, store.entries(home)), "the end of the wait", timeout_s=90.0)
    assert "no run waits" in fl("site", "study", "list", "--home", home.path)
    for site in SITES:
        decide(centre, fl, site, "approve", "--until", "2999-01-01", "--accept-risk")
