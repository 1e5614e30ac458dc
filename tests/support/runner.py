"""Sites with a real runner."""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

import pytest
import tomli_w

from edge.home import Home
from edge.owner import closed_policy
from edge.runner.config import command
from edge.runner.executors.warm.threads import SINGLE_THREAD_ENV
from fl.system.processes import supervision
from tests.support.inbox import Node
from tests.support.policies import OPEN, UNCONFINED, merged
from tests.support.waiting import wait_until


class Site:
    """A real runner, with ``node`` in the place of its link."""

    def __init__(self, home, start=True, preload=(), **options):
        (home / "keys").mkdir(parents=True, exist_ok=True)
        self.home = home
        self.node = Node(home)
        self.log = home / "runner.log"
        self.work, self.policy = home / "runner", home / "policy.toml"
        self.preload = preload
        known = {"id": "probe", "gateways": ["gateway.invalid:443"], "public_seeds": True}  # as simulated
        (home / "site.toml").write_text(tomli_w.dumps(known | options))
        if not self.policy.exists():
            self.policy.write_text(OPEN)
        closed_policy.write(Home(home), closed_policy.Record())
        self.process = None
        if start:
            self.start()

    def share_policy(self):
        """Let tasks read the owner's policy, as after enrolment. Otherwise they apply the defaults."""
        (self.home / "secagg").mkdir(exist_ok=True)
        (self.home / "secagg" / "authority.pub").touch()
        (self.home / "secagg" / "policy.toml").symlink_to(self.policy)

    def start(self, within_s=100, script="", wrap=list):
        """Start the runner, or a script that runs it; it is at work on return, however slow the machine is."""
        argv = command(self.home, self.preload)
        if script:
            argv[argv.index("-m") : argv.index("-m") + 2] = "-c", script
        (self.home / "runner.sock").unlink(missing_ok=True)
        with self.log.open("ab") as log:
            env = supervision.environment(home=self.home / "flower")
            # An earlier test may have imported the pods' agent, which sets these in this process.
            env = {name: value for name, value in env.items() if name not in SINGLE_THREAD_ENV}
            self.process = subprocess.Popen(wrap(argv), env=env, stdout=log, stderr=log)
        wait_until((self.home / "runner.sock").exists, within_s, "the runner did not start")

    def restart(self):
        self.process.wait(20)
        self.start()

    def children(self, pid=None):
        """Return the process ids of the base's children: the runner first, then zygotes."""
        return [_supervised(child) for child in _children_of(pid or self.process.pid)]

    def unconfine(self):
        """Let custom code write the test's files, and return the site."""
        self.policy.write_text(merged(self.policy.read_text(), UNCONFINED))
        return self

    def zygote(self):
        """The process that forks the tasks of the app used last."""
        own = _output_of(self.process.pid)  # an orphan of an older zygote's supervisor has another, until it is reaped
        return _supervised([child for child in _children_of(self.process.pid) if _output_of(child) == own][-1])

    def deliver(self, *arguments, **options):
        """Deliver a message and notify the runner, as the link does."""
        return self.node.deliver(*arguments, **options)

    def ask(self, *arguments, **options):
        """Deliver a message and take the reply."""
        self.deliver(*arguments, **options)
        return self.node.take()

    def wait_said(self, words, within_s=30):
        """Wait until the log contains ``words``, which are written shortly after the reply is sent."""
        wait_until(lambda: words in self.log.read_text(), within_s, f"never said: {words}")

    def close(self):
        try:
            if self.process is not None:
                self.process.send_signal(signal.SIGTERM)
                self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            pytest.fail(f"the runner ignored SIGTERM: {self.log.read_text()[-2000:]}")


def _children_of(pid):
    try:
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except FileNotFoundError:  # it has just ended
        return []


def _output_of(pid):
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{pid}/fd/1")


def _supervised(pid):
    """Return the zygote of custom code in the place of its supervisor, which relays its output."""
    with contextlib.suppress(OSError):
        for child in _children_of(pid):
            if os.readlink(f"/proc/{child}/fd/1") != os.readlink(f"/proc/{pid}/fd/1"):
                return child
    return pid


@contextlib.contextmanager
def sites(directory):
    """Yield a factory for sites, and stop them all afterwards."""
    made = []

    def make(**options):
        made.append(Site(directory / f"site-{len(made)}", **options))
        return made[-1]

    try:
        yield make
    finally:
        for site in made:
            site.close()

    def is_any_left():  # the kernel kills each generation of a runner's children after the one before
        return any(str(site.home) in line for line in map(_command, _all_processes()) for site in made)

    wait_until(lambda: not is_any_left(), 20, "a process outlives its runner")


def _all_processes():
    return [name for name in os.listdir("/proc") if name.isdigit()]


def _command(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""
