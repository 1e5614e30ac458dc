"""Options that the ``fl site`` commands share."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console

if TYPE_CHECKING:
    from edge.home import Home

HomeOption = Annotated[
    Path | None, typer.Option(help="Site state directory; defaults to FEDFLEET_SITE_HOME, or .fedfleet/site.")
]
PolicyOption = Annotated[
    str | None,
    typer.Option(
        metavar="strict|open|FILE",
        help="Policy for a new site. The default, strict, allows only built-in tasks on declared datasets and asks you "
        "about the rest; open protects nothing. Never replaces a policy.",
    ),
]
KeyOption = Annotated[Path | None, typer.Option(help="The owner's private key, if the site requires signatures.")]


def home_of(option: Path | None) -> Home:
    """Return the state directory that ``--home`` names, or the default."""
    from edge.home import DEFAULT_HOME, Home

    return Home(option or Path(os.environ.get("FEDFLEET_SITE_HOME") or DEFAULT_HOME))


def upgraded_home_of(option: Path | None) -> Home:
    """Return the state directory for a command that reads approvals, or edits the datasets that they are bound to."""
    from edge import upgrade

    home = home_of(option)
    upgrade.before_command(home, console.say)
    return home
