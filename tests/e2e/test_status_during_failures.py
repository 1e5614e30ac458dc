"""Injects each fault into a plain and a secure run at once, and compares every interface with the known truth.

The centre and one site are on small file systems of their own. The tests share the federation and its two runs.
"""

import contextlib
import html
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib

import httpx
import psutil
import pytest
import tomli_w
from prometheus_client.parser import text_string_to_metric_families

from edge.home import Home
from edge.link import show
from fl.journal import events
from fl.journal.event_log import read
from fl.system.network import ports
from fl.system.processes.supervision import Restart
from tests.support import gates
from tests.support.real_centre import RealCentre
from tests.support.up import fl, processes_of_site

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = ("site-1", "site-2", "site-3")
PLAIN = {
    "run": {"name": "plain", "rounds": 3000},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 3, "quorum": 3, "deadline_s": 600.0, "wait_s": 900.0},
    "evaluation": {"sites_every": 0},
    "secagg": False,
}
SECURE = {**PLAIN, "run": {"name": "secure", "rounds": 3000}, "secagg": {"weight_cap": 500}}
STAGE = "(key exchange|share exchange|masked updates|agreement on the survivors|unmasking)"


class Federation:
    def __init__(self, centre, client, code_folder):
        self.centre, self.client, self.wait = centre, client, centre.wait
        self.probes = {site: f"127.0.0.1:{ports.free_port()}" for site in SITES}
        centre.start_sites({site: {"health": self.probes[site]} for site in SITES})
        self.wait(lambda: client.fleet().counts.get("ready") == 3, "the sites")
        gates.pace(gates.gates_of(centre.folder), 2.0)
        self.runs = [gates.start(centre.home.path, code_folder, config).name for config in (PLAIN, SECURE)]
        self.wait_until_healthy()

    def rows(self):
        rows = [self.client.run(name).row for name in self.runs]
        assert not [row.words for row in rows if row.state == "failed"]
        return rows

    def wait_until_healthy(self):
        """Wait for new rounds of both runs, which need all sites, and then for a status without a problem."""
        before = [row.rounds_done for row in self.rows()]
        self.wait(
            lambda: all(row.rounds_done > done for row, done in zip(self.rows(), before, strict=True)), "new rounds"
        )
        self.wait(lambda: {row.condition for row in self.rows()} == {"running"}, "running runs")
        self.wait(lambda: not self.problems(), "a healthy status")

    def problems(self):
        troubles = self.client.status().troubles
        return {(it.kind, it.subject) for it in troubles}

    def page(self, path):
        return html.unescape(self.client._http.get(self.client._http.base_url.join(path)).raise_for_status().text)

    def series(self, name):
        families = {family.name: family for family in text_string_to_metric_families(self.page("/metrics"))}
        return [sample.labels for sample in families[name].samples]

    def command(self, *words):
        return " ".join(fl(*words, home=self.centre.home.path, env={**os.environ, "COLUMNS": "400"}).stdout.split())

    def check_runs(self, condition, *patterns):
        """Wait until the API has a condition, and each run's text matches; then check all other interfaces."""
        label = condition.replace("_", " ")

        def is_shown(row, pattern):
            return row.condition == condition and re.search(pattern, row.words)

        self.wait(lambda: all(map(is_shown, self.rows(), patterns)), f"{label}: {patterns}", timeout_s=150)
        status, listed = self.command("server", "status"), self.command("run", "list")
        series = self.series("fedfleet_run_condition")
        for name, pattern in zip(self.runs, patterns, strict=True):
            assert re.search(rf"{name} {label}: .{{0,90}}{pattern}", status), status
            assert re.search(rf"{name} \S+ {label}", listed), listed
            for text in (self.command("run", "show", name), self.page(f"/runs/{name}"), self.page("/")):
                assert label in text
                assert re.search(pattern, text), text
            assert [labels["condition"] for labels in series if labels["run"] == name] == [condition]

    def check_site(self, site, condition, label, words):
        self.wait(lambda: self.client.site(site).row.label == label, f"{site} to be {label}", timeout_s=150)
        assert (condition, site) in self.problems()
        assert self.series("fedfleet_site_problem") == [{"site": site, "condition": condition}]
        for text in (
            self.command("server", "status"),
            self.command("server", "site", "list"),
            self.page("/"),
            self.page(f"/sites/{site}"),
        ):
            assert words in text

    def at_site(self, site):
        """Return the exit status and the output of fl site status, and the status of the readiness probe."""
        done = fl("site", "status", home=self.centre.folder / site, env={**os.environ, "COLUMNS": "400"})
        ready = httpx.get(f"http://{self.probes[site]}/readyz", trust_env=False, timeout=60)
        return done.returncode, " ".join(done.stdout.split()), ready.status_code

    def happened(self, kind):
        return [it.event for name in self.runs for it in read(self.centre.home.runs / name) if type(it.event) is kind]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("failures")
    with contextlib.ExitStack() as stack:
        for name, size in (("server", "128m"), ("site-3", "32m")):
            (folder / name).mkdir()
            argv = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "none", folder / name]
            if os.geteuid() != 0 or subprocess.run(argv, capture_output=True).returncode:
                pytest.skip("only root mounts a small file system")
            stack.callback(subprocess.run, ["umount", "--lazy", folder / name], check=True)
        centre = RealCentre(folder, sites=0)
        stack.callback(centre.end)
        yield Federation(centre, stack.enter_context(centre.client()), tmp_path_factory.mktemp("code"))


@pytest.fixture
def it(shared):
    yield shared
    shared.wait_until_healthy()
    assert not [event for event in shared.happened(events.RunEnded) if event.status == "failed"]


@contextlib.contextmanager
def stopped(processes):
    try:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGSTOP)
        yield
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def full(folder):
    """Fill a file system. The block calls the yielded function to take any space that has been freed since."""

    def fill():
        with (folder / "ballast").open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(bytes(1 << 16)):
                pass
        return True

    try:
        fill()
        yield fill
    finally:
        (folder / "ballast").unlink()


def test_a_stopped_site_is_waited_for_with_the_true_count_of_replies(it):
    home = it.centre.folder / "site-1"
    supervisor = psutil.Process(int((home / "lock").read_text()))  # it would replace the others after a minute
    with stopped([supervisor]), stopped(processes_of_site(home)):
        replies = "2 of 3 sites answered, waits for site-1"
        it.wait(lambda: all(replies in row.words for row in it.rows()), "the other replies")
        assert re.search(f"{STAGE}, {replies}", it.rows()[1].words)
        it.check_site("site-1", "away", "offline", "offline")
        # The gateway fails its messages a little later, and the runs then wait for the next attempt.
        assert [row.condition for row in it.rows()] == ["waiting_for_sites"] * 2
        it.check_runs("waiting_for_sites", *["waits for (site-1|enough sites)"] * 2)
        assert it.at_site("site-3")[::2] == (0, 200)


def test_runs_wait_for_their_sites_while_the_gateway_is_dead(it):
    with stopped([psutil.Process(pid) for pid in it.centre.pids("server\0up\0")]):  # or it would restart the gateway
        assert it.centre.kill_part("server\0gateway\0")
        it.wait(lambda: ("gateway_down", "gateway") in it.problems(), "the missing heartbeat")
        assert [row.condition for row in it.rows()] == ["waiting_for_sites"] * 2
        it.check_runs("waiting_for_sites", "waits for", "waits for")
        assert not [problem for problem in it.problems() if problem[1] in SITES]
        it.wait(lambda: [row.kind for row in it.client.status().grouped] == ["gateway_down"], "one row for the cause")
        it.wait(lambda: "good" not in it.client.status().levels, "that no site counts as healthy")
        status, text, ready = it.at_site("site-1")
        assert (status, ready, "connection refused" in text) == (4, 503, True)


def test_runs_wait_for_space_at_a_site(it):
    with full(it.centre.folder / "site-3"):
        it.check_site("site-3", "waiting", "disk full", "disk space")
        it.check_runs("waiting_for_sites", *["no disk space at site-3"] * 2)
        status, text, ready = it.at_site("site-3")
        assert (status, ready, "waits for disk space" in text) == (4, 503, True)
    it.wait(lambda: show.status_now(Home(it.centre.folder / "site-3"))["waits_for"] == "", "the site")
    assert it.at_site("site-3")[::2] == (0, 200)


def test_runs_wait_for_space_at_the_centre(it):
    def has_failed_to_write():
        markers = [it.centre.home.runs / run / "waiting-for-space" for run in it.runs]
        return any(marker.exists() for marker in markers) or "cannot write" in it.centre.log.read_text()

    with full(it.centre.home.path) as fill:
        it.wait(lambda: fill() and has_failed_to_write(), "a failed write")
        it.check_runs("waiting_for_space", *["waits for disk space at the centre"] * 2)
        assert it.problems() == {("disk_low", "state"), *(("run_waits", name) for name in it.runs)}
        assert it.at_site("site-1")[::2] == (0, 200)


def test_a_cloned_site_is_refused_and_reported_everywhere_until_it_is_stopped(it):
    original, copy = it.centre.folder / "site-2", it.centre.folder / "copy"
    for name in it.runs:
        it.client.change_run(name, "pause")
    it.wait(lambda: {row.state for row in it.rows()} == {"paused"}, "the pause")
    shutil.copytree(original, copy, symlinks=True, ignore=shutil.ignore_patterns("*.sock", "*.log", "inbox", "runner"))
    it.probes["copy"] = f"127.0.0.1:{ports.free_port()}"
    settings = tomllib.loads((copy / "site.toml").read_text()) | {"health": it.probes["copy"]}
    (copy / "site.toml").write_text(tomli_w.dumps(settings))
    argv = [sys.executable, "-P", "-m", "fl.cli", "site", "run", "--home", str(copy)]
    it.centre.sites.start("copy", argv, env=os.environ, log=copy / "site.log", restart=Restart())
    try:
        abandoned, before = it.happened(events.RoundAbandoned), [row.rounds_done for row in it.rows()]
        try:
            it.check_site("site-2", "failing", "duplicate", "two machines")
        finally:
            for name in it.runs:
                it.client.change_run(name, "resume")
        it.wait(lambda: all(row.rounds_done > done for row, done in zip(it.rows(), before, strict=True)), "new rounds")
        assert len(it.happened(events.RoundAbandoned)) <= len(abandoned) + 1  # the secure attempt that was paused
        it.wait(lambda: show.status_now(Home(original))["message"], "the warning at the original")
        for site, expected in (("site-2", (0, 200)), ("copy", (4, 503))):
            assert it.at_site(site)[::2] == expected
            for text in (it.at_site(site)[1], (it.centre.folder / site / "site.log").read_text()):
                assert "another machine uses this site's identity" in text
        assert "site site-2 runs on two machines" in it.centre.log.read_text()
        assert " task started" not in (copy / "site.log").read_text()
    finally:
        it.centre.sites.stop("copy")
    it.wait(lambda: not show.status_now(Home(original))["message"], "the end of the warning")
