"""A restart of a real centre costs no training: with a local process, and with a task pod."""

import contextlib
import json
import os
import signal
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from safetensors.numpy import save_file

from edge.home import Home
from edge.spool import stored_replies
from fl.journal.event_log import load_state
from fl.privacy.ledger import Ledger, ledger_path
from fl.tasks.builtin.digits import Digits
from fl.tasks.trainer.loop import initial_arrays
from server import activity
from tests.fl.workflows.test_training import final_model
from tests.support.egress import entries, findings
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import FL, fl, processes_of_site

pytestmark = [pytest.mark.federation, pytest.mark.extended]

LOCAL, IN_POD, OTHER = SITES = ("site-1", "site-2", "site-3")
HOLD = """
import pathlib, time

def hold(site, number):
    folder = pathlib.Path(FOLDER)
    with (folder / f"calls-{site}").open("a") as calls:
        print(number, file=calls)
    while (folder / f"hold-{site}-{number}").exists():
        time.sleep(0.1)
"""
TASK = """
import fl
from fl.tasks.builtin.digits import Digits

class Fit(Digits):
    def fit(self, model, data, training, seed):
        site = fl.tasks.current_site()
        fl.report_progress(0.5)
        hold(site.id, site.round)
        for parameter in model.parameters():
            parameter.data += 0.01 * (parameter.data + seed % 7).sin()
        return {"loss": 1.0}

class RawUnits(Fit):
    def fit(self, model, data, training, seed):
        site = fl.tasks.current_site()
        hold(site.id, site.round)
        for parameter in model.parameters():
            parameter.data.fill_(1000.0)
        return {"loss": 1.0}

class BuiltInLoop(Digits):
    def train_data(self, site):
        if site.round:
            hold(site.id, site.round)
        return super().train_data(site)
"""
APP = """
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

client, server = ClientApp(), ServerApp()

@client.train()
def train(message, context):
    counter = context.state.setdefault("counter", MetricRecord({"n": 0}))
    counter["n"] += 1
    hold(context.node_config["site"], counter["n"])
    return Message(RecordDict({"metrics": counter}), reply_to=message)

@server.main()
def main(grid, context):
    for number in (1, 2):
        content = RecordDict({"config": ConfigRecord({"server-round": number})})
        replies = grid.send_and_receive([Message(content, node, "train") for node in sorted(grid.get_node_ids())])
        assert [reply.content["metrics"]["n"] for reply in replies] == [number] * 3
"""
PYPROJECT = """
[project]
name = "held"
version = "1.0.0"
[tool.flwr.app]
publisher = "test"
components = {serverapp = "held_app:server", clientapp = "held_app:client"}
"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(contextlib.closing(LocalPods(tmp_path_factory.mktemp("cluster") / "pods")))
        centre = RealCentre(tmp_path_factory.mktemp("kept-work"), sites=0, confines=False)
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        in_pod = {"pods": pods.config_for(centre.folder / IN_POD)}
        centre.start_sites({LOCAL: {"standby_after_s": 3.0}, IN_POD: in_pod, OTHER: {}})
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre


class HeldRun:
    """A run with default deadlines, whose training is held in the given rounds. Without a task, it is a Flower app."""

    def __init__(self, centre, folder, task, held, sites=SITES, **tables):
        self.centre, self.folder, self.sites, self.run_id = centre, folder, sites, 0
        source = folder / "source"
        source.mkdir(parents=True)
        for site in sites:
            (folder / f"calls-{site}").touch()
            for number in held:
                (folder / f"hold-{site}-{number}").touch()
        code = f"FOLDER = {str(folder)!r}{HOLD}"
        if task:
            (source / "held_task.py").write_text(code + TASK)
            config = {
                "run": {"rounds": max(held, default=0) + 1, "seed": 1, "trial": False},
                "secagg": False,
                "task": {"name": f"held_task:{task}", "network": "linear"},
                "round": {"sites": sites, "min_online": len(sites), "quorum": len(sites), **tables.pop("round", {})},
                **tables,
            }
            source /= "run.toml"
            source.write_text(tomli_w.dumps(config))
        else:
            (source / "held_app.py").write_text(code + APP)
            (source / "pyproject.toml").write_text(PYPROJECT)
        done = fl("run", "start", source, "--detach", "--json", home=centre.home.path)
        assert done.returncode == 0, done.stderr
        self.journal = Path(json.loads(done.stdout)["journal"])

    def calls(self):
        return [list(map(int, (self.folder / f"calls-{site}").read_text().split())) for site in self.sites]

    def requests(self, state):
        return [found for found in activity.load(self.centre.home.path, time.time()) if found.state == state]

    def await_working(self, number, sites=None, *, is_resumed=False):
        def is_working():
            assert not load_state(self.journal).ended, load_state(self.journal).ended
            working = [found for found in self.requests("working") if found.round in (number, None)]
            working = [found for found in working if not (is_resumed and found.run_id == self.run_id)]
            is_held = all(number in calls for calls in self.calls())
            return is_held and {found.site for found in working} >= set(sites or self.sites) and working

        self.run_id = self.centre.wait(is_working, f"round {number}")[0].run_id

    def release(self, number, sites=SITES):
        for site in sites:
            (self.folder / f"hold-{site}-{number}").unlink(missing_ok=True)

    def finish(self):
        self.centre.wait(lambda: load_state(self.journal).ended, "the run")
        state = load_state(self.journal)
        assert state.status == "completed", state.ended
        return state

    def logged(self, site):
        home = Home(self.centre.folder / site)
        assert not findings(home)
        return [entry for entry in entries(home) if (entry["run"], entry["request"]) == (self.journal.name, "train")]

    def check_parity(self):
        for site in self.sites:
            (self.folder / site).symlink_to(self.centre.folder / site / "data")
        argv = [FL, "sim", "parity", self.journal, "--data", self.folder, "--json"]
        proved = subprocess.run(argv, capture_output=True, text=True)
        assert proved.returncode == 0, proved.stdout + proved.stderr
        assert json.loads(proved.stdout)["is_same"]


def test_fit_is_called_once_per_round_across_a_power_cut_and_an_orderly_restart(centre, tmp_path):
    run = HeldRun(centre, tmp_path, "Fit", [1, 2], round={"encoding": "bfloat16"})
    run.await_working(1)
    centre.crash()
    run.release(1, [LOCAL])
    centre.wait(lambda: stored_replies.entries(Home(centre.folder / LOCAL)), "the end of a task during the outage")
    centre.start()
    run.await_working(1, [IN_POD], is_resumed=True)
    run.release(1)

    run.await_working(2)
    centre.up.terminate()
    centre.up.wait()
    centre.start()
    run.await_working(2, [LOCAL, IN_POD], is_resumed=True)
    centre.wait(lambda: {found.fraction for found in run.requests("working")} == {0.5}, "the fraction")
    run.release(2)

    assert run.finish().sessions == 3
    assert run.calls() == [[1, 2, 3]] * 3
    for site in SITES:
        assert [entry["round"] for entry in run.logged(site) if entry.get("repeated")] == [1, 2]
    centre.wait(lambda: not os.listdir(Home(centre.folder / LOCAL).stored_replies), "the deletion of the kept replies")
    run.check_parity()


def test_scaffold_survives_a_crash_of_its_serverapp_while_another_run_is_queued(centre, tmp_path):
    direct = [LOCAL, IN_POD]
    run = HeldRun(centre, tmp_path / "first", "BuiltInLoop", [2], strategy={"name": "scaffold"})
    run.await_working(2)
    serverapp = centre.pids("flwr-serverapp")
    other = HeldRun(centre, tmp_path / "other", "Fit", [], direct)
    centre.wait(lambda: run.requests("queued"), "the other run")
    for pid in serverapp:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    run.await_working(2, direct, is_resumed=True)
    centre.wait(lambda: {found.busy_with for found in run.requests("queued")} == {run.run_id}, "the other run's state")
    run.release(2)
    assert (run.finish().sessions, other.finish().sessions) == (2, 1)
    assert run.calls() == [[1, 2, 3]] * 3
    run.check_parity()


def test_a_private_update_is_charged_once(centre, tmp_path):
    start = tmp_path / "start.safetensors"  # custom code with noise and without masks needs one
    save_file(initial_arrays(Digits(network="linear"), 1), start)
    table = {"rounds": 2, "seed": 1, "initial_model": str(start)}
    run = HeldRun(centre, tmp_path, "BuiltInLoop", [1], run=table, privacy={"epsilon": 8.0, "mode": "local"})
    run.await_working(1)
    centre.kill_part("flwr-serverapp")
    run.await_working(1, [LOCAL, IN_POD], is_resumed=True)
    assert {found.fraction for found in run.requests("working")} == {None}
    run.release(1)
    run.finish()
    assert all(calls.count(1) == calls.count(2) for calls in run.calls())
    for site in SITES:
        (charged,) = Ledger(ledger_path(centre.folder / site / "secagg")).read().runs.values()
        assert charged.answers == 2
        assert ["epsilon" in entry for entry in run.logged(site)] == [True, False, True]


@pytest.mark.parametrize("strategy", ["fedavg", "scaffold"])
def test_a_secure_round_masks_the_training_of_its_dead_attempt_again(centre, tmp_path, strategy):
    tables = {
        "secagg": {"clip": 1.0, "weight_cap": 600},
        "strategy": {"name": strategy},
        "training": {"max_batches": 5},
    }
    run = HeldRun(centre, tmp_path / "interrupted", "BuiltInLoop", [2], **tables)
    run.await_working(2)
    run.release(2, [LOCAL])
    centre.wait(lambda: stored_replies.entries(Home(centre.folder / LOCAL)), "the end of one training")
    centre.kill_part("flwr-serverapp")
    run.await_working(2, [IN_POD], is_resumed=True)
    run.release(2)
    state = run.finish()
    assert (run.calls(), len(state.round(2).opened), state.data_warnings) == ([[1, 2, 3]] * 3, 2, {})
    for site in SITES:
        assert not list((centre.folder / site).glob("kept-replies/*.masked"))

    undisturbed = HeldRun(centre, tmp_path / "undisturbed", "BuiltInLoop", [2], **tables)
    undisturbed.release(2)
    undisturbed.finish()
    np.testing.assert_allclose(final_model(run.journal), final_model(undisturbed.journal), atol=1e-5)


def test_sites_that_decline_the_default_range_mask_the_same_training_again(centre, tmp_path):
    run = HeldRun(centre, tmp_path, "RawUnits", [], secagg={}, evaluation={"sites_every": 0})
    state = run.finish()
    assert (run.calls(), len(state.round(1).opened)) == ([[1]] * 3, 2)
    np.testing.assert_allclose(final_model(run.journal, rounds=1), 1000, rtol=1e-6)


def test_a_private_secure_round_does_not_wait_for_the_training_of_its_dead_attempt(centre, tmp_path):
    run = HeldRun(centre, tmp_path, "BuiltInLoop", [1], secagg={}, privacy={"epsilon": 1.0})
    run.await_working(1)
    centre.kill_part("flwr-serverapp")
    centre.wait(lambda: run.calls() == [[1, 1]] * 3, "the second attempt")
    run.release(1)
    assert len(run.finish().round(1).opened) == 2


def test_a_resumable_flower_app_keeps_its_running_work(centre, tmp_path):
    run = HeldRun(centre, tmp_path, None, [1])
    run.await_working(1)
    centre.kill_part("flwr-serverapp")
    run.await_working(1, [LOCAL, IN_POD], is_resumed=True)
    run.release(1)
    run.finish()
    assert run.calls() == [[1, 2]] * 3


def test_a_frozen_runner_is_silent_until_it_continues(centre, tmp_path):
    run = HeldRun(centre, tmp_path, "Fit", [1], [LOCAL])
    run.await_working(1)
    with contextlib.ExitStack() as frozen:
        for process in processes_of_site(centre.folder / LOCAL, "edge.runner"):
            process.suspend()
            frozen.callback(process.resume)
        centre.wait(lambda: run.requests("silent"), "silence")
    run.await_working(1)
    run.release(1)
    run.finish()


@pytest.mark.parametrize("action", ["pause", "stop"])
def test_a_paused_or_stopped_run_frees_its_site(centre, tmp_path, action):
    run = HeldRun(centre, tmp_path, "Fit", [1], [LOCAL])
    run.await_working(1)
    if action == "stop":
        centre.kill_part("flwr-serverapp")
        run.await_working(1, is_resumed=True)
    done = fl("run", action, run.journal.name, home=centre.home.path)
    assert done.returncode == 0, done.stderr
    centre.wait(lambda: not (centre.folder / LOCAL / "runner" / "task.json").exists(), "a free site")
    assert (run.calls(), run.logged(LOCAL)) == ([[1]], [])
