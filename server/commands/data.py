"""``fl data``: options of the data validation and federated statistics commands, implemented in ``data_client``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl.commands.options import AsJson, Overrides
from fl.system.machine import memory
from server.commands.connect import Dataset, Project, Purpose, Sites
from server.commands.options import Centre, ConnectedGroup

app = ConnectedGroup(help="Validate site data and compute federated statistics.", no_args_is_help=True)

Masked = Annotated[
    bool | None,
    typer.Option(
        "--secagg/--no-secagg", help="Reveal only the total. Default: yes, unless the run file has secagg = false."
    ),
]
RunFile = Annotated[Path, typer.Argument(metavar="RUN.toml", help="The run file, which names the columns.")]


@app.callback()
def _before() -> None:
    memory.raise_gc_threshold()
    memory.skip_gc_at_exit()


@app.command("list")
def list_datasets(
    project: Annotated[str | None, typer.Option(help="Only datasets that this project may use or ask for.")] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """List the named datasets that sites offer."""
    from server.commands import data_client

    with centre.client() as client:
        data_client.list_datasets(client, project=project, as_json=as_json)


@app.command()
def check(
    file: RunFile,
    sites: Sites = "",
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: Project = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
    *,
    overrides: Overrides = None,
) -> None:
    """Check that each site's data is ready for a run.

    Exits with status 3 if a site is not ready. No data value leaves a site.
    """
    from server.commands import data_client

    config = data_client.query_config(
        file,
        "readiness",
        sites=sites,
        dataset=dataset,
        purpose=purpose,
        is_local=centre.is_local_federation,
        overrides=overrides,
    )
    with centre.client() as client:
        data_client.check(client, file, config, as_json=as_json, project=project)


@app.command()
def describe(
    file: RunFile,
    sites: Sites = "",
    secagg: Masked = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    html: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write an HTML report with histograms.")
    ] = None,
    project: Project = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
    *,
    overrides: Overrides = None,
) -> None:
    """Compute column statistics across all sites.

    Reports rows, missing values, mean, standard deviation, quantiles and categories.
    """
    from server.commands import data_client

    config = data_client.query_config(
        file,
        "statistics",
        sites=sites,
        secagg=secagg,
        dataset=dataset,
        purpose=purpose,
        is_local=centre.is_local_federation,
        overrides=overrides,
    )
    with centre.client() as client:
        data_client.describe(client, file, config, as_json=as_json, html=html, project=project)


@app.command()
def scale(
    file: RunFile,
    sites: Sites = "",
    secagg: Masked = None,
    centre: Centre = Centre(),
    project: Project = None,
    dataset: Dataset = None,
    purpose: Purpose = None,
    *,
    overrides: Overrides = None,
) -> None:
    """Compute the values for global standardisation.

    Prints each column's mean and standard deviation across all sites, as a table for the run file.
    """
    from server.commands import data_client

    config = data_client.query_config(
        file,
        "statistics",
        sites=sites,
        secagg=secagg,
        dataset=dataset,
        purpose=purpose,
        is_local=centre.is_local_federation,
        overrides=overrides,
    )
    with centre.client() as client:
        data_client.scale(client, file, config, project=project)
