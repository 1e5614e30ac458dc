"""A wall clock for other processes, through libfaketime. The machine's clock and the monotonic clock do not move."""

import os
import shutil
import struct
import subprocess
import sys
import time
from pathlib import Path

from fl.system.files import write_atomic

DAY_S = 86_400
FIRST_OFFSET_S = 10 * DAY_S
"""More than a certificate's default life, so that a process on the real clock could not connect at all."""
HISTORY_BYTES = 4096
LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
MISSING = "" if LIBRARY and shutil.which("gcc") else "needs libfaketime and a compiler: apt-get install libfaketime gcc"


class Clock:
    """The wall clock of all processes that start with ``environment``."""

    def __init__(self, folder):
        folder.mkdir()
        self._timestamp = folder / "timestamp"
        self._history = folder / "history"
        self._history.write_bytes(bytes(HISTORY_BYTES))
        self._steps = 0
        self.offset_s = 0
        self._move(FIRST_OFFSET_S)
        corrections = folder / "corrections.so"
        source = Path(__file__).with_name("corrections.c")
        subprocess.run(["gcc", "-O2", "-shared", "-fPIC", "-o", corrections, source], check=True)
        self.environment = os.environ | {
            "LD_PRELOAD": f"{corrections} {LIBRARY}",
            "TIME_LAPSE_HISTORY": str(self._history),
            "FAKETIME_TIMESTAMP_FILE": str(self._timestamp),
            "FAKETIME_CACHE_DURATION": "0",  # the file is read once in each second
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",  # it would end the monotonic waits for Python's GIL at once
            "NO_FAKE_STAT": "1",
            "FAKE_UTIME": "0",
        }
        # The first process creates files in /dev/shm, which only an orderly exit removes. All others share these.
        code = "import os, sys; print(os.environ['FAKETIME_SHARED'], flush=True); sys.stdin.read()"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._first = subprocess.Popen([sys.executable, "-c", code], env=self.environment, text=True, **pipes)
        self.environment["FAKETIME_SHARED"] = self._first.stdout.readline().strip()

    def now(self):
        """Return the Unix time that the processes see."""
        return time.time() + self.offset_s

    def python(self, code, *arguments):
        """Run Python code on this clock, and return its output."""
        argv = [sys.executable, "-c", code, *map(str, arguments)]
        done = subprocess.run(argv, env=self.environment, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def close(self):
        """Release libfaketime's shared memory."""
        self._first.communicate()

    def _move(self, seconds):
        self.offset_s += seconds
        write_atomic(self._timestamp, f"{self.offset_s:+d}\n", sync=False)
        step = struct.pack("qq", self.offset_s, time.time_ns())
        assert (self._steps + 1) * len(step) < HISTORY_BYTES
        with self._history.open("r+b") as file:
            os.pwrite(file.fileno(), step, self._steps * len(step))
        self._steps += 1


def move(clocks, seconds):
    """Step clocks just before libfaketime's caches expire, so that all processes see the step together."""
    time.sleep((0.98 - time.time()) % 1)
    for clock in clocks:
        clock._move(seconds)
    time.sleep(-time.time() % 1)
