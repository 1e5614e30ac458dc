"""Runs ``make test-host`` against an isolated host, and reads its report."""

import contextlib
import os
import re
import subprocess

import psutil

from tests.support.fleet import hosts
from tests.support.pages import ROOT


def fingerprint(host):
    return hosts.run("ssh-keygen", "-lf", host.file("/etc/ssh/ssh_host_ed25519_key.pub")).stdout.split()[1]


class HostTest:
    """A running test, as a context manager. Its files are in ``folder``, and ``variables`` are those of make."""

    def __init__(self, host, folder, mirror, env=None, **variables):
        self.folder = folder
        self._host = host
        self._log = folder / "make.log"
        self._report = folder / "report.md"
        defaults = {"HOST": f"fleet@{host.address}", "SSH_KEY": host.net.key, "FINGERPRINT": fingerprint(host)}
        variables = defaults | {"YES": 1, "REPORT": self._report, "INSTALLED": ""} | variables
        argv = ["make", "test-host", *(f"{name}={value}" for name, value in variables.items())]
        env = {**os.environ, "HOME": str(folder), "TMPDIR": str(folder), **(env or {})}
        env |= {"FEDFLEET_MIRROR": mirror.url, "FEDFLEET_BASE_IMAGE": "own"}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                argv, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait(600)

    @property
    def output(self):
        return self._log.read_text()

    @property
    def report(self):
        return self._report.read_text()

    @property
    def statuses(self):
        return dict(re.findall(r"(?m)^\| ([A-Z].*?) \| (.*?) \|", self.report))

    def leftovers(self):
        """Return the test's directories, tunnels and processes that still exist."""
        found = [*self.folder.glob("fl-host-*"), *self._host.file("/tmp").glob("*.sock")]
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.cwd().startswith(f"{self.folder}/fl-host-"):
                    found.append(process.cmdline())
        return found
