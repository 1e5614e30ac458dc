"""The sites of ``fl up`` are forks of one process with one thread, which tasks and ServerApps must not notice."""

import json
import os
import signal
import subprocess
import sys

import pytest
import tomli_w

from fl.config import read_toml
from tests.e2e.test_federation import MEAN_APP
from tests.e2e.test_standby import PYPROJECT
from tests.support import standin_gpu
from tests.support.up import Up, fl, processes_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.cold]

APP = """
import json, pathlib, threadpoolctl, torch
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

server, client = ServerApp(), ClientApp()

def threads():
    blas = [pool["num_threads"] for pool in threadpoolctl.threadpool_info() if pool["user_api"] == "blas"]
    return [torch.get_num_threads(), min(blas)]

@client.query()
def describe(message, context):
    facts = {
        "threads": threads(),
        "sum": torch.ones(3, device="cuda").sum().item(),
        "is_fork": "fork_server" in pathlib.Path("/proc/self/cmdline").read_text(),
    }
    return Message(RecordDict({"facts": ConfigRecord(facts)}), reply_to=message)

@server.main()
def main(grid, context):
    (reply,) = grid.send_and_receive([Message(RecordDict(), node, "query") for node in grid.get_node_ids()])
    print("facts", json.dumps({**reply.content["facts"], "server_threads": threads()}))
"""


def test_after_standby_a_task_has_its_threads_and_a_gpu_and_the_serverapp_all_cores(tmp_path, monkeypatch):
    for library in ("OMP", "OPENBLAS", "MKL"):
        monkeypatch.delenv(f"{library}_NUM_THREADS", raising=False)
    app = tmp_path / "app"
    app.mkdir()
    (app / "plain_app.py").write_text(APP)
    (app / "pyproject.toml").write_text(PYPROJECT)
    plain_threads = json.loads(subprocess.check_output([sys.executable, "-c", f"{APP}\nprint(threads())"]))
    federation = Up(tmp_path / "home", "--num-sites", "1", **standin_gpu.environment())
    site = federation.home / "sites/site-1"
    try:
        settings = read_toml(site / "site.toml") | {"standby_after_s": 5.0, "threads": 2}
        (site / "site.toml").write_text(tomli_w.dumps(settings))
        (supervisor,) = [pid for pid, line in processes_of(site).items() if " site run " in line]
        os.kill(supervisor, signal.SIGTERM)  # fl up restarts the site with those settings
        wait_until(lambda: "standby: the runner is stopped" in (site / "site.log").read_text(), 180)
        done = fl("run", "start", "--app", app, home=federation.home)
    finally:
        federation.end()
    assert done.returncode == 0, done.stdout + done.stderr
    facts = json.loads(done.stdout.partition("facts ")[2].splitlines()[0])
    assert facts == {"threads": [2, 2], "sum": 3.0, "is_fork": True, "server_threads": plain_threads}
    assert processes_of(federation.home) == {}


def test_a_numpy_app_runs_without_torch(tmp_path):
    (tmp_path / "torch.py").write_text("raise ModuleNotFoundError(\"No module named 'torch'\", name='torch')")
    federation = Up(tmp_path / "home", "--num-sites", "2", PYTHONPATH=str(tmp_path))
    try:
        done = fl("run", "start", "--app", MEAN_APP, home=federation.home)
    finally:
        federation.end()
    assert "the mean is [1.5, 1.5, 1.5]" in done.stdout, done.stderr
