"""Starts a script of ``apps/flare``."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support import peers

APPS = Path(__file__).parents[1] / "apps"
NAMESPACES = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child")
"""FLARE's server listens on all interfaces at fixed ports, and its services outlive the script that started them."""


@contextlib.contextmanager
def running(script: str, *arguments: object, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Yield the script's process, which has ``folder`` as its home, and kill all that it started afterwards."""
    python = peers.python("flare")
    env = peers.ENVIRONMENT | {
        "HOME": str(folder),
        "PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(APPS / "training"),
        "NVFLARE_POC_WORKSPACE": str(folder / "poc"),
    }
    argv = [*NAMESPACES, "sh", "-c", 'ip link set lo up && "$@"', "sh", python, APPS / "flare" / script, *arguments]
    with subprocess.Popen(list(map(str, argv)), cwd=folder, env=env, stdout=sys.stderr) as process:
        try:
            yield process
        finally:
            process.kill()
