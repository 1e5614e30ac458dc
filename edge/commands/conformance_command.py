"""``fl site conformance``, and the output that it shares with ``fl site selftest``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.commands.options import AsJson
from fl.errors import FLError
from fl.system.machine import portable

if TYPE_CHECKING:
    from edge.status.selftest import Check


def conformance(
    home: HomeOption = None,
    as_json: AsJson = False,
    timeout: Annotated[
        int, typer.Option(metavar="SECONDS", min=1, max=86_400, help="Time limit of the whole test.")
    ] = 600,
    no_gpu: Annotated[bool, typer.Option("--no-gpu", help="Do not check the GPU.")] = False,
) -> int:
    """Run a small task in the way that this site runs real ones.

    Checks that a task starts and replies, can open each dataset, trains on the GPU, and in a task pod is isolated by
    its NetworkPolicy. It reads no record, needs no approval, and gives way to running tasks. In a cluster, run it in
    the site's pod. Exits with status 1 if a check fails.
    """
    portable.require_linux("fl site conformance")
    from edge.status import conformance

    state = home_of(home)
    site = state.site()
    if not as_json:
        console.say(f"{site.id}: running test tasks in {'pods' if site.pods else 'processes'}, for up to {timeout} s")
    results = conformance.run(state, conformance.ConformanceOptions(timeout_s=timeout, checks_gpu=not no_gpu))
    return report_checks(results, as_json=as_json)


def report_checks(results: list[Check], *, as_json: bool) -> int:
    """Print the results with their fixes, and end with the first failure."""
    from edge.status.conformance import as_document

    failure = next((result for result in results if result.status == "failed"), None)
    if as_json:
        console.print_json(as_document(results))
        return 1 if failure else 0
    rows = [(result.name, result.status.replace("skipped", "not checked"), result.detail) for result in results]
    console.print_table(("check", "status", "detail"), rows)
    for result in results:
        if result.status != "ok" and result is not failure:
            console.warn(f"{result.name}: {result.fix}")
    if failure:
        raise FLError(f"the {failure.name} check failed: {failure.detail}", hint=failure.fix)
    return 0
