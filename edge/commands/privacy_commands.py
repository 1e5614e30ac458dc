"""``fl site privacy``: show, reset or recover the site's privacy budgets."""

from __future__ import annotations

from typing import Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson
from fl.errors import ConfigError

OnlyPrivate = Annotated[
    bool, typer.Option("--only-private", help="Confirm that all lost work had noise, if the log was lost too.")
]

privacy = typer.Typer(help="Show or reset this site's privacy budget.", invoke_without_command=True)


@privacy.callback()
def privacy_spent(context: typer.Context, home: HomeOption = None, as_json: AsJson = False) -> None:
    """Show the privacy budget that runs have spent at this site.

    Also shows whether a privacy bound holds, the total ε after one more run, and whether the owner's budget would
    allow that run. Each population of datasets has its own budget.
    """
    if context.invoked_subcommand:
        context.obj = home
        return
    from edge.reports.privacy import describe, populations, rows
    from edge.reports.privacy_budget import budget_summary
    from fl.config.records import as_dict

    site = home_of(home)
    reports = {population: budget_summary(site, population) for population in populations(site)}
    if as_json:
        common = reports.pop("", None) or budget_summary(site)
        console.print_json({**as_dict(common), "populations": {name: as_dict(it) for name, it in reports.items()}})
        return
    for number, (population, report) in enumerate(reports.items()):
        if number:
            typer.echo()
        if population or len(reports) > 1:
            typer.echo(f"population {population}" if population else "datasets without a population")
        console.print_table(("run", "answers", "ε", "last"), rows(report))
        typer.echo(describe(report))


@privacy.command()
def new(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="Name for the new dataset, such as a year.")],
    because: Annotated[
        str, typer.Option("--reason", help="Why earlier spending does not apply; recorded in the ledger.")
    ],
    population: Annotated[
        str, typer.Option(metavar="NAME", help="The population whose budget restarts; defaults to the common budget.")
    ] = "",
    home: HomeOption = None,
) -> None:
    """Start a new privacy budget for a new dataset.

    Earlier spending stays in the ledger. Also use this to allow private runs again after a ledger was lost or damaged.
    """
    from edge.reports.privacy import begin

    begin(home_of(home or context.obj), population, name, because)
    console.say(f"runs are now charged to the dataset {name}")


@privacy.command()
def recover(
    context: typer.Context,
    reason: Annotated[str, typer.Option(help="What happened; recorded in the ledger and the egress log.")],
    spent: Annotated[
        list[str] | None,
        typer.Option(metavar="[POPULATION=]EPSILON", help="The total ε before the rollback, if the log lacks it."),
    ] = None,
    only_private: OnlyPrivate = False,
    home: HomeOption = None,
) -> None:
    """Resume work after a privacy ledger was rolled back or lost.

    Raises each budget's total to the highest of --spent, the egress log's last value and the centre's.
    """
    from edge.reports import privacy as ledgers
    from fl.policy.loader import Policy

    site = home_of(home or context.obj)
    ledgers.recover(site, reason, dict(map(parse_spent, spent or ())), only_private=only_private)
    console.say("the rollback is resolved")
    for line in ledgers.statement(site, Policy.from_file(site.policy)):
        console.say(line)


def parse_spent(text: str) -> tuple[str, float]:
    """Split a value of ``--spent`` into its population and its ε."""
    population, _, epsilon = text.rpartition("=")
    try:
        return population, float(epsilon)
    except ValueError:
        raise ConfigError(
            f"--spent is {text[:80]!r}, must be a number", hint="such as 4.0, or cardiology=4.0"
        ) from None
