"""``fl site state``: list and delete the state that runs keep at this site."""

from __future__ import annotations

import datetime
import shutil
from typing import Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands._options import AsJson
from fl.commands._output import print_rows
from fl.config.names import printable
from fl.errors import ConfigError, StorageError

app = typer.Typer(help="List or delete the state that runs keep at this site.", no_args_is_help=True)


@app.command("list")
def list_runs(home: HomeOption = None, as_json: AsJson = False) -> None:
    """List the runs that have site state, the most recently used first.

    The round is the last one in which the centre reported the site's update as aggregated.
    """
    from edge.runner.site_state import stored_runs

    site = home_of(home)
    site.site()
    runs = stored_runs(site.path)
    facts = [
        {
            "run": stored.name,
            "id": stored.run,
            "dataset": stored.dataset,
            "round": (stored.versions.aggregated() or [(0, 0)])[-1][0],
            "results": stored.versions.result_names(),
            "size_bytes": stored.size_bytes,
            "used": f"{datetime.datetime.fromtimestamp(stored.used_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}",
        }
        for stored in runs
    ]
    rows = [
        (
            printable(stored.name),
            stored.dataset,
            str(fact["round"]),
            ", ".join(stored.versions.result_names()),
            console.human_bytes(stored.size_bytes),
            str(fact["used"]),
        )
        for stored, fact in zip(runs, facts, strict=True)
    ]
    empty = "no run has state at this site"
    print_rows(facts, ("run", "dataset", "round", "results", "size", "last used"), rows, as_json=as_json, empty=empty)


@app.command()
def delete(
    run: Annotated[str, typer.Argument(help="The run's name, as fl site state list shows it.")], home: HomeOption = None
) -> None:
    """Delete a run's site state and its personalised model.

    If the run continues, this site starts again with an empty state, and the run shows a warning.
    """
    from edge.runner.site_state import stored_runs

    site = home_of(home)
    site.site()
    found = [stored for stored in stored_runs(site.path) if run in (stored.name, stored.run)]
    if not found:
        raise ConfigError(f"the run {run!r:.140} has no state at this site", hint="fl site state list")
    if len({stored.run for stored in found}) > 1:
        raise ConfigError(f"several runs are named {run!r:.140}", hint="give the id from fl site state list --json")
    for stored in found:
        try:
            shutil.rmtree(stored.path)
        except OSError as err:
            raise StorageError(f"cannot delete {stored.path}: {err.strerror}") from err
    console.say(f"deleted {console.human_bytes(sum(stored.size_bytes for stored in found))} of site state")
