"""Collects a new journal's ``environment.json``: package versions, the machine, and the current git commit."""

from __future__ import annotations

import functools
import importlib.metadata
import os
import platform
import subprocess
from pathlib import Path
from typing import Any

PACKAGES = ("fedfleet", "flwr", "numpy", "torch", "cryptography")
GIT_TIMEOUT_S = 5.0
"""Timeout of ``git status``, which can be slow on a slow disk."""


def environment(directory: Path | None = None) -> dict[str, Any]:
    """Return the versions and machine of this process, which are stored with the run.

    Args:
        directory: The directory whose git state is recorded; by default the working directory.
    """
    found: dict[str, Any] = {
        "python": platform.python_version(),
        "platform": platform.platform(),
        "cores": os.cpu_count(),
        "packages": {name: _installed(name) for name in PACKAGES},
    }
    if git := git_state(directory or Path.cwd()):
        found["git"] = git
    return found


def git_state(directory: Path) -> dict[str, Any] | None:
    """Return a directory's git ``commit``, and whether tracked files have changed since (``dirty``).

    Return ``None`` without a repository, a commit or git. Nothing is printed, and git writes nothing.
    """
    try:
        output = subprocess.run(
            [
                "git",
                "-C",
                str(directory),
                "-c",
                "core.fsmonitor=false",
                "status",
                "--porcelain=v2",
                "--branch",
                "--untracked-files=no",
            ],
            env={**os.environ, "GIT_OPTIONAL_LOCKS": "0", "LC_ALL": "C"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=GIT_TIMEOUT_S,
            check=True,
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    lines = output.splitlines()
    commit = next((line.split()[-1] for line in lines if line.startswith("# branch.oid ")), "")
    if not commit or commit.startswith("("):  # ``(initial)``: nothing was committed yet
        return None
    return {"commit": commit, "dirty": any(not line.startswith("#") for line in lines)}


@functools.cache
def _installed(package: str) -> str | None:
    """Return a package's installed version; cached, because a sweep creates many journals."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
