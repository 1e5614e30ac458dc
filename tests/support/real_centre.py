"""A real ``fl server up`` centre with enrolled sites, for tests that kill some of their processes."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import tomli_w

from fl.link.token import JoinToken
from fl.system.files import write_atomic
from fl.system.network import ports
from fl.system.processes.supervision import Group, Restart
from server.client import Client
from server.home import Home
from server.local import shards
from server.registry import join_tokens
from server.registry.registrar import Registrar, init_home
from server.settings.gateway import GatewayConfig
from server.settings.server import ControlConfig, EnrolmentConfig, ServerConfig
from tests.support.policies import OPEN, UNCONFINED, opened

READY_S = 400.0


class RealCentre:
    """A centre and its sites, which run until ``end``.

    Args:
        folder: Parent of all state directories.
        sites: Number of sites.
        control: Keys of ``[control]``.
        pythons: The interpreters of the centre and of the sites, for separate environments.
        longest_backoff_s: The sites' longest delay between attempts to reconnect.
        confines: Turn it off for custom code that tells the test something through files.
    """

    policy: str | None = OPEN
    """The policy of a site for which the test has written none."""

    def __init__(
        self,
        folder: Path,
        *,
        sites: int = 2,
        control: dict[str, Any] | None = None,
        pythons: tuple[str, str] = (sys.executable, sys.executable),
        longest_backoff_s: float = 1.0,
        confines: bool = True,
    ) -> None:
        if not confines:
            self.policy = opened(UNCONFINED)
        self._longest_backoff_s = longest_backoff_s
        self.home, self.folder, self.pythons = Home(folder / "server"), folder, pythons
        address = f"127.0.0.1:{ports.free_port()}"
        config = ServerConfig(
            addresses=(address,),
            enrolment=EnrolmentConfig(approval="automatic"),
            gateway=GatewayConfig(listen=(address,)),
            control=ControlConfig(**{"listen": "127.0.0.1:0", **(control or {})}),
        )
        self.initialise(config)
        self.log = folder / "up.log"
        self.up: subprocess.Popen[bytes]
        self.sites = Group()
        try:
            self.start()
            if sites:
                self.start_sites({f"site-{number + 1}": {} for number in range(sites)})
        except BaseException:
            self.end()
            raise

    def initialise(self, config: ServerConfig) -> None:
        """Create the centre's state directory."""
        init_home(self.home, config, roster_authority=None)

    def invite(self, name: str) -> JoinToken:
        """Return a join token for a new site."""
        with contextlib.closing(Registrar(self.home)) as registrar:
            return join_tokens.invite(registrar.enrolment, name)

    def start_sites(self, settings: dict[str, dict[str, Any]]) -> None:
        """Partition the digits among sites, and start them. ``settings`` has the arguments of ``start_site``."""
        directories = [self.folder / name / "data" for name in settings]
        for directory in directories:
            directory.mkdir(parents=True)
        shards.write(shards.ShardsConfig(task="digits"), directories)
        for name, keys in settings.items():
            self.start_site(name, **keys)
        self.wait((self.home.path / "secagg" / "roster.json").exists, "the first roster")  # a secure run needs one

    def start(self) -> None:
        """Start the centre, and wait until its control plane is ready."""
        with self.log.open("ab") as log:
            argv = [self.pythons[0], "-m", "fl.cli", "server", "up", "--home", str(self.home.path), "--log", "json"]
            self.up = subprocess.Popen(argv, stdout=log, stderr=log, env={**os.environ, "COLUMNS": "4000"})
        self.wait(lambda: (self.home.path / "control.json").exists(), "the control plane")

    def kill(self) -> None:
        """Kill the supervisor; its watchdog ends the others."""
        self.up.kill()
        self.up.wait()
        self.wait(lambda: not (self.home.path / "control.json").exists(), "the end of all processes")

    def crash(self) -> None:
        """Kill all of the centre's processes at once, including the supervisors, as a power cut would."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in self.pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        self.up.wait()

    def client(self) -> Client:
        """Return a client of the control plane, as the local operator."""
        return Client.of_home(self.home.path)

    def pids(self, *words: str) -> list[int]:
        """Processes of this centre whose command line has all these words."""
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit():
                try:
                    argv = (entry / "cmdline").read_bytes().decode(errors="replace")
                    env = (entry / "environ").read_bytes()
                except OSError:
                    continue
                if str(self.home.path).encode() in env + argv.encode() and all(word in argv for word in words):
                    found.append(int(entry.name))
        return [pid for pid in found if pid != os.getpid()]

    def kill_part(self, *words: str) -> int:
        """Kill processes by their command line, and return their number."""
        pids = self.pids(*words)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # a fork ends with its client
                os.kill(pid, signal.SIGKILL)
        return len(pids)

    def wait(self, until: Any, what: str, *, timeout_s: float = READY_S) -> Any:
        """Wait for a condition while supervising the sites. The longer a check takes, the less often it is made."""
        deadline = (checked_at := time.monotonic()) + timeout_s
        while not (found := until()):
            self.sites.poll()
            assert self.up.poll() is None or "end" in what, self.log.read_text()[-4000:]
            assert time.monotonic() < deadline, f"{what} took too long: {self.log.read_text()[-4000:]}"
            time.sleep(min(1.0, 0.05 + 10 * (time.monotonic() - checked_at)))
            checked_at = time.monotonic()
        return found

    def end(self) -> None:
        """Stop all processes."""
        self.sites.close()
        if hasattr(self, "up"):
            self.up.terminate()
            self.up.wait(READY_S)

    def replace_site(self, name: str, python: str) -> None:
        """Stop a site, and start it with another interpreter and the same state directory."""
        argv = self.sites.children[name].argv
        self.sites.stop(name, timeout_s=120)
        self.sites.start(name, [python, *argv[1:]], env=os.environ, log=self.folder / name / "site.log")

    def start_site(self, name: str, *, python: str | None = None, **settings: Any) -> None:
        """Invite and start a site, optionally with another interpreter or more keys of ``site.toml``."""
        site = self.folder / name
        (site / "data").mkdir(parents=True, exist_ok=True)
        invitation = self.invite(name)
        token = dataclasses.replace(invitation, gateways=tuple(settings.get("gateways", invitation.gateways))).encode()
        facts = {
            "id": name,
            "gateways": list(self.home.config().addresses),
            "threads": 1,
            "longest_backoff_s": self._longest_backoff_s,
            "data_dir": str(site / "data"),
            **settings,
        }
        if (python or self.pythons[1]) == sys.executable:  # so that tests can compare runs; other releases lack the key
            facts.setdefault("public_seeds", True)
        write_atomic(site / "site.toml", tomli_w.dumps(facts))
        write_atomic(site / "token", token, mode=0o600)
        if self.policy and not (site / "policy.toml").exists():
            write_atomic(site / "policy.toml", self.policy)
        argv = [python or self.pythons[1], "-P", "-m", "fl.cli", "site", "run", "--home", str(site)]
        argv += ["--token", f"@{site}/token"]
        self.sites.start(name, argv, env=os.environ, log=site / "site.log", restart=Restart())
