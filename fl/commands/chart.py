"""``fl fleet chart``: prints the location of the Helm charts that are installed with fedfleet."""

from __future__ import annotations

from typing import Annotated

import typer

from fl import console
from fl.errors import ConfigError
from fl.system.installation import resources


def chart(
    name: Annotated[str | None, typer.Argument(metavar="[fl-site|fl-server]", help="The chart; default: both.")] = None,
) -> None:
    """Print the directory of a chart.

    Example: helm install fl-site $(fl fleet chart fl-site)
    """
    known = resources.names("helm")
    if name is not None and name not in known:
        raise ConfigError(f"unknown chart {name}", hint=f"use {' or '.join(known)}")
    folder = resources.folder("helm")
    for chart_name in [name] if name else known:
        console.out.print(str(folder / chart_name), markup=False, soft_wrap=True)
