"""``fl model status``: prints each released alias's rollout, and the version that each site serves."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.errors import BusyError, SitesError
from server.commands.options import Centre, connected

if TYPE_CHECKING:
    from server.views.model.releases import Serving

EXIT_STATUS = {
    "release_halted": SitesError.exit_status,
    "release_failed": SitesError.exit_status,
    "release_withdrawn": SitesError.exit_status,
    "release_waits": BusyError.exit_status,
    "release_warning": SitesError.exit_status,
    "release_stranded": SitesError.exit_status,
    "release_behind": SitesError.exit_status,
    "release_drift": 0,
}
"""By kind of problem. The values match those of ``fl model release``."""


@connected
def status(
    alias: Annotated[str, typer.Argument(metavar="ALIAS", help="Only this alias. [dim]default: all released[/]")] = "",
    centre: Centre = Centre(),
    as_json: AsJson = False,
    project: Annotated[str | None, typer.Option("--project", help="Only this project.")] = None,
) -> None:
    """Show each rollout, and which version each site serves.

    Exits with 3 if the newest release is halted, or a site reports a warning or does not serve its release and is not
    installing it; with 1 if a rollout waits for an operator. Drift does not change the exit status.
    """
    from server.commands.run.run_client import as_plain
    from server.views.model import serving_status

    with centre.client() as client:
        found = (client.serving(alias, project=project),) if alias else client.releases(project=project)
        if not alias:  # after a restore, sites may serve an alias of which the centre has no release
            known = {(serving.project, serving.alias) for serving in found}
            others = (row for row in client.aliases() if project in (None, row.project))
            rest = (
                client.serving(row.name, project=row.project) for row in others if (row.project, row.name) not in known
            )
            found = (*found, *(serving for serving in rest if any(site.active for site in serving.sites)))
    now_s = time.time()
    problems = [list(serving_status.problems(serving, now_s)) for serving in found]
    if as_json:
        pairs = zip(found, problems, strict=True)
        console.print_json([as_plain(serving) | {"problems": as_plain(entries)} for serving, entries in pairs])
    elif not found:
        console.say("no model has been released; see fl model release --help")
    else:
        for position, serving in enumerate(found):
            if position:
                console.out.print()
            _show(serving, now_s)
    if worst := max((EXIT_STATUS[problem.kind] for entries in problems for problem in entries), default=0):
        raise typer.Exit(worst)


def _show(serving: Serving, now_s: float) -> None:
    from rich.text import Text

    from server.views.model.serving_status import (
        command,
        describe_rollout,
        describe_versions,
        fixes,
        name_of,
        site_status,
    )

    project, alias = serving.project, serving.alias
    newest = serving.releases[0] if serving.releases else None
    rollout = describe_rollout(newest, now_s) if newest else "has no release"
    console.out.print(Text(f"{name_of(project, alias)} {rollout}", style="bold"), soft_wrap=True)
    console.out.print(Text(describe_versions(serving)), soft_wrap=True)
    if serving.sites:
        rows = [site_status(serving, site, now_s) for site in serving.sites]
        console.out.print()
        cells = [(row.site, row.version, row.details) for row in rows]
        console.print_table(["site", "serves", "status"], cells, prose=True)
    for fix in fixes(serving):
        console.say(fix)
    if newest is None:
        console.say(f"to release it: {command('release', project, alias, '--key', 'FILE')}")
    elif newest.state == "waiting":
        proceed = command("continue", project, alias)
        console.say(f"next: {proceed}, or {command('withdraw', project, alias)}")
