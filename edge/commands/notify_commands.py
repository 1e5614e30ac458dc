"""``fl site notify``: test the notifications to the site's owner."""

from __future__ import annotations

import time

import typer

from edge.commands.options import HomeOption, home_of
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.errors import ConfigError, FLError

app = typer.Typer(help="Test the notifications to the site's owner.", no_args_is_help=True)


@app.command("test")
def send_test(home: HomeOption = None, as_json: AsJson = False) -> int:
    """Send a test message to each of the owner's destinations.

    Uses the notify table of HOME/site.toml; the site need not be running. Exits with status 1 if a delivery fails.
    """
    from edge.notify import wording
    from edge.notify.destinations import destinations_of

    state = home_of(home)
    site = state.site()
    destinations = destinations_of(state, site)
    if not destinations:
        raise ConfigError(f"notifications are off in {state.site_file}", hint="add [notify.email] or [notify.webhook]")
    results = []
    rows = []
    for destination in destinations:
        try:
            receipt = destination.send(wording.compose_test(site, time.time()))
            is_delivered = not receipt.is_partial
            response = receipt.description
        except FLError as err:
            is_delivered = False
            response = err.message_with_hint
        results.append({"destination": destination.name, "delivered": is_delivered, "response": response})
        rows.append((destination.name, "delivered" if is_delivered else "failed", response))
    print_rows(results, ("destination", "result", "response"), rows, as_json=as_json)
    return 0 if all(result["delivered"] for result in results) else 1
