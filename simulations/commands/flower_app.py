"""``fl sim run APP``: simulate a Flower app and print a summary of the result."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from fl import console
from fl.errors import RunError

if TYPE_CHECKING:
    from simulations.app import AppResult, Backend

SITES = 10
"""Default number of sites."""

MAX_WARNINGS = 5
"""Maximum number of partitions whose errors are printed."""


def run_app(
    directory: Path,
    run_config: Mapping[str, Any],
    *,
    sites: int | None,
    workers: int | None,
    seed: int | None,
    backend: Backend,
    as_json: bool,
) -> None:
    """Run an app and print the result. With ``--json``, the app's own output goes to stderr.

    Raises:
        FLError: As ``simulate_app`` does.
        RunError: If every reply was an error.
    """
    from simulations.app import simulate_app

    sites = sites or SITES
    redirect = contextlib.redirect_stdout(sys.stderr) if as_json else contextlib.nullcontext()
    with redirect:
        result = simulate_app(
            directory,
            sites=sites,
            run_config=run_config,
            workers=workers or min(sites, len(os.sched_getaffinity(0))),
            seed=seed or 0,
            backend=backend,
        )
    failed = sum(map(len, result.errors.values()))
    has_failed = 0 < failed == result.answered
    if as_json:
        console.print_json(_as_dict(directory, sites, result))
        if has_failed:
            raise typer.Exit(RunError.exit_status)
        return
    _print(sites, result)
    if has_failed:
        raise RunError("every message to the sites failed", hint="see the errors above")


def _as_dict(directory: Path, sites: int, result: AppResult) -> dict[str, Any]:
    return {
        "app": str(directory),
        "sites": sites,
        "seconds": round(result.seconds, 3),
        "answered": result.answered,
        "errors": {str(partition): list(reasons) for partition, reasons in sorted(result.errors.items())},
        "metrics": result.metrics,
    }


def _print(sites: int, result: AppResult) -> None:
    failed = sum(map(len, result.errors.values()))
    facts = [("sites", str(sites)), ("seconds", f"{result.seconds:.3g}")]
    if result.answered:
        facts.insert(1, ("messages", f"{result.answered} answered, {failed} of them with an error"))
    numbers = {name: value for name, value in result.metrics.items() if isinstance(value, int | float)}
    console.print_table(["", ""], [*facts, *((name, f"{value:.6g}") for name, value in numbers.items())])
    for partition, reasons in sorted(result.errors.items())[:MAX_WARNINGS]:
        console.say(f"warning: partition {partition} returned {len(reasons)} error replies: {reasons[0]}")
    if len(result.errors) > MAX_WARNINGS:
        console.say(f"and {len(result.errors) - MAX_WARNINGS} more partitions")
