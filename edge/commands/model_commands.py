"""``fl site model``: show the served models, accept a new schema, roll one back, or reset its drift baseline."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson

if TYPE_CHECKING:
    from edge.home import Home

app = typer.Typer(help="Show, accept or roll back the models that this site serves.", no_args_is_help=True)

AliasArgument = Annotated[str, typer.Argument(help="The model's alias, such as production.")]
PENDING = "the request is recorded, and takes effect as soon as the site's link runs"


@app.command()
def status(
    alias: Annotated[str | None, typer.Argument(help="Also show this model's drift and history.")] = None,
    home: HomeOption = None,
    as_json: AsJson = False,
) -> None:
    """Show the serving address, and each model's versions and drift."""
    from edge.serving import owner
    from edge.serving.summary import serving_summary

    site = home_of(home)
    found = serving_summary(site, is_running=_is_running(site))
    if alias is not None:
        owner.find(site, alias)
        assert found is not None
        found = dataclasses.replace(found, models=[model for model in found.models if model.served.alias == alias])
    if as_json:
        console.print_json(found.as_dict() if found else {"models": []})
    elif found is None:
        typer.echo(f"this site serves no model; opt in with [serving] in {site.policy}, and start the site")
    else:
        token = [("token file", found.token_file)] if found.token_file else []
        server, *models = owner.summary_rows(found)
        console.print_table(("", ""), [server, *token, *models])
        if alias is not None:
            for columns, rows in (
                (("feature", "PSI", "drift"), owner.drift_rows(found.models[0])),
                (("time", "version", "state", "reason"), owner.event_rows(found.models[0])),
            ):
                if rows:
                    typer.echo()
                    console.print_table(columns, rows)


@app.command("accept")
def _accept(
    alias: AliasArgument,
    version: Annotated[
        int | None, typer.Option("--model-version", help="Accept only this version; by default the one that waits.")
    ] = None,
    home: HomeOption = None,
) -> None:
    """Accept a release whose inputs or outputs have changed.

    fl site model status lists the changes. Until you accept them, the previous version answers.
    """
    from edge.serving import owner
    from fl.config.names import printable

    site = home_of(home)
    model = owner.find(site, alias)
    if owner.request_acceptance(site, model, version or model.candidate, is_running=_is_running(site)):
        typer.echo(
            printable(f"accepted v{model.candidate} of {alias}: {model.served.reason.partition('): ')[2]}", 2000)
        )
    else:
        typer.echo(PENDING)


@app.command()
def rollback(
    alias: AliasArgument,
    version: Annotated[
        int | None,
        typer.Option(
            "--model-version", help="The version to remove; by default the newest. Required for the only version."
        ),
    ] = None,
    home: HomeOption = None,
) -> None:
    """Remove a model's newest version, and serve the retained one.

    Works without the centre. The site never installs the removed release again.
    """
    from edge.serving import owner

    site = home_of(home)
    is_live = _is_running(site)
    model = owner.find(site, alias)
    number = owner.rollback_target(model, version)
    if not owner.request_rollback(site, model, number, is_running=is_live):
        typer.echo(PENDING)
        return
    active = model.served.previous if number == model.served.active else model.served.active
    typer.echo(f"rolled back v{number} of {alias}; " + (f"v{active} is active" if active else "no version is active"))


@app.command()
def reset_baseline(alias: AliasArgument, home: HomeOption = None) -> None:
    """Start a new drift baseline from a model's next 500 rows."""
    from edge.serving import owner

    site = home_of(home)
    is_live = _is_running(site)
    if owner.request_reset(site, owner.find(site, alias), is_running=is_live):
        typer.echo(f"reset the drift baseline of {alias}")
    else:
        typer.echo(PENDING)


def _is_running(home: Home) -> bool:
    from edge.link.show import status_now
    from edge.link.site_status import SiteStatus
    from fl.config.records import as_record

    return as_record(SiteStatus, status_now(home)).is_running
