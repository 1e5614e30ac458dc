"""``fl server gateway``: hidden command that runs the gateway process; the supervisor starts it after SuperLink."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from fl.flower.wire.versions import require_supported_flower
from fl.system.current_task import command_line
from fl.system.machine import portable
from server.home import choose


def gateway(
    home: Annotated[Path | None, typer.Option("--home", help="The centre's state directory.")] = None,
) -> None:
    """Run the gateway until it is terminated.

    SuperLink must have been started from the same state directory. Needs Linux.
    """
    portable.require_linux("fl server gateway")
    require_supported_flower()
    from fl.system.processes.supervision import python
    from server.processes.gateway import ENVIRONMENT

    if ENVIRONMENT.items() - os.environ.items():  # gRPC has already read its environment, so re-execute
        restart_argv = python("fl.cli", *command_line.own_arguments())
        os.execve(sys.executable, restart_argv, {**os.environ, **ENVIRONMENT})  # noqa: S606, our own program, again
    from server.gateway.process import run

    run(choose(home))
