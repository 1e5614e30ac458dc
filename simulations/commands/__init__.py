"""The ``fl sim`` command group: run and sweep scenarios, report on results, and check parity with a deployed run."""

from __future__ import annotations

import typer

from simulations.commands import baselines, compare, parity, report, run, sweep

app = typer.Typer(help="Simulate federations and compare the results.", no_args_is_help=True)
app.command()(run.run)
app.command("list")(run.list_scenarios)
app.command()(sweep.sweep)
app.command()(baselines.baselines)
app.command()(compare.compare)
app.command()(report.report)
app.command()(parity.parity)
