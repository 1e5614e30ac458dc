"""A real centre and three sites. Each host has its own small disk, and each site a connection that can be cut."""

import asyncio
import contextlib
import logging
import os
import secrets
import subprocess
import threading
import tomllib

import psutil
import tomli_w

from fl.system.files import write_atomic
from fl.system.network import ports
from fl.system.processes.supervision import Restart, python
from tests.support.link.wires import Line
from tests.support.postgres import PostgresServer
from tests.support.real_centre import READY_S, RealCentre
from tests.support.soak import workloads
from tests.support.soak.schedule import CENTRE, SITES
from tests.support.up import processes_of
from tests.support.waiting import wait_until

log = logging.getLogger(__name__)

DISK_MIB = {CENTRE: 192} | dict.fromkeys(SITES, 48)
ALWAYS = Restart(most_deaths=1000, longest_delay_s=2.0)
"""Restarts ``fl server up`` and ``fl site run`` as a service manager does."""
COMMANDS = {
    " server up ": "supervisor",
    " site run ": "supervisor",
    "watchdog.py": "watchdog",
    " server gateway ": "gateway",
    "server.control_plane": "control plane",
    "flower-superlink": "superlink",
    "flower-superexec": "superlink executor",
    "fork_server.py serve": "fork server",
    "edge.link": "link",
    "edge.runner": "runner",
    "flower-supernode": "SuperNode",
}


class Federation(RealCentre):
    """Runs until ``stack`` is closed, which leaves a copy of each disk in its place."""

    def __init__(self, folder, store, stack):
        for host, size_mib in DISK_MIB.items():
            stack.enter_context(_small_disk(folder / host, size_mib))
        if store == "postgresql":
            self.database = PostgresServer()
            stack.callback(self.database.end)
            os.environ["FEDFLEET_STORE_URL"] = self.database.database()
        self._store = store
        self.address = f"127.0.0.1:{ports.free_port(reserve=True)}"
        self.scrape_token = folder / "scrape-token"
        self._ended, self._managing = threading.Event(), threading.Lock()
        self._manager = threading.Thread(target=self._manage_services, daemon=True)
        super().__init__(folder, sites=0, control={"listen": self.address, "max_concurrent_runs": len(workloads.KINDS)})
        stack.callback(self.end)
        self.network = asyncio.new_event_loop()
        threading.Thread(target=self.network.run_forever, daemon=True).start()
        self.lines = {site: self._add_site(site) for site in SITES}
        self._manager.start()
        wait_until(self._is_ready, READY_S, "the sites did not connect", tick_s=0.5)

    def start(self):
        write_atomic(self.scrape_token, secrets.token_hex(), mode=0o600)
        path = self.home.path / "server.toml"
        settings = tomllib.loads(path.read_text())
        settings["access"] = {"metrics_token_file": str(self.scrape_token)}
        path.write_text(tomli_w.dumps(settings))
        argv = python("fl.cli", "server", "up", "--home", str(self.home.path))
        self.up = self.sites.start(CENTRE, argv, env=os.environ, log=self.log, restart=ALWAYS).process
        self.wait((self.home.path / "control.json").exists, "the control plane")

    def end(self):
        self._ended.set()
        if self._manager.is_alive():
            self._manager.join()
        for host in reversed(list(self.sites.children)):
            self.sites.stop(host, timeout_s=60)
        self.sites.close()

    @contextlib.contextmanager
    def centre_lost(self):
        """Kill the centre and discard its database. It starts again after the block."""
        with self._managing:
            self.crash()
            self.sites.stop(CENTRE, timeout_s=60)
        if self._store == "postgresql":
            os.environ["FEDFLEET_STORE_URL"] = self.database.database()
        yield
        with self._managing:
            self.start()

    def processes(self, host):
        """Return the role of each process of a host, oldest first."""
        roles = {}
        for pid in sorted(processes_of(self.folder / host)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                roles[process] = _role(process)
                if roles[process] == "supervisor":  # its watchdog does not name the state directory
                    roles |= {child: "watchdog" for child in process.children() if _role(child) == "watchdog"}
        return roles

    def _add_site(self, site):
        line = Line(int(self.home.config().addresses[0].rpartition(":")[2]))
        asyncio.run_coroutine_threadsafe(line.__aenter__(), self.network).result()
        workloads.prepare_site(self.folder / site)
        self.start_site(site, gateways=[f"127.0.0.1:{line.port}"], warm_apps=len(workloads.KINDS))
        self.sites.children[site].restart = ALWAYS
        return line

    def _is_ready(self):
        return all((self.folder / site / "secagg" / "roster").exists() for site in SITES)

    def _manage_services(self):
        while not self._ended.wait(0.2):
            with self._managing:
                for event in self.sites.poll():
                    log.info("    %s", event)


def _role(process):
    """A fork has its parent's command line, so the ancestors decide too."""
    command = " ".join(process.cmdline())
    if process.ppid() == 1:
        return "orphan"
    if process.name() == "flwr-serverapp":
        return "serverapp"
    role = next((role for words, role in COMMANDS.items() if words in command), "other")
    if psutil.Process(process.ppid()).cmdline() == process.cmdline():
        return "task process" if role == "runner" else "other"
    return role


@contextlib.contextmanager
def _small_disk(path, size_mib):
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=700", "none", path], check=True)
    try:
        yield
    finally:
        copy = path.with_suffix(".copy")
        subprocess.run(["cp", "-a", path, copy], check=True)
        subprocess.run(["umount", "--lazy", path], check=True)
        copy.replace(path)
