"""A site that has joined a real gateway, with the commands that back it up and restore it."""

import json
import os

from edge.enrolment import identity
from edge.home import Home
from edge.owner.egress import ledger_guard
from fl import cli
from fl.errors import NotNowError
from server.registry.join_tokens import invite, reinvite
from server.store.rows import find
from tests.support import members
from tests.support.policies import STRICT


class Sites:
    """State directories in one folder, whose sites belong to one centre."""

    def __init__(self, centre, port, folder, capsys):
        self.centre, self.folder, self.file = centre, folder, folder / "site.backup"
        self._port, self._capsys = port, capsys

    def home(self, name):
        return Home(self.folder / name)

    def join(self, name, site="berlin", *, again=False):
        home, self.said = self.home(name), []
        token = (reinvite if again else invite)(self.centre.enrolment, site)
        identity.join(members.at(token, self._port), home, say=self.said.append)
        if not home.policy.exists():
            home.policy.write_text(STRICT)
        return home

    def connect(self, home):
        """Exchange marks, as the link and the gateway do."""
        with self.centre.registry.store.read() as session:
            number = find(session, home.site().id).number
        ledger_guard.compare_with_centre(home, self.centre.load_marks(number))
        self.centre.keep_marks(number, ledger_guard.marks_for_centre(home))
        self.centre.seen(home.site().id, "")
        self.centre.registry.flush()

    def fl(self, home, *words, status=0):
        """Run ``fl site``, and return its output on one line."""
        self._capsys.readouterr()
        actual = cli.run(["site", *map(str, words), "--home", str(home.path)])
        self._output = self._capsys.readouterr()
        assert actual == status, self._output
        return " ".join(f"{self._output.out} {self._output.err}".split())

    def json(self, home, *words):
        self.fl(home, *words, "--json")
        return json.loads(self._output.out)

    def back_up(self, home):
        self.file.unlink(missing_ok=True)
        return self.fl(home, "backup", self.file)

    def restore(self, name, *options, status=0):
        self.said = self.fl(self.home(name), "restore", self.file, *options, status=status)
        return self.home(name)


def waits(home, budget=None):
    """Return the code with which a site defers work, or private work on a budget; empty if it does not."""
    try:
        ledger_guard.check(home)
        if budget is not None:
            ledger_guard.check_budget(home, budget)
    except NotNowError as err:
        return err.code
    return ""


def files_of(directory):
    """Return the content of each file below a directory, by its relative path."""
    paths = (path for path in directory.rglob("*") if path.is_file())
    return {os.path.relpath(path, directory): path.read_bytes() for path in paths}


def put(home, files):
    for name, content in files.items():
        (home.path / name).parent.mkdir(parents=True, exist_ok=True)
        (home.path / name).write_text(content)
