"""Run the terminal sessions in the documentation and compare their output with the page, for ``tests/docs``.

Words must match. Numbers, times and digests may differ, but an accuracy must be close to the page's. If a later command
uses a name or digest that was printed earlier, the actual value is substituted. A ``…`` line on the page matches any
lines, and a trailing ``…`` matches the rest of its line. A command in a block without prompts only has to succeed.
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

import pytest

from fl import cli
from tests.support import pages

NAMES = {
    "run": r"\d{8}-\d{6}",
    "fingerprint": r"(?:[0-9A-F]{2}:){5,}[0-9A-F]{2}|[0-9a-f]{4}(?:-[0-9a-f]{4})+",
    "process": r'(?<="pid":)\d+',
    "digest": r"(?<!_s: )\b(?=[0-9a-f]*[0-9])[0-9a-f]{8,}\b",
}
"""Patterns of generated values that a later command may use."""

FIGURES = {
    "time": r"\d{4}-\d\d-\d\d[T ][\d:.]+(?:Z|\+00:00)?|\b\d\d:\d\d:\d\d\b",
    "duration": r"(?:\d+ min )?\d+(?:\.\d+)? s\b",
    "number": r"\d+(?:\.\d+)?",
}

VARIES = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in (NAMES | FIGURES).items()))
ACCURACY = re.compile(r"(?<=accuracy )\d\.\d+")
NEAR = 0.05
"""Tolerance for an accuracy, because processors round differently and training amplifies the difference."""

SIMULATED_DROPOUT = "did not reply before the round closed"
"""The only warning that a tutorial's run may hide, because one tutorial injects dropouts."""

READER = "/home/ada/fedfleet"
"""The working directory shown in the documentation."""


PROGRAM = re.compile(r"(fl|hf|python|pip|helm|kubectl|echo|head|useradd|cp|mkdir|curl|sudo) |\w+=")
"""Matches the start of a block of commands without prompts. Other blocks are output."""

SERVING = {
    "fl up": "ready at",
    "fl server api": "the API is at",
    "fl server up": "listening on",
    "fl site run": "are up",
    "fl site console run": "the console is at",
    "fl model serve": "/v2/models/",
}
"""Commands that run until Ctrl-C, each with the text that it prints when ready."""

ELSEWHERE = {
    "a cluster": ("kubectl ", "chart=", "helm upgrade ", "helm get ", "fl site check-cluster ", "fl site enrol "),
    "a centre in a cluster": ('centre="kubectl ', "token=$($centre ", '  printf %s "$token" | kubectl '),
    "a host of one's own": (
        "useradd ",
        "install -d ",
        "sudo -u fedfleet ",
        "echo 'ssh-",
        "echo 'fleet ",
        "fl fleet trust ",
    ),
    "a registry": ("pip install ", "skopeo ", "podman build ", "cp ../my-app/", "PYTHON=python3.11 "),
    "a Ray cluster": ("fl sim run skewed-labels --ray-", "fl sim sweep skewed-labels --seeds 1-10 --ray-"),
    "a published release": ("repository=OWNER/", "verify() ", "verify ", "image=ghcr.io/"),
    "a GPU": ("fl site selftest --require-gpu",),
    "a rolled-out fleet": ("fl fleet apply fleet.yaml --site ", "fl run start secure.toml"),
}
"""Prefixes of the commands that are never run, grouped by what they would need."""


def is_for_here(command):
    return not any(command.startswith(starts) for starts in ELSEWHERE.values())


def steps(page):
    """Yield each command of a page with its expected output, or with ``None`` if the page shows no output."""
    for text in pages.fences(page, "", "sh", "console"):
        if text.startswith("$ "):
            for step in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                command, _, output = step.partition("\n")
                yield command, output
        elif page.startswith(("docs/tutorials", "docs/how-to")) and PROGRAM.match(text):
            yield from ((command, None) for command in text.replace("\\\n", " ").splitlines())


def compared(shown, printed):
    """Map each generated value in ``shown`` to its value in ``printed``, or return ``None`` if the texts differ.

    A value that appears twice on the page, such as the digest of two equal models, must also repeat in ``printed``.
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
    """Strip colours and collapse whitespace, because column widths depend on the values."""
    return " ".join(re.sub(r"\x1b\[\d*m", "", line).split())


class Beside:
    """A background command and its log."""

    def __init__(self, command, log):
        self.log, words = log, shlex.split(command, comments=True)
        with log.open("w") as out:
            self.process = subprocess.Popen(words if words[0] == "fl" else ["env", *words], stdout=out, stderr=out)

    def until(self, text, timeout_s=240):
        """Wait until the command prints ``text``. Fail if it exits or times out first."""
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
    """A directory in which commands run, with background commands that run until ``end``.

    Args:
        directory: The working directory.
        monkeypatch: The pytest fixture.
        places: Maps each address in the documentation to the local address that replaces it.
        programs: The bin directory of an installed package; by default, that of the current environment.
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
        monkeypatch.setenv("FEDFLEET_LOGIN_FILE", str(directory / ".config" / "login.json"))

    def follow(self, page, *, before=None, without=(), waiting=None):
        """Run a page's commands, and fail at the first one whose output differs.

        Args:
            page: The page's path from the repository root.
            before: Maps a command to a function to call before it.
            without: Prefixes of the commands to skip.
            waiting: Maps each command that blocks on a later step to the text that it prints before blocking. Its
                full output is compared at the end.
        """
        later = []
        for command, shown in steps(page):
            if command.startswith(tuple(without)) or not is_for_here(command):
                continue
            command = command.partition(" # ")[0].rstrip()
            if command in (before or {}):
                before[command]()
            says = (waiting or {}).get(command)
            # The page's port is the default one, and the session's is not.
            command = re.sub(r"(?<=fl server init )--address (\S+:8443)", r"\g<0> --listen \1", command)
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
        is_tutorial = page.startswith(("docs/tutorials", "docs/quickstart"))
        if is_tutorial and command.startswith(("fl sim ", "fl run start ")) and "warning: " not in (shown or ""):
            lines = [line for line in printed.splitlines() if SIMULATED_DROPOUT not in line]
            assert "warning: " not in "\n".join(lines), f"{page} has a run that warns:\n$ {command}\n{printed}"
        if shown is None:
            assert self.status == 0, f"{page} has a command that fails:\n$ {command}\n{printed}"
            return
        for name, today in {READER: str(self.directory), **self.places}.items():
            printed = printed.replace(today, name)
        found = compared(shown, printed)
        assert found is not None, f"{page} differs from the actual output:\n$ {command}\n{printed}"
        self.names |= found

    def type(self, command):
        """Run a command line and return its output. In a clone, a plain ``fl`` runs in-process to save import time.

        Flower apps run in a subprocess, because Flower's logger writes to the process's original streams.
        """
        words = shlex.split(command, comments=True)
        if not self.programs and words[0] == "fl" and not {"&", "|", ">", "<"} & set(words) and "_app" not in command:
            with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
                self.status = cli.run(words[1:])
            return output.getvalue()
        needs_shell = words[0] != "fl" or re.search(r"[&|<>$*?~;`{]", command)  # a shell bypasses the fork server
        argv = ["bash", "-c", command] if needs_shell else words
        done = subprocess.run(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900)
        self.status = done.returncode
        return done.stdout

    def prepare(self, *commands):
        """Run commands that a page assumes have been run, and return the last one's output."""
        for command in commands:
            printed = self.type(command)
            assert self.status == 0, f"$ {command}\n{printed}"
        return printed

    def copy(self, *examples):
        self.prepare(*(f"fl init examples/{name}" for name in examples))

    def python(self, code):
        """Run Python code as a script and return its output."""
        (self.directory / "program.py").write_text(code)
        return self.prepare("python program.py")

    def start(self, command, until=""):
        """Start a background command and wait until it prints ``until``."""
        running = Beside(command, self.directory / f"beside-{len(self.beside)}.log")
        self.beside.append(running)
        running.until(until)
        return running

    def end(self):
        """Stop the background commands in reverse order."""
        for running in reversed(self.beside):
            running.end()


also_installed = pytest.mark.parametrize("session", ["clone", "package"], indirect=True)
only_installed = pytest.mark.parametrize("session", ["package"], indirect=True)

PATIENTS = """\
Sepsis, ward 7;;;;;;
patient_id;age;crp;ward;admitted;ventilated;sepsis
1;39;8,2;surgery;2024-03-01;no;no
2;73;166,7;medicine;2024-04-30;yes;yes
2;73;40,5;medicine;2024-04-02;no;no
3;51;12,9;surgery;2024-03-17;no;no
4;60;99,1;surgery;2024-03-20;yes;yes
5;44;20,3;neurology;2024-04-11;no;no
"""


def listen_here(session, more=""):
    """Configure the centre to listen on the session's ports."""
    gateway, control = (session.names[f"fl.example.org:{port}"] for port in (8443, 8444))
    file = session.directory / ".fedfleet/server/server.toml"
    tables = f'[gateway]\nlisten = ["{gateway}"]\n[control]\nlisten = "{control}"\n'
    file.write_text(file.read_text().partition("[gateway]")[0] + tables + more)


def write_ward(session):
    (session.directory / "run.toml").write_text(pages.fences("docs/how-to/tabular-data.md", "toml")[0])
    (session.directory / "ward-7").mkdir()
    (session.directory / "ward-7" / "patients.csv").write_text(PATIENTS)
    session.names["/data/ward-7"] = "ward-7"
