"""Sessions of the documentation: what stands behind a prompt is typed again, and prints what the page shows.

Words have to be the same. Numbers, times and digests may differ, but an accuracy is about the page's. Where a later
command of the page has a name or a digest that was printed before, today's is typed. A line ``…`` on the page stands
for any lines, at the end of a line for the rest of it. A command in a block without prompts has to succeed.
"""

import contextlib
import io
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from fl import cli
from tests.support import pages

NAMES = {
    "run": r"\d{8}-\d{6}",
    "fingerprint": r"(?:[0-9A-F]{2}:){5,}[0-9A-F]{2}|[0-9a-f]{4}(?:-[0-9a-f]{4})+",
    "process": r'(?<="pid":)\d+',
    "digest": r"(?<!_s: )\b(?=[0-9a-f]*[0-9])[0-9a-f]{8,}\b",
}
"""What a later command may repeat."""

FIGURES = {"time": r"\d{4}-\d\d-\d\d[T ][\d:.]+(?:Z|\+00:00)?|\b\d\d:\d\d:\d\d\b", "number": r"\d+(?:\.\d+)?"}

VARIES = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in (NAMES | FIGURES).items()))
ACCURACY = re.compile(r"(?<=accuracy )\d\.\d+")
NEAR = 0.05
"""How far an accuracy may be from the page's: another processor rounds otherwise, and training amplifies it."""

READER = "/home/ada/fedfleet"
"""Where the reader of the documentation types."""


PROGRAM = re.compile(r"(fl|hf|python|pip|helm|kubectl|echo|head|useradd|cp|mkdir|curl|sudo) |\w+=")
"""How a block of commands without prompts begins; other blocks are what something prints."""

SERVING = {
    "fl up": "ready at",
    "fl server up": "listening on",
    "fl server api": "the API is at",
    "fl site run": "are up",
}
"""Commands that run until Ctrl-C, each with what it says when it is ready."""

ELSEWHERE = {
    "a cluster": ("kubectl ", "chart=", "helm upgrade ", "fl site check-cluster ", "fl site enrol "),
    "a host of one's own": ("useradd ", "install -d ", "echo 'ssh-", "echo 'fleet ", "fl fleet trust "),
    "a registry": ("pip install ", "skopeo "),
}
"""How commands begin that no session types, by what they need."""


def is_for_here(command):
    return not any(command.startswith(starts) for starts in ELSEWHERE.values())


def steps(page):
    """The commands of a page, each with what it prints; with ``None`` where a guide does not show that."""
    for text in pages.fences(page, "", "sh", "console"):
        if text.startswith("$ "):
            for step in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                command, _, output = step.partition("\n")
                yield command, output
        elif page.startswith(("docs/tutorials", "docs/how-to")) and PROGRAM.match(text):
            yield from ((command, None) for command in text.replace("\\\n", " ").splitlines())


def compared(shown, printed):
    """What stands in ``printed`` for each name on the page, or ``None`` if it is another text.

    What is the same twice on the page, such as the digest of two models, has to be the same twice today.
    """
    expression, names, accuracies = "", [], {}
    for line in map(_spaced, shown.splitlines()):
        if line == "…":
            expression += r"(?:.*\n)*?"
            continue
        line, cut, _ = line.partition("…")
        end = 0
        for found in VARIES.finditer(line):
            expression += re.escape(line[end : found.start()]) + f"({(NAMES | FIGURES)[found.lastgroup]})"
            names.append(found[0] if found.lastgroup in NAMES else "")
            if ACCURACY.match(line, found.start()):
                accuracies[len(names)] = float(found[0])
            end = found.end()
        expression += re.escape(line[end:]) + (".*" if cut else "") + r"\n"
    match = re.fullmatch(expression, "".join(f"{_spaced(line)}\n" for line in printed.splitlines()))
    if match is None or any(abs(then - float(match[group])) > NEAR for group, then in accuracies.items()):
        return None
    pairs = {(then, now) for then, now in zip(names, match.groups(), strict=True) if then}
    return dict(pairs) if len(pairs) == len(dict(pairs)) else None


def _spaced(line):
    """A line without colours, and with one space between its words: columns are as wide as their cells."""
    return " ".join(re.sub(r"\x1b\[\d*m", "", line).split())


class Beside:
    """A command that runs beside the others, and what it printed so far."""

    def __init__(self, command, log):
        self.log = log
        with log.open("w") as out:
            self.process = subprocess.Popen(["env", *shlex.split(command, comments=True)], stdout=out, stderr=out)

    def until(self, text, timeout_s=240):
        """Wait until it printed a text, or ended."""
        deadline = time.monotonic() + timeout_s
        while text not in self.log.read_text() and self.process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.1)
        assert text in self.log.read_text(), self.log.read_text()

    def end(self):
        """Press Ctrl-C, if it still runs."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            self.process.wait(60)


class Session:
    """A directory in which commands are typed, and what runs beside them until ``end``.

    Args:
        directory: Where.
        monkeypatch: Pytest's.
        places: Addresses that the documentation names, each with what stands for it here.
        programs: Those of an installed package; without, this repository's.
    """

    def __init__(self, directory, monkeypatch, places=None, programs=None):
        self.directory, self.places, self.beside = Path(directory), places or {}, []
        self.programs, self.status = programs, 0
        self.names = dict(self.places)
        for folder in ("/etc/fedfleet", "/var/lib/fedfleet", "~/.ssh"):
            self.names[folder] = str(self.directory / folder.lstrip("~/").replace("/", "-"))
            Path(self.names[folder]).mkdir()
        monkeypatch.delenv("PYTHONPATH", raising=False)
        monkeypatch.chdir(directory)
        monkeypatch.setenv("PATH", os.pathsep.join([str(programs or Path(sys.executable).parent), os.environ["PATH"]]))
        monkeypatch.setenv("COLUMNS", "120")
        monkeypatch.setenv("LOGNAME", "ada")
        for name in [name for name in os.environ if name.startswith("FEDFLEET_")]:
            monkeypatch.delenv(name)

    def follow(self, page, *, before=None, without=(), waiting=None):
        """Type what a page shows, and fail at the first command that prints something else.

        Args:
            page: Its path from the root.
            before: What is done before a command, by the command.
            without: How commands begin that are not typed.
            waiting: Commands that end when something was done elsewhere, each with what it says before it waits. All
                that they print is looked at last.
        """
        later = []
        for command, shown in steps(page):
            if command.startswith(tuple(without)) or not is_for_here(command):
                continue
            command = command.partition(" # ")[0].rstrip()
            if command in (before or {}):
                before[command]()
            says = (waiting or {}).get(command)
            for name, today in self.names.items():
                command = command.replace(name, today)
            if says:
                later.append((command, shown, self.start(command, until=says)))
            elif ready := next((words for start, words in SERVING.items() if start in command), None):
                self.start(command, until=ready)
            else:
                self._compare(page, command, shown, self.type(command))
        for command, shown, running in later:
            self.status = running.process.wait(60)
            self._compare(page, command, shown, running.log.read_text())

    def _compare(self, page, command, shown, printed):
        if shown is None:
            assert self.status == 0, f"{page} has a command that fails:\n$ {command}\n{printed}"
            return
        for name, today in {READER: str(self.directory), **self.places}.items():
            printed = printed.replace(today, name)
        found = compared(shown, printed)
        assert found is not None, f"{page} shows something else than what is printed today:\n$ {command}\n{printed}"
        self.names |= found

    def type(self, command):
        """Run a line and return what it prints; a clone's plain ``fl`` in this process, which spares its imports.

        What a Flower app prints goes through Flower's log, which writes to where the process began.
        """
        words = shlex.split(command, comments=True)
        if not self.programs and words[0] == "fl" and not {"&", "|", ">", "<"} & set(words) and "_app" not in command:
            with contextlib.redirect_stdout(io.StringIO()) as said, contextlib.redirect_stderr(said):
                self.status = cli.run(words[1:])
            return said.getvalue()
        shell = ["bash", "-c", command]
        done = subprocess.run(shell, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900)
        self.status = done.returncode
        return done.stdout

    def prepare(self, *commands):
        """Run lines that a page takes for granted; what the last one prints."""
        for command in commands:
            printed = self.type(command)
            assert self.status == 0, f"$ {command}\n{printed}"
        return printed

    def copy(self, *examples):
        self.prepare(*(f"fl example copy {name}" for name in examples))

    def python(self, code):
        """Run a program; what it prints."""
        (self.directory / "program.py").write_text(code)
        return self.prepare("python program.py")

    def start(self, command, until=""):
        """Run a line beside the others, and go on when it printed a text."""
        running = Beside(command, self.directory / f"beside-{len(self.beside)}.log")
        self.beside.append(running)
        running.until(until)
        return running

    def end(self):
        """End what runs beside, the last one first."""
        for running in reversed(self.beside):
            running.end()
