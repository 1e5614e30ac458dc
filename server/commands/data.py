"""``fl data``: options of the data validation and federated statistics commands, implemented in ``data_client``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fl.system import memory
from server.commands.connect import AsJson, CaFile, Home, Server, Sites, TokenFile, required_client

app = typer.Typer(help="Validate site data and compute federated statistics.", no_args_is_help=True)

Masked = Annotated[
    bool,
    typer.Option(
        "--secagg", help="Use secure aggregation even if the run file does not: the centre sees only the sum."
    ),
]
RunFile = Annotated[Path, typer.Argument(metavar="RUN.toml", help="The run file, which names the columns.")]


@app.callback()
def _before() -> None:
    memory.raise_gc_threshold()
    memory.skip_gc_at_exit()


@app.command()
def check(
    file: RunFile,
    sites: Sites = "",
    home: Home = None,
    server: Server = None,
    token_file: TokenFile = None,
    ca: CaFile = None,
    as_json: AsJson = False,
) -> None:
    """Check that each site's data is ready for a run.

    Exits with status 3 if a site is not ready. No data value leaves a site.
    """
    from server.commands import data_client

    config = data_client.query_config(file, "readiness", sites=sites)
    with required_client(home, server, token_file, ca) as client:
        data_client.check(client, file, config, as_json=as_json)


@app.command()
def describe(
    file: RunFile,
    sites: Sites = "",
    secagg: Masked = False,
    home: Home = None,
    server: Server = None,
    token_file: TokenFile = None,
    ca: CaFile = None,
    as_json: AsJson = False,
    html: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write an HTML report with histograms.")
    ] = None,
) -> None:
    """Compute column statistics across all sites.

    Reports rows, missing values, mean, standard deviation, quantiles and categories.
    """
    from server.commands import data_client

    config = data_client.query_config(file, "statistics", sites=sites, secagg=secagg)
    with required_client(home, server, token_file, ca) as client:
        data_client.describe(client, file, config, as_json=as_json, html=html)


@app.command()
def scale(
    file: RunFile,
    sites: Sites = "",
    secagg: Masked = False,
    home: Home = None,
    server: Server = None,
    token_file: TokenFile = None,
    ca: CaFile = None,
) -> None:
    """Compute the values for global standardisation.

    Prints each column's mean and standard deviation across all sites, as a table for the run file.
    """
    from server.commands import data_client

    config = data_client.query_config(file, "statistics", sites=sites, secagg=secagg)
    with required_client(home, server, token_file, ca) as client:
        data_client.scale(client, file, config)
