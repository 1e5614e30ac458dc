"""Prints the access tokens that were created with an access that has ended."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fl import console
from fl.commands.output import print_rows
from fl.config.names import printable

if TYPE_CHECKING:
    from server.views.model.models import TokenRow


def show_created(tokens: Sequence[TokenRow], heading: str) -> None:
    """Print a heading and a table, if there are any tokens."""
    from fl.secagg.roster import iso

    if not tokens:
        return
    console.say(f"{heading}:")
    rows = [(token.user, token.id, token.name or "no name", iso(token.created_s), token.origin) for token in tokens]
    printable_rows = [tuple(map(printable, row)) for row in rows]
    print_rows(None, ["user", "token", "purpose", "created", "created by"], printable_rows, as_json=False)
