"""Run ``fl`` commands and ``fl up`` as subprocesses, as a user would from a terminal."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil

from tests.support.waiting import wait_until

FL = str(Path(sys.executable).with_name("fl"))
READY_S = 240


def processes_of(home):
    """Return the command lines, by PID, of all running processes that refer to this state directory."""
    found = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        with contextlib.suppress(OSError):
            arguments = (entry / "cmdline").read_bytes()
            known = str(home).encode() in arguments + (entry / "environ").read_bytes()
            if known and arguments:
                found[int(entry.name)] = arguments.replace(b"\0", b" ").decode()
    return found


def processes_of_site(home, words=""):
    """Return the processes of a site, except its supervisor, whose command line has these words, oldest first."""
    found = []
    for pid, line in processes_of(home).items():
        with contextlib.suppress(psutil.NoSuchProcess):
            if words in line and " site run " not in line:
                found.append(psutil.Process(pid))
    return sorted(found, key=lambda process: (process.create_time(), process.pid))


def fl(*arguments, home, **options):
    """Run an ``fl`` command to completion."""
    argv = [FL, *map(str, arguments), "--home", str(home)]
    return subprocess.run(argv, capture_output=True, text=True, timeout=600, **options)


class Up:
    """A running ``fl up``, optionally with extra environment variables."""

    def __init__(self, home, *arguments, **environment):
        self.home, self.log = home, home.with_suffix(".log")
        env = {**os.environ, **environment}
        with self.log.open("w") as log:
            argv = [FL, "up", "--home", str(home), *arguments]
            self.process = subprocess.Popen(argv, stdout=log, stderr=log, env=env)
        try:
            wait_until(lambda: "ready at" in self.log.read_text() or self.process.poll() is not None, READY_S)
            assert self.process.poll() is None, self.log.read_text()
        except BaseException:
            self.end()
            raise

    def end(self, how=signal.SIGTERM):
        if self.process.poll() is None:
            self.process.send_signal(how)
        return self.process.wait(60)
