"""A real centre revokes its sites while they work: on hosts, in a pod, and while one is stopped."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from edge.home import Home
from edge.status import work_directories
from fl.journal.event_log import load_state
from fl.protocol import revocation
from server.registry import join_tokens
from server.registry.registrar import Registrar
from tests.e2e.test_kept_work import APP, HOLD, PYPROJECT
from tests.e2e.test_site_state import finish, pods  # noqa: F401
from tests.support.egress import entries, findings
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.script_projects import script, table_of
from tests.support.task_projects import write
from tests.support.up import FL, fl

# ruff: noqa: F811

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = FIRST, SECOND, IN_POD, STOPPED, STAYS = ("site-1", "site-2", "site-3", "site-4", "site-5")
WITHIN_S = 30
"""Far longer than an idle machine needs, and shorter than a heartbeat's timeout."""
EPOCH = """\
hold = signals / f"hold-{site}-{epoch + 1}"
    if hold.exists():
        daemon = subprocess.Popen(["sleep", "900"], start_new_session=site != "site-3")
        facts = {"pids": [os.getpid(), daemon.pid], "temporary": tempfile.mkstemp()[1]}
        (signals / f"{site}.part").write_text(json.dumps(facts))
        (signals / f"{site}.part").rename(signals / site)
    while hold.exists():
        time.sleep(0.1)"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):
    centre = RealCentre(tmp_path_factory.mktemp("revocation"), sites=0, confines=False)
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        settings = {site: {"work_mib": 8} for site in SITES}
        settings[IN_POD]["pods"] = pods.config_for(centre.folder / IN_POD)
        centre.start_sites(settings)
        for site in SITES:
            np.save(centre.folder / site / "data/table.npy", table_of("north"))
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre


def operate(centre, *words):
    done = fl(*words, home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start(centre, source):
    return Path(json.loads(operate(centre, "run", "start", source, "--detach", "--json"))["journal"])


def start_script(centre, folder):
    before = f"import json, subprocess, tempfile, time\nsignals = pathlib.Path({str(folder)!r})\n"
    before += "site = os.environ['SITE']"
    config = {
        "run": {"rounds": 3, "site_state": True, "trial": False},
        "task": {"name": "train.py", "arguments": "--data {data} --work {work}", "variables": {"SITE": "{site}"}},
        "round": {"quorum": 1, "min_online": 1, "linger_s": 600, "rejoin_s": 0},
        "secagg": False,
    }
    write(folder / "project", {"train.py": script(before=before, inside=EPOCH), "run.toml": tomli_w.dumps(config)})
    return start(centre, folder / "project/run.toml")


def is_erased(centre, site):
    return (centre.folder / site / "revoked.erased").exists()


def is_running(pid):
    with contextlib.suppress(OSError):
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    return False


def test_revoked_sites_end_their_tasks_and_erase_their_work_and_the_run_gives_the_cause(centre, pods, tmp_path):
    working = [FIRST, SECOND, IN_POD]
    for site in [*working, STAYS]:
        (tmp_path / f"hold-{site}-2").touch()
    run = start_script(centre, tmp_path)
    centre.wait(lambda: all((tmp_path / site).exists() for site in working), "the training")
    centre.wait(lambda: STOPPED in load_state(run).round(2).landed, "the reply of the site that is not held")
    stopped = centre.sites.children[STOPPED]
    centre.sites.stop(STOPPED, timeout_s=120)
    assert all(work_directories.entries(Home(centre.folder / site)) for site in SITES)
    logged = {site: entries(Home(centre.folder / site), "reply") for site in SITES}

    operate(centre, "server", "site", "revoke", STOPPED)
    for site in working:
        operate(centre, "server", "site", "revoke", site)
        centre.wait(lambda: is_erased(centre, site), "the erasure", timeout_s=WITHIN_S)  # noqa: B023
    for site in (FIRST, SECOND):
        facts = json.loads((tmp_path / site).read_text())
        assert not any(map(is_running, facts["pids"]))
        assert not Path(facts["temporary"]).exists()
    centre.wait(lambda: not pods.names(IN_POD), "the deletion of the pod", timeout_s=WITHIN_S)
    for site in working:
        home = Home(centre.folder / site)
        outcomes = [entry["outcome"] for entry in entries(home, "withheld")]
        assert outcomes in (["stopped"], ["stopped", "erased"])  # a slow reply of the first round is kept
        assert entries(home, "reply") == logged[site]
        assert not findings(home)
        assert not work_directories.entries(home)
        assert not [path for path in home.files.rglob("*") if path.is_file()]

    (tmp_path / f"hold-{STAYS}-2").unlink()
    state = finish(centre, run)
    assert {site: failure.code for site, failure in state.round(2).failed.items()} == dict.fromkeys(
        working, revocation.CODE
    )
    assert {site: absence.reason for site, absence in state.training.absent.items()} == dict.fromkeys(
        [*working, STOPPED], revocation.REASON
    )
    subprocess.run([FL, "run", "report", run], check=True, timeout=600)
    for shown in (operate(centre, "run", "show", run.name), (run / "report.html").read_text()):
        assert revocation.REASON in " ".join(shown.split())
        assert "heartbeat" not in shown

    assert work_directories.entries(Home(centre.folder / STOPPED))
    centre.sites.start(STOPPED, stopped.argv, env=os.environ, log=stopped.log)
    centre.wait(lambda: is_erased(centre, STOPPED), "the erasure after the restart")
    assert not work_directories.entries(Home(centre.folder / STOPPED))


def test_a_quarantine_erases_nothing_and_a_site_that_has_rejoined_works_until_its_next_revocation(centre, tmp_path):
    home = Home(centre.folder / STAYS)
    kept = home.files / "kept"
    kept.mkdir()
    operate(centre, "server", "site", "quarantine", STAYS)
    centre.wait(lambda: "quarantine" in home.status.read_text(), "the quarantine")
    assert kept.exists()
    assert not list(home.path.glob("revoked*"))

    operate(centre, "server", "site", "revoke", STAYS)
    centre.wait(lambda: is_erased(centre, STAYS), "the erasure")
    assert not kept.exists()
    with contextlib.closing(Registrar(centre.home)) as registrar:
        token = join_tokens.reinvite(registrar.enrolment, STAYS)
    (home.path / "token").write_text(token.encode())
    centre.replace_site(STAYS, centre.pythons[1])
    centre.wait(lambda: STAYS in online_nodes(centre.home), "the site")
    assert not list(home.path.glob("revoked*"))

    (tmp_path / f"hold-{STAYS}-1").touch()
    write(tmp_path / "app", {"held_app.py": f"FOLDER = {str(tmp_path)!r}{HOLD}{APP}", "pyproject.toml": PYPROJECT})
    run = start(centre, tmp_path / "app")
    centre.wait((tmp_path / f"calls-{STAYS}").exists, "the Flower app's training")
    operate(centre, "server", "site", "revoke", STAYS)
    centre.wait(lambda: is_erased(centre, STAYS), "the second erasure", timeout_s=WITHIN_S)
    failed = centre.wait(lambda: load_state(run).round(1).failed, "the failure")
    assert failed[STAYS].reason == revocation.REASON
