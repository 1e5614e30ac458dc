"""A small git checkout with the real ``.ci/run`` and pytest plugins."""

import os
import shutil
import subprocess
import sys

from tests.support.pages import ROOT

PLUGINS = (
    *("xdist", "timeout", "rerunfailures"),
    *(f"tests.support.{name}" for name in ("suite.processes", "suite.tiers", "suite.hangs", "record.plugin")),
)


class Checkout:
    def __init__(self, root, *, workers=1):
        self.root = root
        self.workers = workers
        shutil.copytree(ROOT / ".ci", root / ".ci")
        shutil.copy(ROOT / "pyproject.toml", root)
        (root / ".venv").symlink_to(sys.prefix)
        self.write(".gitignore", (ROOT / ".gitignore").read_text() + "/state/\n")
        self.write("tests/quick.txt", "")
        self.git("init")
        self.commit()

    def write(self, name, text=""):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def git(self, *arguments):
        settings = ["-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *settings, *arguments], cwd=self.root, text=True).strip()

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "-m", "Add files")

    def start(self, *arguments, options="", **variables):
        env = os.environ | {
            "CI": "true",
            "PYTHONPATH": str(ROOT),
            "PYTEST_ADDOPTS": f"--disable-plugin-autoload -p {' -p '.join(PLUGINS)} {options}",
            "WORKERS": str(self.workers),
        }
        argv = ["bash", self.root / ".ci/run", *arguments]
        return subprocess.Popen(argv, env=env | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def run(self, *arguments, **options):
        """Return the status and the output of ``.ci/run``."""
        process = self.start(*arguments, **options)
        output, _ = process.communicate()
        return process.returncode, output
