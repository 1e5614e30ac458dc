"""Lets the runs of custom code that began under a release up to 0.5.0 keep their public seeds.

They are taken from the site's own egress log, so the centre cannot add one, nor give an old name to other code.
"""

from __future__ import annotations

from collections.abc import Callable

from edge.home import Home
from edge.owner.egress.reader import Reader
from edge.runner.state import run_secrets
from fl.errors import FLError


def run(home: Home, say: Callable[[str], None]) -> None:
    """Perform the step, unless it is done. After a failure, those runs continue with secret seeds."""
    if home.public_seeds.exists():
        return
    try:
        runs = {
            (entry["run"], entry["app"])
            for entry in Reader(home.egress).forward()
            if entry.get("outcome") == "sent"
            and entry.get("builtin") is False
            and "damaged" not in entry
            and entry.get("run")
            and entry.get("app")
        }
        if runs:
            run_secrets.keep_public(home, runs)
    except FLError as err:
        say(f"unfinished runs of custom code continue with other random numbers: {err.message}")
