"""Runs of an app that sends an array to every node, for tests of the gateway and the link."""

import json
import time
from pathlib import Path

from server.flower import fab
from tests.support.waiting import wait_until

APP = Path(__file__).with_name("echo_app")


def submit(centre, config):
    """Submit the app to SuperLink. Also create the run's directory, which its ServerApp would await for ten seconds."""
    run_id = centre.control.start_run(fab.from_directory(APP), config)
    (centre.home / "superlink" / "runs" / str(run_id)).mkdir(parents=True, exist_ok=True)
    return run_id


class Run:
    """A run of the app that sends an array to each node that is online, round after round."""

    def __init__(self, centre, **config):
        self.out = centre.home / f"rounds-{time.monotonic_ns()}.jsonl"
        self._read = 0
        self.run_id = submit(centre, {"out": str(self.out), **config})

    def rounds(self, count=1, timeout_s=180):
        """Wait for the next rounds to finish, and return their results."""
        wait_until(lambda: len(self._lines()) >= self._read + count, timeout_s)
        lines = self._lines()[self._read : self._read + count]
        self._read += count
        return [json.loads(line) for line in lines]

    def _lines(self):
        return self.out.read_text().split("\n")[:-1] if self.out.exists() else []
