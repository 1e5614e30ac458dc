"""Site state in a real federation: with local processes and task pods, across kills."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import tomli_w

from edge.home import Home
from edge.runner.state.site_state import stored_runs
from edge.status import work_directories
from fl.journal.event_log import load_state
from fl.privacy.ledger import Ledger, ledger_path
from fl.worker.state_store import ANSWER, run_key
from tests.support import stateful_task
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.stateful_task import aggregated_rounds, history_in
from tests.support.up import FL, fl, processes_of

pytestmark = [pytest.mark.federation, pytest.mark.extended]

LOCAL, IN_PODS = "site-1", ("site-2", "site-3")
SITES = (LOCAL, *IN_PODS)


@pytest.fixture(scope="module")
def pods(tmp_path_factory):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    with contextlib.closing(LocalPods(tmp_path_factory.mktemp("cluster") / "pods")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):
    centre = RealCentre(tmp_path_factory.mktemp("site-state"), sites=0, confines=False)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KUBECONFIG", str(pods.kubeconfig))
            settings = {site: {"pods": pods.config_for(centre.folder / site), "work_mib": 8} for site in IN_PODS}
            centre.start_sites({LOCAL: {"work_mib": 8}, **settings})
            centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
            yield centre
    finally:
        centre.end()


def start(centre, folder, rounds, spoiled="", **tables):
    config = {
        "run": {"rounds": rounds, "site_state": True},
        "task": {"name": "stateful_task:History", "network": "linear", "spoiled": spoiled, "ballast_bytes": 200_000},
        "round": {"min_online": 3, "quorum": 2, "deadline_s": 300.0, **tables.pop("round", {})},
        "secagg": False,
        **tables,
    }
    shutil.copy(stateful_task.__file__, folder)
    (folder / "run.toml").write_text(tomli_w.dumps(config))
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])


def finish(centre, journal):
    centre.wait(lambda: load_state(journal).ended, "the run", timeout_s=800)
    state = load_state(journal)
    assert state.status == "completed", state.ended
    return state


def stored_history(centre, site, state):
    (stored,) = (stored for stored in stored_runs(centre.folder / site) if stored.run == state.run_id)
    assert (centre.home.runs / stored.name).is_dir()
    return history_in(stored.versions)


def kill(centre, home, words=""):
    def pids():
        return {pid for pid, argv in processes_of(home).items() if words in argv}

    killed = pids()
    assert killed
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in killed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    centre.wait(lambda: (now := pids()) and not now & killed, "the restart")


def test_restarts_lost_pods_and_a_rejected_update_give_the_model_of_the_simulation(centre, pods, tmp_path):
    site_home, holds = centre.folder / LOCAL, (3, 4)
    for number in holds:
        (site_home / f"hold-{number}").touch()
    journal = start(centre, tmp_path, 5, spoiled="site-2 2", round={"encoding": "bfloat16"})
    for number in holds:
        centre.wait((site_home / f"reached-{number}").exists, f"round {number}")
        centre.wait(lambda: len(load_state(journal).round(number).landed) == 2, "the other sites")  # noqa: B023
        if number == 3:
            for name in [name for site in IN_PODS for name in pods.names(site)]:
                pods.delete(name)
            kill(centre, site_home)
        else:
            kill(centre, centre.home.path, "flwr-serverapp")
        (site_home / f"hold-{number}").unlink()
    state = finish(centre, journal)

    assert state.sessions == 2
    assert [aggregated_rounds(state, site) for site in IN_PODS] == [[1, 3, 4, 5], [1, 2, 3, 4, 5]]
    assert {site: stored_history(centre, site, state) for site in SITES} == {
        site: aggregated_rounds(state, site) for site in SITES
    }
    for site in SITES:  # for a restore from any backup
        (stored,) = (stored for stored in stored_runs(centre.folder / site) if stored.run == state.run_id)
        assert [number for number, _ in stored.versions.aggregated()] == aggregated_rounds(state, site)
    assert not [warning for found in state.data_warnings.values() for warning in found if "missing" in warning]
    proved = subprocess.run([FL, "sim", "parity", journal, "--json"], capture_output=True, text=True, timeout=300)
    assert proved.returncode == 0, proved.stdout + proved.stderr
    assert json.loads(proved.stdout)["is_same"]


def operate(centre, *words):
    done = fl(*words, home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return " ".join((done.stdout + done.stderr).split())


def test_a_run_stops_at_deleted_state_until_it_is_reset_and_keeps_its_work_directory_meanwhile(centre, tmp_path):
    site_home = centre.folder / LOCAL
    for reached in site_home.glob("reached-*"):
        reached.unlink()
    (site_home / "hold-2").touch()
    journal = start(centre, tmp_path, 3, round={"quorum": 3}, code={"work_directory": True})
    centre.wait((site_home / "reached-2").exists, "round 2")
    centre.wait(lambda: len(load_state(journal).round(2).landed) == 2, "the other sites")
    (work,) = work_directories.entries(Home(site_home))
    (cache := work.content / "files/cache").touch()
    operate(centre, "run", "pause", journal.name)
    for site in IN_PODS:
        deleted = fl("site", "state", "delete", journal.name, home=centre.folder / site)
        assert deleted.returncode == 0, deleted.stderr
    (site_home / "hold-2").unlink()

    failed = fl("run", "resume", journal.name, home=centre.home.path)
    assert failed.returncode
    assert "site state is missing or damaged at site-2 (round 2), site-3 (round 2)" in " ".join(failed.stderr.split())
    assert "--reset-missing-state" in failed.stderr
    (site_home / "hold-3").touch()
    operate(centre, "run", "resume", journal.name, "--reset-missing-state", "--detach")
    centre.wait((site_home / "reached-3").exists, "round 3")
    assert cache.exists()
    (site_home / "hold-3").unlink()
    state = finish(centre, journal)

    assert [stored_history(centre, site, state) for site in SITES] == [[1, 2, 3], [3], [3]]
    centre.wait(lambda: not cache.exists(), "the deletion of the work directory")
    subprocess.run([FL, "run", "report", journal], check=True, timeout=600)
    for shown in (operate(centre, "run", "show", journal.name), (journal / "report.html").read_text()):
        assert "local chose to continue without the missing site state up to round 2; site-2, site-3 started" in shown
    proved = subprocess.run([FL, "sim", "parity", journal], capture_output=True, text=True, timeout=300)
    assert "site-2 continued without its site state" in proved.stderr


def test_state_and_error_feedback_work_with_secure_aggregation(centre, tmp_path):
    secagg = {"profile": "packed16", "clip": 1.0, "weight_cap": 600, "stage_deadline_s": 300.0}
    state = finish(centre, start(centre, tmp_path, 3, secagg=secagg, round={"quorum": 3}))
    assert [stored_history(centre, site, state) for site in SITES] == [[1, 2, 3]] * 3
    assert not [warning for found in state.data_warnings.values() for warning in found if "missing" in warning]


def test_a_thin_run_sends_two_bytes_and_gives_the_model_of_the_simulation_across_kills(centre, tmp_path):
    site_home, holds = centre.folder / LOCAL, (4, 5)
    for reached in site_home.glob("reached-*"):
        reached.unlink()
    for number in holds:
        (site_home / f"hold-{number}").touch()
    task = {"name": "stateful_task:History", "network": "mlp", "hidden": 16_000}  # large enough for BLAKE3
    secagg = {"profile": "thin", "stage_deadline_s": 300.0}
    journal = start(centre, tmp_path, 6, task=task, secagg=secagg, round={"quorum": 3})
    for number in holds:
        centre.wait((site_home / f"reached-{number}").exists, f"round {number}", timeout_s=400)
        if number == 4:
            kill(centre, centre.home.path, "flwr-serverapp")
        else:
            kill(centre, site_home)
        (site_home / f"hold-{number}").unlink()
    state = finish(centre, journal)

    sums = [state.round(number).sum for number in range(2, 7)]
    assert [(total.thin.profile, total.attempt > 1) for total in sums] == [("thin", n in holds) for n in range(2, 7)]
    for site in SITES:
        log = "".join(path.read_text() for path in (centre.folder / site).rglob("link.log"))
        downloads = re.findall(r"downloaded the (difference of the )?model \S+, (\d{7,}) bytes", log)
        differences = [int(size) for is_difference, size in downloads if is_difference]
        assert len(differences) == 6, downloads  # the last is for the final evaluation
        assert len(downloads) == 7 + (site == LOCAL), downloads  # after its restart, that site needs a whole model
        assert max(differences) + sums[0].size_bytes <= 2.1 * state.initialised.parameters
    proved = subprocess.run([FL, "sim", "parity", journal, "--json"], capture_output=True, text=True, timeout=300)
    assert proved.returncode == 0, proved.stdout + proved.stderr
    assert json.loads(proved.stdout)["is_same"]


def test_a_private_answer_is_stored_at_the_site_wherever_its_task_ran(centre, tmp_path):
    tables = {"run": {"rounds": 2}, "task": {"name": "digits", "network": "linear"}, "round": {"quorum": 3}}
    state = finish(centre, start(centre, tmp_path, 2, privacy={"epsilon": 8.0, "mode": "local"}, **tables))
    for site in SITES:
        (run,) = Ledger(ledger_path(centre.folder / site / "secagg")).read().runs.values()
        assert run.answers == state.committed_rounds == 2
        assert (centre.folder / site / "site-state" / "_default" / run_key(run.run) / ANSWER).stat().st_size > 4 * 650
        assert not (centre.folder / site / "secagg" / "privacy-answers").exists()
