"""``fl server prepare``: the Helm chart runs this before each start to set up the state directory and its config."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl import config as configs
from fl import console
from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError
from fl.secagg.storage import read_public_key
from fl.system.files import write_atomic
from server.commands.server import HomeOption
from server.home import choose
from server.registry.registrar import init_home
from server.settings.control_plane import ControlPlaneConfig
from server.settings.server import ServerConfig

app = typer.Typer()


@app.command()
def prepare(
    settings: Annotated[Path, typer.Option(help="The complete server.toml, which replaces the current one.")],
    roster_authority: Annotated[
        str | None, typer.Option(help="Public half of the roster signing key: 64 hex digits, or a file.")
    ] = None,
    roster_key_here: Annotated[
        bool, typer.Option("--roster-key-here", help="Keep the roster signing key in the state directory.")
    ] = False,
    home: HomeOption = None,
) -> None:
    """Initialise the centre if needed and update server.toml.

    Idempotent, and safe to repeat after an interruption. An invalid server.toml changes nothing. The roster key
    options apply only when the state directory is created.
    """
    where = choose(home)
    text = read_text(settings) if settings.is_file() else ""
    if not text.strip():
        raise ConfigError(
            f"{settings} is missing or empty", hint="pass a server.toml; see docs/reference/server-file.md"
        )
    config = configs.load(ServerConfig, parse_toml(text, str(settings)))
    ControlPlaneConfig.of(config)  # validates the control plane's tables too
    if not where.config_file.exists():
        if (roster_authority is None) == (not roster_key_here):
            raise ConfigError("either --roster-authority KEY or --roster-key-here is needed", hint="fl roster init")
        init_home(where, config, roster_authority=read_public_key(roster_authority) if roster_authority else None)
        console.say(f"created the centre's state directory in {where.path}")
    if where.config_file.read_text(encoding="utf-8") != text:
        write_atomic(where.config_file, text)
        console.say(f"wrote {where.config_file}")
