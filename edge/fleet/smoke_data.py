"""The synthetic dataset of a site with ``smoke_data``, and a run file that trains on it.

A smoke run has neither masks nor noise, so on real records it would disclose an update and void their privacy bound.
"""

from __future__ import annotations

from typing import Any

from edge.fleet import tools

NAME = "smoke"
"""The name of the dataset, its volume and its population."""

DIRECTORY = f"{tools.HOME}/smoke"
FILE = f"{DIRECTORY}/points.csv"

RUN_FILE = f"""\
# fl fleet apply trains this on the first wave, before it changes the other sites.
# The dataset is synthetic (smoke_data in the fleet file), because the first wave may be too small for masks.
secagg = false

[run]
name = "smoke"
dataset = "{NAME}"
rounds = 1

[task]
name = "tabular"
target = "side"
columns = ["x", "y"]
classes = ["below", "above"]
scale = {{ x = [10, 6], y = [10, 6] }}  # mean and standard deviation

[round]
min_online = 1
"""


def table() -> str:
    """Return the points of a grid as CSV, each with its side of the diagonal."""
    rows = [f"{x},{y},{'above' if y > x else 'below'}\n" for x in range(21) for y in range(21)]
    return "".join(["x,y,side\n", *rows])


def added_to(values: dict[str, Any], *, takes_runs: bool) -> dict[str, Any]:
    """Return chart values that also offer the dataset. A site that gets no request needs no permission for its run."""
    allow: dict[str, Any] = {"categories": {"side": ["below", "above"]}}
    if takes_runs:
        allow["unmasked"] = True
    volume = {"name": NAME, "hostPath": DIRECTORY, "readOnly": True}
    dataset = {
        "name": NAME,
        "volume": NAME,
        "description": "Synthetic points for smoke runs",
        "population": NAME,
        "allow": allow,
    }
    volumes = values.get("data") or ()
    datasets = values.get("datasets") or ()
    return values | {"data": [*volumes, volume], "datasets": [*datasets, dataset]}
