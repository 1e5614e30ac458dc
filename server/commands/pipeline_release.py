"""``fl pipeline release``: the options of this command. ``pipeline_releaser`` implements it."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands._options import AsJson
from fl.errors import ConfigError
from server.commands._options import Centre, connected
from server.commands.model_export import Base
from server.commands.model_release import PasswordFile, read_password

DEFAULT_ALIAS = "production"


@connected
def release(
    key_file: Annotated[Path, typer.Option("--key", metavar="FILE", help="The private key, from fl model key.")],
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help="The pipeline; by default, all of the project.")
    ] = None,
    aliases: Annotated[
        list[str] | None,
        typer.Option("--alias", metavar="ALIAS", help=f"Sign only this; repeatable. [dim]default: {DEFAULT_ALIAS}[/]"),
    ] = None,
    project: Annotated[str, typer.Option("--project", help="Sign only for this project.")] = "default",
    definitions: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Sign only for executions whose definition matches these pipeline files."),
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", help="Keep running, and release each later promotion.")] = False,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Do not follow the rollouts.")] = False,
    password_file: PasswordFile = None,
    base: Base = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Sign and roll out the models that pipelines have promoted.

    The key is used only on this computer. The command is idempotent, and succeeds if no execution waits for a release.
    """
    from fl.config import names
    from fl.secagg.storage import read_identity
    from fl.system.processes import interrupt_on_signals
    from server.commands import pipeline_releaser, release_client
    from server.commands.run_client import as_plain

    if watch and as_json:
        raise ConfigError("--watch and --json exclude each other", hint="fl pipeline history NAME --json")
    scope = pipeline_releaser.Scope(
        project=names.PROJECT.check(project),
        aliases=tuple(names.MODEL.check(alias) for alias in aliases or [DEFAULT_ALIAS]),
        pipeline=None if name is None else names.PIPELINE.check(name),
        definitions=definitions,
    )
    scope.read_definitions()  # so that invalid files fail now, not at the next promotion
    key = read_identity(key_file, "release", read_password(password_file)).key
    with centre.client() as client:
        releaser = pipeline_releaser.Releaser(client, key, scope, release_client.Source(base=base))
        if watch:
            with interrupt_on_signals():
                releaser.watch()
        rows = releaser.release_waiting()
        if not detach:
            rows = [release_client.follow(client, row) for row in rows]
    if as_json:
        console.print_json(as_plain(rows))
