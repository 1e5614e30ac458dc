"""Follows a tutorial whose steps happen on several machines, block by block and in the page's order.

A block with a file name is saved. A block without a language, or in ``sh``, is a script; a comment in its first line,
such as ``# On each host, as root``, says where it runs. Other blocks, such as ``text``, show output.
"""

import dataclasses
import re
import subprocess
from pathlib import Path

from tests.support import pages


@dataclasses.dataclass(frozen=True)
class Step:
    """A file to save if it has a ``file`` name, and otherwise a script."""

    text: str
    file: str = ""
    place: str = ""


def steps(page):
    """Yield the steps of a page, or of ``page#anchor``."""
    for language, file, text in pages.blocks(page):
        if file:
            yield Step(text, file=file)
        elif language in ("", "sh") and text.startswith("# "):
            comment, _, script = text.partition("\n")
            yield Step(script, place=comment.removeprefix("# "))
        elif language in ("", "sh"):
            yield Step(text)


def substitute(text, substitutions):
    """Replace each key in one pass, longest first, so that no replacement is replaced again."""
    if not substitutions:
        return text
    pattern = "|".join(map(re.escape, sorted(substitutions, key=len, reverse=True)))
    return re.sub(pattern, lambda match: str(substitutions[match[0]]), text)


class Walkthrough:
    """A reader's position on a page. No step can be left out unnoticed.

    Args:
        page: The page's path from the repository's root.
        directory: Where files are saved and scripts run.
        substitutions: The text that replaces each of the page's addresses. Add values as commands print them.
        env: The environment of the scripts.
    """

    def __init__(self, page, directory, substitutions=None, env=None):
        self.page = page
        self.directory = Path(directory)
        self.substitutions = dict(substitutions or {})
        self.env = env
        self.remaining = list(steps(page))

    def take(self, start):
        """Save the files before the next script, which must begin with ``start``, and return that script."""
        while self.remaining[0].file:
            step = self.remaining.pop(0)
            (self.directory / step.file).write_text(substitute(step.text, self.substitutions))
        step = self.remaining.pop(0)
        assert step.text.startswith(start), f"the next step of {self.page} is not {start}, but:\n{step.text}"
        return substitute(step.text, self.substitutions)

    def run(self, start, *, typed="", timeout_s=1800):
        """Run the next script on this machine, with ``typed`` as its input, and return its output."""
        script = self.take(start)
        done = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.env,
            input=typed,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout_s,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def finish(self):
        """Fail if the page has more steps."""
        assert not self.remaining, f"{self.page} continues with:\n{self.remaining[0].text}"
