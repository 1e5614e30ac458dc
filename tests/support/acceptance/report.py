"""Records the steps and their commands as Markdown. The file is rewritten around each step, so a kill leaves one."""

import contextlib
import dataclasses
import os
import time
import traceback

from fl.errors import FLError
from fl.system.files import write_atomic
from tests.support.acceptance import redaction

MAX_OUTPUT_CHARS = 60_000


class StepError(Exception):
    """The cause of a step's failure."""


class NotApplicable(Exception):
    """The reason why a step has nothing to do."""


@dataclasses.dataclass
class Step:
    status: str = "not run"
    detail: str = ""
    seconds: float = 0.0
    commands: list = dataclasses.field(default_factory=list)


class Report:
    """The steps of a test whose keys are in ``directory``."""

    def __init__(self, path, directory):
        self.steps = {}
        self.current = None
        self._path = path
        self._directory = directory
        self._secrets = redaction.environment_secrets(os.environ)
        self._date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())

    def plan(self, titles):
        self.steps = {title: Step() for title in titles}

    @property
    def result(self):
        """The first failure or interruption; ``passed`` only after the last step."""
        for step in self.steps.values():
            if step.status in ("failed", "interrupted"):
                return step.status
            if step.status in ("running", "not run"):
                return "incomplete"
        return "passed"

    def run(self, title, action):
        """Run a step, which may return a remark. Return whether the test can continue."""
        step = self.current = self.steps[title]
        step.status = "running"
        began = time.monotonic()
        try:
            self.say(f"==> [{list(self.steps).index(title) + 1}/{len(self.steps)}] {title}")
            self.save()
            step.detail = action() or ""
            step.status = "passed"
        except NotApplicable as reason:
            step.status = "not applicable"
            step.detail = str(reason)
        except KeyboardInterrupt:
            step.status = "interrupted"
        except Exception as error:
            step.status = "failed"
            step.detail = _describe(error)
        step.seconds = time.monotonic() - began
        self.say(f"    {step.status} ({step.seconds:.0f} s) {step.detail}")
        return step.status in ("passed", "not applicable")

    def say(self, text):
        """Show progress. A hosted runner's log can be public, and a closed terminal must not prevent the clean-up."""
        with contextlib.suppress(OSError):
            print(self._redact(text).rstrip(), flush=True)

    def save(self):
        self._secrets |= redaction.file_secrets(self._directory)
        lines = [f"# fedfleet host test: {self.result}", ""]
        lines += [f"Started {self._date}. Secrets are removed; addresses, paths and user names are not.", ""]
        lines += ["| step | status | seconds | detail |", "|---|---|---|---|"]
        for title, step in self.steps.items():
            detail = " ".join(self._redact(step.detail).split()).replace("|", r"\|")
            lines.append(f"| {title} | {step.status} | {step.seconds:.0f} | {detail} |")
        for title, step in self.steps.items():
            if step.commands:
                lines += ["", f"## {title}"]
            for command in step.commands:
                lines += ["", f"{command.place}: {command.status}, {command.seconds:.0f} s", ""]
                lines += self._code_block(f"$ {command.script}\n{command.output}")
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(self._path, "\n".join(lines) + "\n")

    def _redact(self, text):
        return redaction.redact(text, self._secrets)

    def _code_block(self, text):
        text = self._redact(text)  # before it is cut, because part of a secret would not be recognised
        if len(text) > MAX_OUTPUT_CHARS:
            half = MAX_OUTPUT_CHARS // 2
            text = f"{text[:half]}\n[output omitted]\n{text[-half:]}"
        return [f"    {line}".rstrip() for line in text.splitlines()]


def _describe(error):
    if isinstance(error, StepError):
        return str(error)
    if isinstance(error, FLError):
        return f"{error.message}; {error.hint}" if error.hint else error.message
    return "".join(traceback.format_exception(error))
