"""Runs commands for the report's current step, shows their output, and stops their processes."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil

from tests.support.acceptance.report import StepError

QUIET_S = 60
STOP_S = 30
INHERITED = ("FEDFLEET_CACHE", "FEDFLEET_MIRROR", "FEDFLEET_BASE_IMAGE", "FEDFLEET_ENGINE")
"""Prefixes of fedfleet's variables that apply. Others could select the user's real centre."""


class Command:
    """A process in its own session, which Ctrl-C therefore does not reach before the diagnostics are collected."""

    def __init__(self, script, place, argv, log, **options):
        self.script = script.strip()
        self.place = place
        self.status = "running"
        self.seconds = 0.0
        self.is_announced = False
        self._log = log
        self._shown_lines = 0
        self._began = time.monotonic()
        with log.open("wb") as file:
            self._process = subprocess.Popen(argv, stdout=file, stderr=file, start_new_session=True, **options)

    @property
    def output(self):
        return self._log.read_text(encoding="utf-8", errors="replace")

    def new_lines(self):
        lines = self.output.split("\n")[self._shown_lines : -1]
        self._shown_lines += len(lines)
        return lines

    def has_ended(self):
        if self.status == "running":
            self.seconds = time.monotonic() - self._began
            if self._process.poll() is not None:
                self.status = f"exit status {self._process.returncode}"
        return self.status != "running"

    def failure(self):
        return StepError(f"{self.status}: " + " ".join(self.output.splitlines()[-2:]))

    def stop(self):
        if self.has_ended():
            return
        parent = psutil.Process(self._process.pid)
        family = [parent, *parent.children(recursive=True)]
        os.killpg(parent.pid, signal.SIGTERM)
        _, survivors = psutil.wait_procs(family, STOP_S)
        for process in survivors:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._process.communicate()
        self.status = "stopped by the test"


class Shell:
    """Commands in the test's directory. ``services`` are those that must keep running."""

    def __init__(self, directory, report):
        self.services = []
        self._directory = directory
        self._report = report
        self._commands = []
        self._env = {
            name: value
            for name, value in os.environ.items()
            if name.startswith(INHERITED) or not name.startswith("FEDFLEET_")
        }
        self._env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._env["FEDFLEET_LOGIN_FILE"] = str(directory / "login.json")
        self._env |= {"NO_COLOR": "1", "COLUMNS": "200", "PYTHONUNBUFFERED": "1", "FEDFLEET_LOG_FORMAT": "text"}

    def start(self, script, *, place="On this machine", argv=None, stdin=subprocess.DEVNULL):
        argv = argv or ["bash", "-eo", "pipefail", "-c", script.strip()]
        log = self._directory / f"command-{len(self._commands)}.log"
        command = Command(script, place, argv, log, cwd=self._directory, env=self._env, stdin=stdin)
        self._commands.append(command)
        self._report.current.commands.append(command)
        return command

    def run(self, script, **options):
        return self.finish(self.start(script), **options)

    def finish(self, command, *, check=True, **options):
        """Wait for a command to end, and return its output."""
        try:
            self.follow(command, command.has_ended, **options)
        finally:
            command.stop()
        if check and command.status != "exit status 0":
            raise command.failure()
        return command.output

    def follow(self, command, condition, *, timeout_s=900, quiet=False, on_line=lambda line: None):
        """Show a command's output until the condition is true, and return the condition's value."""
        began = last_shown = time.monotonic()
        if not quiet and not command.is_announced:
            command.is_announced = True
            self._report.say(f"    $ {command.script}")
        while True:
            has_ended = command.has_ended()
            value = condition()
            for line in () if quiet else command.new_lines():
                self._report.say(f"    {line}")
                last_shown = time.monotonic()
                on_line(line)
            if value:
                return value
            if has_ended:
                raise command.failure()
            for service in self.services:
                if service.has_ended():
                    raise StepError(f"{service.script} ended early: {service.failure()}")
            if time.monotonic() - began > timeout_s:
                raise StepError(f"no result within {timeout_s} s: {command.script}")
            if time.monotonic() - last_shown > QUIET_S:
                last_shown = time.monotonic()
                self._report.say(f"    still working after {last_shown - began:.0f} s")
            time.sleep(0.25)

    def stop_all(self):
        self.services.clear()
        for command in reversed(self._commands):
            command.stop()
