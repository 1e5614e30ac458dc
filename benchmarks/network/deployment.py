"""A centre started by ``fl server up``, with its sites, and the duration and CPU time of a run's rounds."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w

from benchmarks.support.processes import cpu_s, descendants, part_of
from fl.flower.wire.control import Control
from fl.journal import events
from fl.journal.event_log import EVENTS, read
from fl.journal.state import Record
from fl.policy.templates import PRESETS
from fl.secagg.messages import STAGES
from fl.system.network.ports import free_port
from fl.system.processes.supervision import Group, python
from server.home import Home
from server.registry import join_tokens
from server.registry.registrar import Registrar, init_home
from server.settings.gateway import GatewayConfig
from server.settings.server import ControlConfig, EnrolmentConfig, ServerConfig

HOST = "127.0.0.1"
LONGEST_S = 1800
SAMPLE_S, LIST_S = 0.05, 0.25
"""Intervals at which the CPU time of the centre's processes is read, and at which they are listed."""
MESSAGES = {"plain": 2, "secure": len(STAGES)}
"""Messages per site and round: training and evaluation, or the stages of secure aggregation, which include both."""


@dataclasses.dataclass(frozen=True)
class Rounds:
    """A run's steady state, which excludes the first round (imports, app delivery) and the last (the run's end)."""

    seconds: float
    """Median duration of a round."""
    cpu_s: dict[str, float]
    """Mean CPU time per round, for each part of the centre."""

    @property
    def total_cpu_s(self) -> float:
        """Mean CPU time per round of the whole centre."""
        return sum(self.cpu_s.values())

    @property
    def parts(self) -> str:
        """Each part's share of the CPU time."""
        shares = sorted(self.cpu_s.items(), key=lambda item: -item[1])
        return ", ".join(f"{part} {100 * used_s / self.total_cpu_s:.0f} %" for part, used_s in shares)


class Deployment:
    """A centre that is initialised but not started; see ``deployment``."""

    def __init__(self, group: Group, directory: Path, port: int, address: str) -> None:
        self.group, self.directory, self.address = group, directory, address
        self.home = Home(directory / "server")
        self._parts: dict[int, str] = {}
        self._listed_at = 0.0
        config = ServerConfig(
            addresses=(address,),
            enrolment=EnrolmentConfig(approval="automatic"),
            gateway=GatewayConfig(listen=(f"{HOST}:{port}",)),
            control=ControlConfig(listen=f"{HOST}:0"),
        )
        init_home(self.home, config, roster_authority=None)

    def start(self) -> None:
        """Start the centre, and wait until it accepts runs."""
        argv = python("fl.cli", "server", "up", "--home", str(self.home.path))
        self.group.start("centre", argv, env=os.environ, log=self.directory / "centre.log")
        self.wait((self.home.path / "control.json").exists, "the start of the centre")

    def start_with_sites(
        self, sites: int, settings_of: Callable[[Path], dict[str, Any]] = lambda _: {"threads": 1}
    ) -> None:
        """Start the centre and complete sites (link, SuperNode and runner), and wait until they are online.

        ``settings_of`` returns further keys of ``site.toml``, given a site's state directory.
        """
        with contextlib.closing(Registrar(self.home)) as registrar:
            tokens = [join_tokens.invite(registrar.enrolment, f"site-{number + 1}") for number in range(sites)]
        for number, token in enumerate(tokens):
            home = self.directory / token.site
            home.mkdir(mode=0o700)
            settings: dict[str, Any] = {"id": token.site, "gateways": [self.address]}
            settings |= {"partition_id": number, "num_partitions": sites}
            settings |= settings_of(home)
            (home / "site.toml").write_text(tomli_w.dumps(settings))
            (home / "policy.toml").write_text(PRESETS["open"])
            # Joining replaces the file's addresses with the token's.
            token = dataclasses.replace(token, gateways=tuple(settings["gateways"]))
            (home / "join.token").touch(mode=0o600)
            (home / "join.token").write_text(token.encode())
            argv = python("fl.cli", "site", "run", "--home", str(home), "--token", f"@{home}/join.token")
            self.group.start(token.site, argv, env=os.environ, log=home / "site.log")
        self.start()
        self.wait_until_online(sites)

    def wait_until_online(self, sites: int) -> None:
        """Wait until SuperLink considers that many nodes online."""
        with Control(*self.home.reach()) as control:
            self.wait(lambda: sum(node.status == "online" for node in control.nodes()) == sites, "the sites", 2.0)

    def wait(self, until: Callable[[], bool], what: str, tick_s: float = 0.2) -> None:
        """Wait for a condition, and fail if a process exits."""
        self.group.wait(
            until, what=what, timeout_s=LONGEST_S, say=lambda line: print(line, file=sys.stderr), tick_s=tick_s
        )

    def pids(self) -> list[int]:
        """Return the IDs of all of the centre's processes."""
        pid = self.group.children["centre"].process.pid
        return [pid, *descendants(pid)]

    def cpu_s(self) -> Counter[str]:
        """Return the CPU time so far of each part of the centre."""
        used_s = Counter[str]()
        if time.monotonic() > self._listed_at + LIST_S:
            self._parts, self._listed_at = {pid: part_of(pid) for pid in self.pids()}, time.monotonic()
        for pid, part in self._parts.items():
            used_s[part] += cpu_s(pid)  # type: ignore[assignment]
        return used_s

    def submit(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``fl run start``."""
        argv = python("fl.cli", "run", "start", *arguments, "--home", str(self.home.path))
        return subprocess.Popen(argv, stdout=subprocess.DEVNULL)

    def complete(self, config: dict[str, Any], on_sample: Callable[[int], None]) -> Path:
        """Follow a run as a user does, and return its journal. ``on_sample`` regularly gets the number of commits."""
        command, journal = self._start_run(tomli_w.dumps({"secagg": False} | config))

        def has_ended() -> bool:
            lines = journal.read_bytes()
            on_sample(lines.count(b'"round_committed"'))
            return b'"run_ended"' in lines

        self.wait(has_ended, "the run", LIST_S)
        command.wait()
        return journal.parent

    def _start_run(self, text: str, *options: str) -> tuple[subprocess.Popen[bytes], Path]:
        """Submit a run file, and return the command's process and the file of the run's events."""
        earlier = set(self.home.runs.glob(f"*/{EVENTS}"))
        file = self.directory / "run.toml"
        file.write_text(text)
        command = self.submit(str(file), *options)

        def has_started() -> bool:
            is_started = set(self.home.runs.glob(f"*/{EVENTS}")) != earlier
            if command.poll() and not is_started:
                raise RuntimeError("the centre refused the run")
            return is_started

        self.wait(has_started, "the run's start", SAMPLE_S)
        (journal,) = set(self.home.runs.glob(f"*/{EVENTS}")) - earlier
        return command, journal

    def run(self, kind: str, sites: int, rounds: int, on_sample: Callable[[], None] = lambda: None) -> Rounds:
        """Run ``rounds`` rounds of the digits task, ``plain`` or ``secure``, each with a cohort of ``sites``.

        The centre's CPU time is sampled, and interpolated at the start of each round.
        """
        command, journal = self._start_run(_run_file(kind, sites, rounds), "--detach")
        command.wait()
        samples: dict[float, Counter[str]] = {}

        def has_ended() -> bool:
            samples[time.time()] = self.cpu_s()
            on_sample()
            with journal.open("rb") as lines:
                lines.seek(max(0, journal.stat().st_size - 4096))
                return b'"run_ended"' in lines.read()

        self.wait(has_ended, "the run", SAMPLE_S)
        opened_s = _round_starts_s(journal.parent, sites, rounds)[1:]
        used_s = {}
        for part in set().union(*samples.values()):
            first, last = np.interp([opened_s[0], opened_s[-1]], list(samples), [it[part] for it in samples.values()])
            used_s[part] = float(last - first) / (len(opened_s) - 1)
        if not used_s.get("ServerApp"):
            raise RuntimeError("the ServerApp is not among the centre's processes")
        return Rounds(statistics.median(after - before for before, after in itertools.pairwise(opened_s)), used_s)


@contextlib.contextmanager
def deployment(port: int = 0, address: str = "") -> Iterator[Deployment]:
    """Yield a centre in a temporary directory. Its gateway listens on ``port``, and sites connect to ``address``."""
    port = port or free_port()
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, Group(grace_s=15.0) as group:
        try:
            yield Deployment(group, Path(name), port, address or f"{HOST}:{port}")
        except Exception:
            for log in Path(name).glob("*.log"):
                lines = [line for line in log.read_text().splitlines() if '"log.level": "info"' not in line]
                print(f"{log.name}:", *lines[-40:], sep="\n  ", file=sys.stderr)
            raise


def _run_file(kind: str, sites: int, rounds: int) -> str:
    return tomli_w.dumps({
        "run": {"name": kind, "rounds": rounds},
        "task": {"name": "digits"},
        "training": {"epochs": 1, "max_batches": 2},
        "round": {"cohort": sites, "min_online": sites, "quorum": 1.0, "attempts": 1, "deadline_s": LONGEST_S},
        "secagg": {"stage_deadline_s": LONGEST_S} if kind == "secure" else False,
    })  # fmt: skip


def _round_starts_s(directory: Path, sites: int, rounds: int) -> list[float]:
    """Return the Unix time at which each round opened, after checking that every site took part in all."""
    records = list(read(directory))
    failed = [it.event for it in records if isinstance(it.event, events.ReplyFailed)]
    survivors = [len(it.event.survivors) for it in records if isinstance(it.event, events.RoundClosed)]
    if failed or survivors != [sites] * rounds:
        raise RuntimeError(f"the rounds had {survivors} sites: {failed[:3] or records[-1].event}")
    return [it.time.timestamp() for it in records if isinstance(it.event, events.RoundOpened)]


def commits_of(directory: Path, sites: int) -> list[Record]:
    """Return a journal's commits, after checking that every site has trained in every round, and each was evaluated."""
    records = list(read(directory))
    found = [record.event for record in records]
    assert isinstance(found[0], events.RunCreated)
    rounds = found[0].rounds
    failed = [event for event in found if isinstance(event, events.ReplyFailed)]
    survivors = [len(event.survivors) for event in found if isinstance(event, events.RoundClosed)]
    evaluations = sum(isinstance(event, events.Evaluated) for event in found)
    if failed or survivors != [sites] * rounds or evaluations != rounds:
        raise RuntimeError(f"{survivors} sites trained, with {evaluations} evaluations: {failed[:3] or found[-1]}")
    return [record for record in records if isinstance(record.event, events.RoundCommitted)]
