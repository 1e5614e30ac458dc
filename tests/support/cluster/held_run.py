"""A run whose training waits for the test, so that the test acts inside a known round and no round is wasted.

``tests.support.gates`` does this through files, which a task pod cannot share with the test.
"""

import contextlib
import hashlib
import re
import shutil
import socketserver
import threading
import tomllib
from pathlib import Path

import tomli_w

from fl.flower.wire import bundles
from server.flower import runs
from tests.support.cluster.kube import OUTER

TASKS = Path(__file__).with_name("gated_tasks.py")


def app_digest():
    """Return the digest that a site's policy must allow."""
    files = {"pyproject.toml": runs.PYPROJECT.encode(), TASKS.name: TASKS.read_bytes()}
    return hashlib.sha256(bundles.pack(files)).hexdigest()


class RoundGate(socketserver.ThreadingTCPServer):
    """Keeps a task's connection open until its round is allowed."""

    daemon_threads = True

    def __init__(self):
        super().__init__((OUTER, 0), None)
        self.allowed, self.arrivals, self._changed = 0, set(), threading.Condition()

    def finish_request(self, request, client_address):
        with request.makefile() as lines:
            site, number = lines.readline().split()
        with self._changed:
            self.arrivals |= {(site, int(number))}
            self._changed.wait_for(lambda: int(number) <= self.allowed)

    def allow(self, number):
        """Let the rounds up to this one train."""
        with self._changed:
            self.allowed = max(self.allowed, number)
            self._changed.notify_all()


class HeldRun:
    """A run of all sites of a federation, held in its first round. It is stopped if the block fails.

    Args:
        federation: A ``Fleet`` or ``Hospitals``.
        text: A run file with the task ``digits`` or ``tabular``.
        rounds: The number of rounds.
        folder: For the run file and the output.
        approve: Called after the submission, for a run that waits for the sites' owners.
    """

    def __init__(self, federation, text, rounds, folder, approve=lambda: None):
        self._approve = approve
        self._federation, self._tables, self._rounds, self._folder = federation, tomllib.loads(text), rounds, folder

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self.gate = stack.enter_context(RoundGate())
            threading.Thread(target=self.gate.serve_forever, daemon=True).start()
            stack.callback(self.gate.shutdown)
            stack.callback(self.gate.allow, self._rounds)
            task = self._tables["task"]
            task |= {"name": f"{TASKS.stem}:{task['name'].title()}", "gate": f"{OUTER}:{self.gate.server_address[1]}"}
            self._tables["run"] |= {"name": "held", "rounds": self._rounds, "trial": False}
            (self._folder / "held.toml").write_text(tomli_w.dumps(self._tables))
            shutil.copy(TASKS, self._folder)
            self._process = self._federation.start_fl(
                self._folder / "held.log", "run", "start", self._folder / "held.toml"
            )
            stack.callback(self._stop)
            self._approve()
            self.reach(1)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    @property
    def output(self):
        return (self._folder / "held.log").read_text()

    @property
    def name(self):
        return re.search(r"\d[\w-]*-held[\w-]*", self.output)[0]

    def reach(self, number):
        """Let the earlier rounds finish, and wait until every site is held in this one."""
        self.gate.allow(number - 1)
        wanted = {(site, number) for site in self._federation.sites}
        self._wait(lambda: wanted <= self.gate.arrivals or self._process.poll() is not None, f"round {number}")
        assert self._process.poll() is None, self._federation.describe()

    def finish(self):
        """Let the run complete, and check that every site took part in every round."""
        self.gate.allow(self._rounds)
        self._wait(lambda: self._process.poll() is not None, "the end of the run")
        assert self._process.returncode == 0, self._federation.describe()
        assert re.search(rf"run completed[^:]*: {self._rounds} ", self.output)
        for number in range(1, self._rounds + 1):
            assert re.search(rf"^round {number}: {len(self._federation.sites)} sites", self.output, re.MULTILINE)

    def _wait(self, condition, what):
        self._federation.kube.wait(condition, what, 500, self._federation.namespaces)

    def _stop(self):
        print(self.output)
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()
            self._federation.start_fl(self._folder / "stop.log", "run", "stop", self.name).wait(180)
