"""``fl server api``: a replica of the API and dashboard for a control plane that runs elsewhere."""

from __future__ import annotations

import contextlib
import os
from typing import Annotated

import typer

from fl.errors import ConfigError
from fl.flower.wire.versions import require_supported_flower
from fl.system.files import state_directory
from fl.system.machine import portable
from fl.system.processes.supervision import interrupt_on_signals
from server.commands.centre.server import HomeOption
from server.home import choose


def api(
    beside: Annotated[
        str,
        typer.Option("--control-plane", metavar="URL", help="URL of the main control plane: https://HOST:8444."),
    ],
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Listen address. [dim]default: control.listen of server.toml[/]")
    ] = "",
    home: HomeOption = None,
) -> None:
    """Run an additional replica of the API and dashboard.

    Any number of replicas can run next to fl server up. They share its state directory on one volume and its
    PostgreSQL store. Any replica can serve any request, and live events reach the clients of all replicas.
    Needs Linux.
    """
    portable.require_linux("fl server api")
    require_supported_flower()
    if not beside.startswith(("https://", "http://")):
        raise ConfigError(f"--control-plane is {beside[:100]!r}, which is not a URL", hint="https://HOST:8444")
    from server.control_plane.process import run_api

    os.environ.update(state_directory.environment(choose(home).root))
    with interrupt_on_signals(), contextlib.suppress(KeyboardInterrupt):
        run_api(choose(home), beside, listen)
