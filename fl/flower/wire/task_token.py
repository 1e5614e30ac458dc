"""Keeps a task's token out of its process's command line, which every account on the machine can read.

Flower's executor passes the token as ``--token`` (flwr 1.41 and 1.42), and whoever has it can act as that ServerApp.
The patched executor passes it in the environment instead, which only the same account can read. The task's process
puts it back into ``sys.argv``, which other processes do not see.

``python -m fl.flower.wire.task_token SCRIPT ARGUMENT…`` does so for one of Flower's own programs.
"""

from __future__ import annotations

import importlib
import os
import runpy
import subprocess
import sys
import types
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fl.system.processes import fork_server, supervision

LAUNCHER_ENV_VAR = "FEDFLEET_TASK_LAUNCHER"
"""In the executor's environment, the script that replaces Flower's program of that name, and calls ``restore``."""
_ENV_VAR = "FEDFLEET_TASK_TOKEN"
_OPTION = "--token"


def hide() -> None:
    """Patch the executor of this process."""
    module: Any = importlib.import_module("flwr.supercore.superexec.executor.subprocess_executor")
    module.subprocess = types.SimpleNamespace(Popen=_start, DEVNULL=subprocess.DEVNULL)


def restore() -> None:
    """Move the token from the environment, which child processes would inherit, to where Flower reads it."""
    if token := os.environ.pop(_ENV_VAR, ""):
        sys.argv += [_OPTION, token]


def _start(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    argv = list(command)
    position = argv.index(_OPTION)
    token = argv.pop(position + 1)
    del argv[position]
    if argv[0] == (launcher := Path(os.environ[LAUNCHER_ENV_VAR])).name:
        argv = fork_server.forked_command([*supervision.script(launcher), *argv[1:]])
    else:
        argv = supervision.python("fl.flower.wire.task_token", supervision.program(argv[0]), *argv[1:])
    return subprocess.Popen(argv, env={**os.environ, _ENV_VAR: token}, **options)


if __name__ == "__main__":
    restore()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
