"""``fl site console``: runs the owner's console, and manages who may sign in."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, upgraded_home_of
from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.errors import BusyError

if TYPE_CHECKING:
    from edge.home import Home

app = typer.Typer(help="Let the owner review and decide in a browser.", no_args_is_help=True)
user_app = typer.Typer(help="Manage the people who may sign in, and their tokens.", no_args_is_help=True)
app.add_typer(user_app, name="user")

Name = Annotated[str, typer.Argument(help="The person's name, which the egress log records with each decision.")]
Days = Annotated[float, typer.Option(help="Validity of the token.")]


@app.command()
def run(home: HomeOption = None) -> None:
    """Serve the owner's console until interrupted.

    Listens on console.address of HOME/site.toml, by default 127.0.0.1:8600. With console.enabled = true, fl site run
    does this itself.
    """
    site = _enrolled(home)
    from edge.console import server

    server.serve(site)


@app.command()
def certificate(home: HomeOption = None) -> None:
    """Create a key and a certificate for localhost.

    For a console in a container, whose port is published on the host's loopback. It is valid for two years; run the
    command again to renew it.
    """
    from edge.console import certificate as files

    site = _enrolled(home)
    fingerprint = files.create(site)
    typer.echo(fingerprint)
    console.say(f"compare this SHA-256 fingerprint in your browser, or let it trust {site.path / files.AUTHORITY}")
    if site.site().console.tls_cert != files.CERTIFICATE:
        console.say(f'under [console] in site.toml, set tls_cert = "{files.CERTIFICATE}" and tls_key = "{files.KEY}"')


@user_app.command()
def add(
    name: Name,
    home: HomeOption = None,
    as_json: AsJson = False,
    *,
    read_only: Annotated[
        bool, typer.Option("--read-only", help="Let them see every page, but change nothing.")
    ] = False,
    days: Days = 90.0,
) -> None:
    """Add a person, and print their access token once."""
    from edge.console import users

    site = _enrolled(home)
    _print_token(site, users.add(site, name, read_only=read_only, days=days), as_json=as_json)


@user_app.command()
def renew(name: Name, home: HomeOption = None, as_json: AsJson = False, *, days: Days = 90.0) -> None:
    """Replace a person's token, and print the new one once.

    The previous token and its sessions end at once.
    """
    from edge.console import users

    site = _enrolled(home)
    _print_token(site, users.renew(site, name, days=days), as_json=as_json)


@user_app.command()
def remove(name: Name, home: HomeOption = None) -> None:
    """Remove a person, and end their sessions."""
    from edge.console import users

    users.remove(_enrolled(home), name)
    console.say(f"removed {name}; their decisions stay in force")


@user_app.command("list")
def list_users(home: HomeOption = None, as_json: AsJson = False) -> None:
    """List the people who may sign in."""
    from edge.console import users

    people = users.read_all(_enrolled(home))
    now_s = time.time()
    rows = [
        (user.name, user.added, "read-only" if user.read_only else "may decide", user.describe_expiry(now_s))
        for user in people
    ]
    facts = [
        {
            "name": user.name,
            "added": user.added,
            "read_only": user.read_only,
            "expires": user.expires,
            "needs_renewal": user.needs_renewal(now_s),
        }
        for user in people
    ]
    empty = "no users; run fl site console user add NAME"
    print_rows(facts, ("name", "added", "access", "token"), rows, as_json=as_json, empty=empty)
    if not as_json and any(user.needs_renewal(now_s) for user in people):
        console.say("to replace a token that has expired or soon will: fl site console user renew NAME")


def _print_token(site: Home, token: str, *, as_json: bool) -> None:
    from edge.console import users

    user = users.with_token(site, token)
    if user is None:
        raise BusyError(
            "another command has just removed the user or renewed the token", hint="fl site console user list"
        )
    url = site.site().console.base_url
    if as_json:
        facts = {"name": user.name, "token": token, "url": url, "read_only": user.read_only, "expires": user.expires}
        console.print_json(facts)
        return
    typer.echo(token)
    console.say(f"give this token only to {user.name}, who signs in with it at {url}; it is not shown again")
    console.say(f"it {user.describe_expiry(time.time())}")


def _enrolled(option: Path | None) -> Home:
    home = upgraded_home_of(option)
    home.site()  # so that a mistyped --home is an error
    return home
