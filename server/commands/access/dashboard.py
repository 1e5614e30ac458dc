"""``fl server dashboard``, and the line of ``fl up`` that leads to the dashboard."""

from __future__ import annotations

import json
import shlex
import sys

import typer

from fl import console
from fl.commands.options import AsJson
from fl.errors import ConfigError, FLError, UnreachableError
from server.commands.centre.server import HomeOption
from server.home import Home, choose

COMMAND = "fl server dashboard"
CERTIFICATE_NOTE = "accept the browser's warning about the certificate, which this federation has issued itself"


def dashboard(home: HomeOption = None, as_json: AsJson = False) -> None:
    """Print a link that signs you in to the dashboard of fl up.

    The link works once, within an hour, and signs in the admin local-admin. Other centres need an access token.
    """
    link = _new_link(choose(home))
    if as_json:
        console.print_json({"link": link})
    else:
        typer.echo(link)
        console.say(CERTIFICATE_NOTE)


def announce(centre: Home) -> None:
    """Say how to sign in. Only a terminal gets a link, because any other output may be a log."""
    command = COMMAND
    if centre.path.resolve() != choose(None).path.resolve():
        command += f" --home {shlex.quote(str(centre.path))}"
    if not sys.stderr.isatty():
        console.say(f"for a link that signs you in to the dashboard, run: {command}")
        return
    try:
        link = _new_link(centre)
    except FLError as err:  # the federation works without the dashboard
        console.warn(f"no link to the dashboard: {err.message_with_hint}")
        return
    console.say(f"open the dashboard: {link}")
    console.say(CERTIFICATE_NOTE)
    console.say(f"that link signs you in once; for a new one, run: {command}")


def _new_link(centre: Home) -> str:
    from server.actions.sign_in_links import SignInLinks
    from server.commands.local_actions import open_actions

    try:
        url = json.loads((centre.path / "control.json").read_text(encoding="utf-8"))["url"]
    except (FileNotFoundError, NotADirectoryError):
        raise UnreachableError(
            f"no control plane is running in {centre.path}", hint="start fl up, or pass its DIR/server with --home"
        ) from None
    if not centre.is_local_federation:
        raise ConfigError(
            f"{centre.path} is not a federation of fl up, so its users sign in with an access token",
            hint="fl server user add NAME --role admin",
        )
    with open_actions(centre.path) as (actions, actor):
        return f"{url}{SignInLinks(actions.users).issue(actor)}"
