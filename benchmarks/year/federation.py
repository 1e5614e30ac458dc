"""A centre and three sites whose state directories outlive them, and the times of their rounds and restarts."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import ssl
import sys
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import tomli_w

from fl.journal import events
from fl.journal.event_log import EVENTS, read
from fl.policy.templates import PRESETS
from fl.system.network.ports import free_port
from fl.system.processes.supervision import Group, python
from server.client import Client
from server.home import Home
from server.registry import join_tokens
from server.registry.registrar import Registrar, init_home
from server.settings.gateway import GatewayConfig
from server.settings.server import ControlConfig, EnrolmentConfig, ServerConfig

CENTRE = "centre"
SITES = ("site-1", "site-2", "site-3")
HOST = "127.0.0.1"
TIMEOUT_S = 900
TASK = {
    "name": "tabular",
    "target": "ill",
    "classes": ["no", "yes"],
    "columns": ["a", "b"],
    "scale": {"a": [0, 1], "b": [0, 1]},
    "hidden": [4],
}
KINDS: dict[str, dict[str, Any]] = {"plain": {"secagg": False}, "private": {"secagg": {}, "privacy": {"epsilon": 4.0}}}


def create(directory: Path) -> None:
    """Create the state directories of a centre and of its invited sites."""
    home = Home(directory / CENTRE)
    address = f"{HOST}:{free_port()}"
    config = ServerConfig(
        addresses=(address,),
        enrolment=EnrolmentConfig(approval="automatic"),
        gateway=GatewayConfig(listen=(address,)),
        control=ControlConfig(listen=f"{HOST}:0"),
    )
    init_home(home, config, roster_authority=None)
    with contextlib.closing(Registrar(home)) as registrar:
        tokens = [join_tokens.invite(registrar.enrolment, site) for site in SITES]
    for seed, token in enumerate(tokens):
        site = directory / token.site
        site.mkdir(mode=0o700)
        (site / "data").mkdir()
        values = np.random.default_rng(seed).normal(size=(150, 2))
        rows = [f"{a:.3f},{b:.3f},{'yes' if a > b else 'no'}" for a, b in values]
        (site / "data" / "table.csv").write_text("\n".join(["a,b,ill", *rows, ""]))
        settings = {
            "id": token.site,
            "gateways": [address],
            "data_dir": str(site / "data"),
            "threads": 1,
            "longest_backoff_s": 0.5,  # so that the jitter of reconnecting does not hide a slow restart
        }
        (site / "site.toml").write_text(tomli_w.dumps(settings))
        (site / "policy.toml").write_text(PRESETS["open"])
        (site / "join.token").touch(mode=0o600)
        (site / "join.token").write_text(token.encode())


def relocate(directory: Path) -> None:
    """Give a copy of a federation its own port and data."""
    addresses = [f"{HOST}:{free_port()}"]
    file = directory / CENTRE / "server.toml"
    settings = tomllib.loads(file.read_text())
    settings["addresses"] = settings["gateway"]["listen"] = addresses
    file.write_text(tomli_w.dumps(settings))
    for site in SITES:
        file = directory / site / "site.toml"
        changes = {"gateways": addresses, "data_dir": str(directory / site / "data")}
        file.write_text(tomli_w.dumps(tomllib.loads(file.read_text()) | changes))


class Federation:
    """The processes of the federation in a directory. They end with ``group``."""

    def __init__(self, group: Group, directory: Path) -> None:
        self.directory = directory
        self.home = Home(directory / CENTRE)
        self._group = group

    def start(self) -> None:
        """Start the centre and the sites."""
        self._start_centre()
        began_s = time.time()
        for site in SITES:
            self._start_site(site)
        self._wait(lambda: all(self._has_connected(site, began_s) for site in SITES), "the sites")
        self._wait((self.home.path / "secagg" / "roster.json").exists, "the roster")

    def run(self, kind: str, rounds: int) -> list[float]:
        """Complete a run of one of the ``KINDS``, and return the seconds from each round's commit to the next."""
        config = {
            "run": {"name": kind, "rounds": rounds},
            "task": TASK,
            "round": {"min_online": len(SITES), "quorum": 1.0},
            **KINDS[kind],
        }
        with Client.of_home(self.home.path) as client:
            name = client.start_run(config=config)
            journal = self.home.runs / name
            self._wait(lambda: b'"run_ended"' in (journal / EVENTS).read_bytes(), f"the run {name}")
            records = list(read(journal))
            survivors = [len(it.event.survivors) for it in records if isinstance(it.event, events.RoundClosed)]
            if survivors != [len(SITES)] * rounds:
                raise RuntimeError(f"the rounds of {name} had {survivors} sites: {records[-1].event}")
            self._wait(lambda: client.run_state(name).state == "completed", f"the end of {name}")
        commits_s = [it.clock_s for it in records if isinstance(it.event, events.RoundCommitted)]
        return [after - before for before, after in itertools.pairwise(commits_s)]

    def wait_for_superlink(self) -> None:
        """Wait until SuperLink has recorded the end of every run."""
        with self.home.connect() as control:
            self._wait(lambda: all(run.is_finished for run in control.runs()), "SuperLink")

    def restart(self, part: str) -> tuple[float, float]:
        """Restart the centre or a site. Return the seconds until it is ready, and until a private run has completed."""
        self._group.stop(part, timeout_s=60)
        began = time.monotonic()
        if part == CENTRE:
            self._start_centre()
        else:
            began_s = time.time()
            self._start_site(part)
            self._wait(lambda: self._has_connected(part, began_s), part)
        ready_s = time.monotonic() - began
        self.run("private", 1)
        return ready_s, time.monotonic() - began

    def dashboard(self) -> httpx.Client:
        """Return a client of the dashboard, as the local operator."""
        control = json.loads((self.home.path / "control.json").read_text())
        ca = self.home.path / control["ca"] if control.get("ca") else None
        return httpx.Client(
            base_url=control["url"],
            verify=ssl.create_default_context(cafile=ca),
            headers={"authorization": f"Bearer {control['token']}", "accept": "text/html"},
            timeout=TIMEOUT_S,
            trust_env=False,
        )

    def _start_centre(self) -> None:
        control = self.home.path / "control.json"
        control.unlink(missing_ok=True)
        argv = python("fl.cli", "server", "up", "--home", str(self.home.path))
        self._group.start(CENTRE, argv, env=os.environ, log=self.directory / "centre.log")
        self._wait(control.exists, "the centre")
        with self.dashboard() as client:
            client.get("/").raise_for_status()

    def _start_site(self, site: str) -> None:
        home = self.directory / site
        argv = python("fl.cli", "site", "run", "--home", str(home))
        if not (home / "certificates").exists():
            argv = [*argv, "--token", f"@{home}/join.token"]
        self._group.start(site, argv, env=os.environ, log=self.directory / f"{site}.log")

    def _has_connected(self, site: str, since_s: float) -> bool:
        file = self.directory / site / "status.json"
        status = json.loads(file.read_text()) if file.exists() else {}
        return (status.get("connected_since_s") or 0.0) >= since_s

    def _wait(self, until: Callable[[], bool], what: str) -> None:
        self._group.wait(until, what=what, timeout_s=TIMEOUT_S, say=say, tick_s=0.05)


def say(line: str) -> None:
    """Report progress."""
    print(line, file=sys.stderr, flush=True)
