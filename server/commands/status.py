"""``fl server status``: prints the health of sites and runs from the API, most severe problems first."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.errors import UnreachableError
from fl.report.condition import headline
from server.commands.options import Centre, connected

if TYPE_CHECKING:
    from server.views.health import Status
    from server.views.run.queue import Queued

POLL_INTERVAL_S = 1.0
MAX_ROWS = 20
"""Maximum rows of problems and of runs, to fit one screen; ``--json`` has more."""


@connected
def status(
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Keep updating until Ctrl-C.")] = False,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Show the health of the sites, runs and released models.

    Prints a summary, then the problems in order of severity with suggested commands, and the active and queued runs.
    Times are UTC.
    """
    shown: Status | None = None
    with centre.client() as client:
        while True:
            try:
                found = client.status()
            except UnreachableError as err:  # the control plane may be restarting
                if not watch or shown is None:
                    raise
                console.say(f"{err.message}; trying again")
                time.sleep(POLL_INTERVAL_S)
                continue
            if found != shown:
                _show(found, as_json=as_json, clears=watch and console.out.is_terminal)
                shown = found
            if not watch:
                return
            time.sleep(POLL_INTERVAL_S)


def _show(found: Status, *, as_json: bool, clears: bool) -> None:
    if as_json:
        from server.commands.run.run_client import as_plain

        console.print_json(as_plain(found))
        return
    if clears:
        console.out.clear()
    console.out.print(found.sentence, markup=False, style="bold", soft_wrap=True)
    in_queue = {entry.row.name for entry in found.queue[:MAX_ROWS]}  # their wait is shown there
    problems = [
        one
        for one in found.grouped or found.troubles
        if not (one.is_of_run and one.level == "idle" and one.subject in in_queue)
    ]
    if problems:
        rows = [(problem.subject, problem.cause, problem.command) for problem in problems[:MAX_ROWS]]
        console.out.print()
        console.print_table(["subject", "problem", "action"], rows, prose=True)
        if more := max(len(problems) - MAX_ROWS, 0) + (0 if found.grouped else found.more):
            console.out.print(f"and {more} more: fl server site list", markup=False)
    if found.runs:
        progress = [(run.name, headline(run.label, run.words)) for run in found.runs[:MAX_ROWS]]
        console.out.print()
        console.print_table(["run", "progress"], progress, prose=True)
    if found.queue:
        queued = [(str(entry.place or "–"), entry.row.name, entry.row.project, _reason(entry)) for entry in found.queue]
        console.out.print()
        console.print_table(["place", "queued run", "project", "reason"], queued[:MAX_ROWS], prose=True)
        if (more := found.queued - MAX_ROWS) > 0:
            console.out.print(f"and {more} more: fl run list --state queued", markup=False)
    if sites := found.with_any_code:
        rest = f" and {len(sites) - MAX_ROWS} more: fl server site list" if len(sites) > MAX_ROWS else ""
        console.say(f"any uploaded code runs at {', '.join(sites[:MAX_ROWS])}{rest}")


def _reason(entry: Queued) -> str:
    return headline(entry.row.label, entry.reason)
