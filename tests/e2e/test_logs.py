"""The JSON logs on the stdout of a real centre and a real site, through a run, failing tasks and an outage."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from server.registry import join_tokens
from server.registry.registrar import Registrar
from tests.support.marked_records import MARKER, OWN_TASK
from tests.support.policies import OPEN
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

MEAN_APP = Path(__file__).parent / "apps" / "mean"
RUN = "\n[run]\nrounds = 1\n[round]\nwait_s = 0.5\nowner_wait_s = 0.5\nmin_online = 1\n"
PRINTS_AND_RAISES = """
import logging
from pathlib import Path

from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(message, context):
    record = next(Path(context.node_config["data-dir"]).iterdir()).read_text()
    print(f"2026-01-31 12:03:04,123 ERROR edge.runner: {record}")
    logging.getLogger("edge.runner").error(record)
    raise ValueError(record)
"""


class Process:
    """An ``fl`` command with JSON logs, whose stdout and stderr go to separate files."""

    def __init__(self, output: Path, *arguments: object) -> None:
        self.stdout, self.stderr = output.with_suffix(".out"), output.with_suffix(".err")
        argv = [sys.executable, "-m", "fl.cli", *map(str, arguments)]
        with self.stdout.open("ab") as stdout, self.stderr.open("ab") as stderr:
            env = {**os.environ, "FEDFLEET_LOG_FORMAT": "json"}
            self.process = subprocess.Popen(argv, stdout=stdout, stderr=stderr, env=env)

    def events(self, words: str = "") -> list[dict]:
        """Parse every complete line, and return the events whose message contains the words."""
        events = [json.loads(line) for line in self.stdout.read_text().split("\n")[:-1]]
        return [event for event in events if words in event["message"]]

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(60)


class JsonCentre(RealCentre):
    def start(self) -> None:
        self.server = Process(self.folder / "centre", "server", "up", "--home", self.home.path)
        self.up, self.log = self.server.process, self.server.stdout
        self.wait((self.home.path / "control.json").exists, "the control plane")


@pytest.fixture(scope="module")
def centre(tmp_path_factory: pytest.TempPathFactory):
    folder = tmp_path_factory.mktemp("logs")
    centre = JsonCentre(folder, sites=0)
    home = folder / "lyon"
    try:
        (home / "data").mkdir(parents=True)
        (home / "data" / f"{MARKER}.csv").write_text(MARKER)
        gateways = json.dumps(centre.home.config().addresses)
        (home / "site.toml").write_text(
            f'id = "lyon"\ngateways = {gateways}\nthreads = 1\ndata_dir = "{home}/data"\nlongest_backoff_s = 2.0\n'
        )
        (home / "policy.toml").write_text(OPEN)
        with Registrar(centre.home) as registrar:
            (home / "token").touch(0o600)
            (home / "token").write_text(join_tokens.invite(registrar.enrolment, "lyon").encode())
        centre.site = Process(folder / "site", "site", "run", "--home", home, "--token", f"@{home}/token")
        centre.wait(lambda: centre.site.events("are up") and online_nodes(centre.home), "the site")
        yield centre
    finally:
        if hasattr(centre, "site"):
            centre.site.stop()
        centre.end()
    for process in (centre.site, centre.server):
        assert process.events()
        assert process.stderr.read_text() == ""
        assert MARKER not in process.stdout.read_text()


def test_a_failing_task_is_logged_redacted_with_its_run_round_and_site(centre, tmp_path):
    (tmp_path / "own.py").write_text(OWN_TASK)
    (tmp_path / "run.toml").write_text('secagg = false\n[task]\nname = "own:Own"\nhow = "public"' + RUN)
    assert fl("run", "start", tmp_path / "run.toml", home=centre.home.path).returncode == 1
    failure = centre.wait(lambda: centre.site.events("task failed"), "the failure at the site")[0]
    private_log = centre.folder / "lyon" / "runner.log"
    assert failure["message"].endswith(f"a record fits nobody (details: {private_log})")
    assert (failure["log.level"], failure["fedfleet.site"]) == ("error", "lyon")
    assert centre.site.events("task started")[0]["fedfleet.run_id"] == failure["fedfleet.run_id"]
    assert MARKER in private_log.read_text()
    excluded = centre.wait(lambda: centre.server.events("lyon excluded"), "the failure at the centre")[0]
    for field in ("fedfleet.run_id", "fedfleet.round", "fedfleet.site"):
        assert excluded[field] == failure[field]
    ended = centre.wait(lambda: centre.server.events("the ServerApp failed"), "the run's error")[0]
    assert ended["error.stack_trace"].startswith("Traceback")
    assert ended["fedfleet.run"] == centre.server.events("was submitted")[0]["fedfleet.run"]


def test_what_a_flower_app_prints_logs_and_raises_stays_in_the_sites_file(centre, tmp_path):
    app = shutil.copytree(MEAN_APP, tmp_path / "app")
    (app / "mean_app" / "client.py").write_text(PRINTS_AND_RAISES)
    server = app / "mean_app" / "server.py"
    server.write_text(server.read_text().replace("_nodes=2", "_nodes=1"))
    fl("run", "start", "--app", app, home=centre.home.path)
    centre.wait(lambda: centre.site.events("ValueError: see the site's log"), "the failure at the site")
    assert f"ERROR edge.runner: {MARKER}" in (centre.folder / "lyon" / "runner.log").read_text()
    assert MARKER not in centre.site.stdout.read_text()


def test_the_site_logs_a_lost_and_a_restored_connection(centre):
    before = len(centre.site.events("connected to"))
    assert before
    assert centre.kill_part("server\0gateway")
    centre.wait(lambda: len(centre.site.events("connected to")) > before, "the new connection")
    assert centre.site.events("was lost")[0]["part"] == "link"
    assert centre.server.events("gateway was killed by SIGKILL")[0]["log.level"] == "warning"
