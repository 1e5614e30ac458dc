"""Time from a join token to a completed round, with ``fl site run --token`` at a new site."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.link.centre import running
from benchmarks.support.report import Row
from fl.journal.event_log import load_state
from fl.policy.templates import PRESETS
from fl.runfile import RunConfig
from fl.system.files import write_atomic
from fl.system.processes.supervision import Group, program
from server.flower.runs import build_app, submit_run
from server.home import Home
from server.registry import join_tokens
from server.registry.registrar import Registrar
from tests.support.centre_journals import create_journal

TARGET_S = 15.0
CONFIG = {
    "run": {"name": "join", "rounds": 1, "seed": 1},
    "task": {"name": "digits", "network": "mlp"},
    "training": {"epochs": 1},
    "round": {"min_online": 1, "quorum": 1},
    "evaluation": {"sites_every": 0, "centre_every": 0},
}


def join_seconds(quick: bool) -> list[Row]:
    """Time from starting a new site until it completes the first round of a waiting run.

    This includes key generation, enrolment, node registration, starting the SuperNode and the runner, the initial
    model, one epoch and aggregation. The lower limit is the time needed to import torch.
    """
    values = sorted(_join() for _ in range(1 if quick else 3))
    value = values[len(values) // 2]
    limit = f"{_import_s():.1f} s (import torch)"
    return [Row("join_seconds", value, "s", "–", limit, f"≤ {TARGET_S:.0f}", value <= TARGET_S)]


def _join() -> float:
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        folder = Path(name)
        with running(folder / "server", sites=0) as centre:
            registry = Registrar(centre.home)
            write_atomic(folder / "token", join_tokens.invite(registry.enrolment, "new").encode(), mode=0o600)
            registry.close()
            (folder / "runs").mkdir()
            journal = create_journal(folder / "runs", RunConfig.from_dict(CONFIG))
            home = Home(folder / "server")
            submit_run(centre.control, journal, build_app(journal), secagg=home.secagg, root=home.root)
            (folder / "site").mkdir(mode=0o700)
            write_atomic(folder / "site" / "policy.toml", PRESETS["open"])
            started = time.monotonic()
            argv = [program("fl"), "site", "run", "--home", str(folder / "site"), "--token", f"@{folder / 'token'}"]
            centre.group.start("site", argv, env=os.environ, log=folder / "site.log")
            while not (state := load_state(journal)).committed_rounds:
                assert not state.ended, "the run ended without a round"
                _poll(centre.group)
                time.sleep(0.05)
            return time.monotonic() - started


def _poll(group: Group) -> None:
    for line in group.poll():
        print(line, file=sys.stderr)


def _import_s() -> float:
    started = time.monotonic()
    subprocess.run([sys.executable, "-c", "import torch"], check=True)
    return time.monotonic() - started
