"""Options that the ``fl sim`` commands share."""

from pathlib import Path
from typing import Annotated

import typer

from simulations.scenario import shipped


def scenario_names() -> list[str]:
    """Return the built-in scenarios, for shell completion."""
    return list(shipped())


Source = Annotated[
    str,
    typer.Argument(
        metavar="FILE|NAME", help="A scenario file, or the name of a built-in scenario.", autocompletion=scenario_names
    ),
]
Journals = Annotated[
    list[Path], typer.Argument(metavar="DIR...", help="Journals or sweep directories, finished or not.")
]
Metric = Annotated[str | None, typer.Option(help="Metric to compare. [dim]default: best_by, else accuracy or loss[/]")]
Direction = Annotated[
    str | None, typer.Option(metavar="lower|higher", help="Which values of --metric are better, if no run declares it.")
]
