"""The log of a task pod. Its stdout is a cluster log, so it gets only the agent's own events.

What a task prints, and the full text of its errors, can contain records. That output goes to a file in the pod, which
the agent sends to the runner with each heartbeat and each task's outcome, for ``runner.log``.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from edge.runner.task.outcome import TaskOutcome
from fl import disclosure
from fl.system.logs import log_stream
from fl.system.logs.log_events import Event

MAX_OUTPUT_BYTES = 64 * 1024
"""How much of the end of the new output is sent. Even fully escaped, it fits in the runner's 1 MiB for a request."""
_MAX_FILE_BYTES = 4 * 1024 * 1024
"""The size at which the file is emptied. That is done rarely, because a write at the same moment is lost."""


class AgentLog:
    """Writes events to the pod's stdout, and collects all other output.

    Args:
        work: The pod's scratch directory.
    """

    def __init__(self, work: Path) -> None:
        self._output, self._stdout = work / "output.log", 1
        self._taken_bytes = 0
        self._log = log_stream.CombinedLog(self._write, as_json=log_stream.requested_format() == "json")

    def capture_output(self) -> None:
        """Redirect stdout and stderr of this process and its future children to the file."""
        self._output.parent.mkdir(parents=True, exist_ok=True)
        fd = os.open(self._output, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._stdout = os.dup(1)
        os.dup2(fd, 1)
        os.dup2(fd, 2)
        os.close(fd)

    def take_output(self) -> str:
        """Return the end of the output since the last call."""
        try:
            with self._output.open("r+b") as file:
                size_bytes = file.seek(0, os.SEEK_END)
                start = self._taken_bytes if self._taken_bytes <= size_bytes else 0  # "> /dev/stdout" truncates it
                omitted = max(0, size_bytes - start - MAX_OUTPUT_BYTES)
                file.seek(start + omitted)
                text = file.read(MAX_OUTPUT_BYTES).decode(errors="replace")
                self._taken_bytes = file.tell()
                if size_bytes > _MAX_FILE_BYTES:
                    file.truncate(0)
                    self._taken_bytes = 0
        except OSError:
            return ""
        return f"[{omitted} earlier bytes are omitted]\n{text}" if omitted else text

    def say(self, message: str, *, level: str = "info") -> None:
        """Write an event. The message must not contain a task's output or error."""
        self._log.say(message, part="task pod", level=level)

    def task_ended(self, number: int, outcome: TaskOutcome) -> None:
        """Write the end of a task."""
        if outcome.failure or outcome.raised:
            reason = outcome.failure or "the app raised an error"
            self.say(f"task {number}: {reason} (details: runner.log in the site's pod)", level="error")
        else:
            self.say(f"task {number}: answered; {outcome.passed_s:.2f} s")

    def crashed(self, err: BaseException) -> None:
        """Write the error that ends the agent."""
        self._log.emit(Event(part="task pod", level="error", message="", traceback=disclosure.public_traceback(err)))

    def _write(self, line: str) -> None:
        with contextlib.suppress(OSError):
            os.write(self._stdout, f"{line}\n".encode(errors="replace"))
