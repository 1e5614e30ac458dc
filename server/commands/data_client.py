"""Implements ``fl data``: submits a federated analytics run to the control plane and prints its result."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import tomli_w

from fl import console
from fl.commands.output import print_result, print_rows
from fl.config.names import printable
from fl.config.task_specs import spec_of
from fl.data.scaling import is_constant
from fl.errors import ConfigError, RunError, SitesError
from fl.projects.script import is_script
from fl.report import data, result
from fl.runfile import MeasureSection, RunConfig, raw_tables
from fl.system.files import write_atomic
from server import journals
from server.commands.base_upload import with_uploaded_base
from server.commands.query_result import print_notes, print_statistics, print_table, print_warnings
from server.commands.run.run_client import as_plain, last_state
from server.commands.run.run_submission import given, task_code
from server.gates.queries import QUERY_PRIORITY, as_query

if TYPE_CHECKING:
    from server.client import Client


def query_config(
    file: Path,
    what: Literal["readiness", "statistics"],
    *,
    sites: str = "",
    secagg: bool | None = None,
    dataset: str | None = None,
    purpose: str | None = None,
    is_local: bool = False,
    overrides: list[str] | None = None,
) -> RunConfig:
    """Turn a run file into a query of its sites, or of the comma-separated ``sites``.

    Raises:
        ConfigError: If the run file cannot be used.
    """
    loaded = RunConfig.from_file(file, overrides=raw_tables.settings(overrides or ()))
    config = journals.with_study(loaded, dataset, purpose)
    if what == "statistics" and is_script(config.task["name"]):
        raise ConfigError(
            "a script reads its data itself, so its run file has no columns to describe",
            hint='describe a file whose [task] has name = "tabular" and lists them; fl data check counts the examples',
            key="task.name",
        )
    measure = dataclasses.replace(config.measure or MeasureSection(question=what), question=what, models=())
    name = f"{what}-{config.run.name}"[:128]
    query = as_query(config, name, measure, sites=parse_sites(sites) or config.round.sites, secagg=secagg)
    # The query can be masked even if the file's training cannot.
    return journals.prepare(query, file, is_local=is_local)


def list_datasets(client: Client, *, project: str | None, as_json: bool) -> None:
    """Print the datasets that sites offer, optionally only those that a project may use or ask for."""
    found = [
        offer
        for offer in client.datasets()
        if not project or offer.projects is None or project in offer.projects or offer.accepts_requests
    ]
    rows = [
        (
            offer.dataset,
            offer.site,
            offer.allowed,
            "all" if offer.columns is None else ", ".join(offer.columns),
            offer.description,
        )
        for offer in found
    ]
    empty = "no site offers a named dataset; an owner registers one in the chart's values or with fl site dataset add"
    columns = ["dataset", "site", "projects", "columns", "description"]
    print_rows(as_plain(found), columns, [tuple(map(printable, row)) for row in rows], as_json=as_json, empty=empty)


def parse_sites(sites: str) -> tuple[str, ...]:
    """Parse the value of ``--sites``."""
    return tuple(site.strip() for site in sites.split(",") if site.strip())


def check(client: Client, file: Path, config: RunConfig, *, as_json: bool, project: str | None = None) -> None:
    """Query each site's readiness and print the result.

    Raises:
        SitesError: If a site is not ready.
    """
    found = run_query(client, config, beside=file.resolve().parent, project=project)
    ready, without = found["ready"], found["without"]
    print_result(found, lambda: print_table(result.readiness_table(found)), as_json=as_json)
    print_warnings(found)
    if without:
        raise SitesError(
            f"{len(without)} of {len(ready) + len(without)} sites are not ready",
            hint="for details, run at the site: fl data inspect RUN.toml --data DIR",
        )


def describe(
    client: Client,
    file: Path,
    config: RunConfig,
    *,
    as_json: bool,
    html: Path | None = None,
    project: str | None = None,
) -> None:
    """Print column statistics across all sites, and optionally write an HTML report.

    Raises:
        ConfigError: If ``html`` is not a usable path; checked before the query starts.
    """
    if html and (html.is_dir() or not html.parent.is_dir()):
        raise ConfigError(
            f"--html {html} is a directory, or its parent directory does not exist", hint="--html data.html"
        )
    found = run_query(client, config, beside=file.resolve().parent, project=project)
    if html:
        write_atomic(html, data.render(found, config.run.name.removeprefix("statistics-")))
        console.say(f"wrote {html}")
    if as_json:
        console.print_json(found)
        print_warnings(found)
    else:
        print_statistics(found)


def scale(client: Client, file: Path, config: RunConfig, *, project: str | None = None) -> None:
    """Print a ``[task.scale]`` table for the run file, omitting constant columns.

    Raises:
        ConfigError: If the task is not tabular.
    """
    if not spec_of(config.task).standardises:
        raise ConfigError(f"task.name is {config.task['name']}, but only the tabular task supports standardisation")
    found, lines = run_query(client, config, beside=file.resolve().parent, project=project), ["[task.scale]"]
    for column in found["columns"]:
        if column["name"] == config.task["target"] or not column.get("deviation"):
            continue
        mean, deviation = column.get("days", column)["mean"], column["deviation"]
        if is_constant(mean, deviation):
            continue
        key = tomli_w.dumps({column["name"]: 0}).removesuffix(" = 0\n")
        # The mean needs the decimal places of the deviation, however many digits precede them.
        digits = 7 + max(0, math.floor(math.log10(max(abs(mean) / deviation, 1))))
        lines.append(f"{key} = [{float(f'{mean:.{digits}g}')!r}, {deviation:.7g}]")
    print_notes(found)
    console.out.file.write("\n".join([*lines, ""]))


def run_query(
    client: Client, config: RunConfig, *, beside: Path | None = None, project: str | None = None
) -> dict[str, Any]:
    """Submit a query, wait for it to finish, and return its result.

    Args:
        client: The control plane client.
        config: The query's run configuration.
        beside: Local directory of the custom task's module.
        project: The query's project; by default that of its model, or the user's only project.

    Raises:
        RunError: If the run does not complete.
    """
    code = task_code(client, config, beside) if beside else {}
    tables = with_uploaded_base(client, config.to_dict(), project=project)
    name = client.start_run(config=tables, priority=QUERY_PRIORITY, **given(project=project), **code)
    with console.busy("querying the sites"):
        row = last_state(client, name)
    if row.state != "completed":
        raise RunError(f"the query did not complete: {row.words}", hint=f"fl run log {name}")
    return {"run": name, **client.measured(name)}
