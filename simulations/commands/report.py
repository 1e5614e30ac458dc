"""``fl sim report``: write the HTML report of simulations, and export their measurements."""

from __future__ import annotations

import webbrowser
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import OpenBrowser
from fl.report.formatting import plural
from simulations.commands.options import Direction, Journals, Metric


def report(
    directories: Journals,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE|DIR", help="Output path. [dim]default: DIR/simulation.html[/]")
    ] = None,
    metric: Metric = None,
    direction: Direction = None,
    to: Annotated[float | None, typer.Option("--target", help="Report the cost to reach this value, e.g. 0.9.")] = None,
    exports: Annotated[
        list[Path] | None,
        typer.Option(
            "--export",
            metavar="FILE|DIR",
            help="Also export all measurements: .parquet, .csv, or a directory for TensorBoard.",
        ),
    ] = None,
    mlflow: Annotated[
        str | None, typer.Option(metavar="EXPERIMENT", help="Also log the runs to this MLflow experiment.")
    ] = None,
    open_browser: OpenBrowser = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the output paths as JSON.")] = False,
) -> None:
    """Write a self-contained HTML report of simulations.

    Runs that differ only in their seed form one variant. For per-site details of one run, use fl run report.
    """
    from fl.report import trackers
    from simulations.report import NAME, export, write

    for path in exports or []:
        export.check(path)
    if mlflow is not None:
        trackers.require("mlflow")
    target = out / NAME if out is not None and out.is_dir() else out
    page = write(directories, out=target, metric=metric, direction=direction, target=to)
    written = [page, *(export.write(directories, path) for path in exports or [])]
    runs = [] if mlflow is None else export.to_mlflow(directories, mlflow)
    if as_json:
        paths = {"page": str(page), "exports": [str(path) for path in written[1:]]}
        console.print_json(paths | ({} if mlflow is None else {"mlflow_runs": runs}))
    else:
        for path in written:
            console.out.print(str(path), markup=False, soft_wrap=True)
        if mlflow is not None:
            console.say(f"logged {plural(len(runs), 'run')} to the MLflow experiment {mlflow}")
    if open_browser and not webbrowser.open(page.absolute().as_uri()):
        console.say(f"no browser was found; open {page} yourself")
