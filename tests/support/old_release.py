"""Run a released commit of fedfleet from the repository's history, with the current environment's dependencies."""

import io
import re
import subprocess
import sysconfig
import tarfile
import tomllib
import venv
from pathlib import Path

import pytest

from tests.support import pages

ROOT = Path(__file__).parents[2]
COMMIT = "f28274a1"
PAGE = "docs/how-to/upgrade.md"
STORE_PAGE = f"{PAGE}#go-back-without-a-backup"
FOR_CONDA = """\
import ctypes, os; vars(os).setdefault("pidfd_open", lambda pid, call=ctypes.CDLL(None).syscall: call(434, pid, 0))
import os; vars(os).setdefault("RWF_NOWAIT", 0)
"""
"""Adds the two names that the release needs and conda-forge's Python 3.11 lacks."""


def install(folder, commit=COMMIT):
    """Create an environment with the release, and return its interpreter. Skips the test in a shallow clone."""
    argv = ["git", "archive", commit, "fl", "server", "edge", "simulations", "pyproject.toml"]
    archive = subprocess.run(argv, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the repository does not have commit {commit}")
    venv.create(folder, with_pip=False, symlinks=True)
    packages = next(folder.glob("lib/python*/site-packages"))
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        for member in files:
            if member.isfile():
                (packages / member.name).parent.mkdir(parents=True, exist_ok=True)
                (packages / member.name).write_bytes(files.extractfile(member).read())
    (packages / "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    (packages / "for_conda.pth").write_text(FOR_CONDA)

    project = tomllib.loads((packages / "pyproject.toml").read_text())["project"]
    metadata = packages / f"fedfleet-{project['version']}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: fedfleet\nVersion: {project['version']}\n")
    (metadata / "entry_points.txt").write_text(
        "".join(
            f"[{group}]\n" + "".join(f"{name} = {target}\n" for name, target in entries.items())
            for group, entries in project.get("entry-points", {}).items()
        )
    )
    python = folder / "bin" / "python"
    scripts = Path(sysconfig.get_path("scripts"))
    for script in (*scripts.glob("flower-*"), *scripts.glob("flwr-*"), scripts / "fl"):
        (folder / "bin" / script.name).write_text(f"#!{python}\n" + script.read_text().partition("\n")[2])
        (folder / "bin" / script.name).chmod(0o755)
    return str(python)


def documented_step(name):
    """Return the shell commands that the upgrade guide gives under this name."""
    (commands,) = re.findall(rf"```sh {name}\n(.*?)```", pages.read(PAGE), re.DOTALL)
    return commands
