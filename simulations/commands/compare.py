"""``fl sim compare``: print a table that compares simulation variants across seeds."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsCsv, AsJson
from fl.config.names import printable
from fl.errors import ConfigError
from fl.report.csv_format import table_csv
from simulations.commands.options import Direction, Journals, Metric

if TYPE_CHECKING:
    from simulations.report.comparison import Comparison
    from simulations.report.find import Found

MAX_WARNINGS = 10
"""Maximum number of warnings printed."""


def compare(
    directories: Journals,
    metric: Metric = None,
    direction: Direction = None,
    to: Annotated[
        float | None,
        typer.Option(
            "--target", help="Report the cost to reach this value, e.g. 0.9. [dim]default: best reached by all runs[/]"
        ),
    ] = None,
    plot: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write a plot: a .svg, .png or .html file.")
    ] = None,
    as_csv: AsCsv = False,
    as_json: AsJson = False,
) -> None:
    """Compare variants by quality, fairness and cost.

    Runs that differ only in their seed form one variant. The results of analyses are shown side by side.
    """
    from simulations.report import analyses
    from simulations.report.comparison import as_dict, rows
    from simulations.report.comparison import compare as compare_variants
    from simulations.report.concerns import concerns
    from simulations.report.find import find

    if as_csv and as_json:
        raise ConfigError("--csv and --json both write to standard output", hint="choose one")
    if plot is not None:
        from simulations.report.plot import check

        check(plot)
    found = find(directories)
    if analyses.are_analyses(found.trials):
        options = {"--metric": metric, "--direction": direction, "--target": to, "--plot": plot}
        if option := next((name for name, value in options.items() if value is not None), None):
            raise ConfigError(f"{option} does not apply to analyses", hint="fl run report DIR --format png plots one")
        _compare_analyses(found, as_csv=as_csv, as_json=as_json)
        return
    comparison = compare_variants(found, metric=metric, direction=direction, target=to)
    if as_json:
        console.print_json(as_dict(comparison))
    elif as_csv:
        sys.stdout.write(table_csv(*rows(comparison)))
    else:
        _print(comparison)
    warnings = [item for item in concerns(comparison) if item.level != "note" or not (as_csv or as_json)]
    for concern in warnings[:MAX_WARNINGS]:
        console.say(f"{concern.level}: {concern.what}: {concern.why}")
    if len(warnings) > MAX_WARNINGS:
        console.say(f"and {len(warnings) - MAX_WARNINGS} more, listed by fl sim report")
    if plot is not None:
        from simulations.report.page import title_of
        from simulations.report.plot import write

        write(comparison, plot, title=title_of(directories))
        if not (as_csv or as_json):
            console.say(f"plot written to {plot}")


def _compare_analyses(found: Found, *, as_csv: bool, as_json: bool) -> None:
    from simulations.report import analyses

    runs = analyses.fitted(found.trials)
    if as_json:
        console.print_json(analyses.as_dict(runs))
    elif as_csv:
        sys.stdout.write(analyses.as_csv(runs))
    else:
        console.print_text(analyses.as_text(runs, console.out.width))
    reasons = {run.directory: run.why for run in found.unread}
    reasons |= {t.directory: t.facts.run.reason or t.facts.run.status for t in found.trials if not t.facts.result}
    for directory, reason in reasons.items():
        console.warn(printable(f"{directory} has no result: {reason}"))


def _print(comparison: Comparison) -> None:
    from simulations.report.phrases import target
    from simulations.report.tables import print_tables

    print_tables(comparison)
    if comparison.target is not None:
        console.say(f"target: {target(comparison, comparison.target)}; ± is the standard deviation over the seeds")
