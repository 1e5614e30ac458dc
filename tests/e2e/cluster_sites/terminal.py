"""A person's terminal, which keeps its directory and environment from one block of commands to the next."""

import os
import pty
import re
import shlex
import signal
import subprocess
import time

TIMEOUT_S = 1800


class Terminal:
    """Runs one script at a time. ``enter`` is the command that leads to the person's machine."""

    def __init__(self, home, env, *, directory=None, enter=()):
        home.mkdir()
        self.home = home
        self.env = {**env, "HOME": str(home), "PWD": str(directory or home)}
        self.enter = enter
        self._screen = home / ".screen"
        self._saved_env = home / ".environment"
        self._keyboard, self._stdin = pty.openpty()
        self._process = None
        self._script = ""

    def start(self, script):
        assert not self._is_busy(), f"still running: {self._script}"
        self._script = script
        lines = [f"cd {shlex.quote(self.env['PWD'])}", script, f"env -0 >{shlex.quote(str(self._saved_env))}"]
        with self._screen.open("w") as screen:
            self._process = subprocess.Popen(
                [*self.enter, "bash", "-eo", "pipefail", "-c", "\n".join(lines)],
                env=self.env,
                stdin=self._stdin,
                stdout=screen,
                stderr=screen,
                process_group=0,
            )

    def expect(self, pattern):
        """Wait until the script's output matches, and return the match."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            may_print_more = self._is_busy() and time.monotonic() < deadline
            if match := re.search(pattern, self._screen.read_text()):
                return match
            assert may_print_more, f"no match for {pattern}\n{self._transcript()}"
            time.sleep(0.5)

    def answer(self, line):
        os.write(self._keyboard, f"{line}\n".encode())

    def finish(self):
        """Wait until the script has succeeded, and return its output."""
        try:
            status = self._process.wait(TIMEOUT_S)
        finally:
            print(self._transcript())
        assert status == 0, self._transcript()
        self.env = dict(entry.split("=", 1) for entry in self._saved_env.read_text().split("\0") if entry)
        return self._screen.read_text()

    def run(self, script):
        self.start(script)
        return self.finish()

    def close(self):
        if self._is_busy():
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        os.close(self._keyboard)
        os.close(self._stdin)

    def _is_busy(self):
        return self._process is not None and self._process.poll() is None

    def _transcript(self):
        return f"{time.strftime('%T')} {self.home.name}$ {self._script.strip()}\n{self._screen.read_text()}"
