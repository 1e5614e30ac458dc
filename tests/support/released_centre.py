"""A real centre that an earlier release sets up and runs."""

import contextlib
import sqlite3
import subprocess

import tomli_w

from fl.config import read_toml
from fl.link import token
from tests.support.real_centre import RealCentre


def output_of(python, *arguments):
    done = subprocess.run([python, "-P", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


class ReleasedCentre(RealCentre):
    """A centre that its own release sets up, because the current code would migrate its store."""

    policy = None  # an earlier release cannot read the open preset

    def fl(self, *arguments):
        return output_of(self.pythons[0], "-m", "fl.cli", *arguments, "--home", self.home.path)

    def initialise(self, config):
        (address,) = config.addresses
        options = ("--address", address, "--listen", address, "--roster-key-here", "--approval", "automatic")
        self.fl("server", "init", *options)
        tables = read_toml(self.home.config_file)
        tables.setdefault("control", {})["listen"] = config.control.listen
        self.home.config_file.write_text(tomli_w.dumps(tables))

    def invite(self, name):
        return token.decode(self.fl("server", "site", "invite", name))

    def store_revision(self):
        with contextlib.closing(sqlite3.connect(self.home.store)) as database:
            return database.execute("SELECT version_num FROM alembic_version").fetchone()[0]

    def stop(self):
        self.up.terminate()
        self.up.wait()
