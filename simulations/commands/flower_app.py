"""``fl sim run APP``: simulate a Flower app and print a summary of the result."""

from __future__ import annotations

import contextlib
import shlex
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from fl import console
from fl.errors import JournalError, RunError
from fl.journal.checkpoint import MODEL
from fl.journal.event_log import EVENTS
from fl.system.files import timestamped_path
from fl.system.machine.portable import cpu_count
from fl.system.text import counted
from simulations.outcome import Outcome
from simulations.sources import RUNS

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
    node_config: Mapping[str, Any] | None = None,
    out: Path | None = None,
    ray_address: str | None = None,
    ray_gpus: float | None = None,
) -> None:
    """Run an app and print the result. With ``--json``, the app's own output goes to stderr.

    The journal is created in ``out``, or under ``runs``. Flower's Ray backend records none.

    Raises:
        FLError: As ``simulate_app`` does.
        RunError: If every reply was an error.
    """
    from simulations.app import simulate_app

    sites = sites or SITES
    journal = out if backend == "ray" else _destination(directory, out)
    _warn_if_not_deployable(directory)
    redirect = contextlib.redirect_stdout(sys.stderr) if as_json else contextlib.nullcontext()
    with redirect, _naming_retained_model(journal):
        result = simulate_app(
            directory,
            sites=sites,
            run_config=run_config,
            workers=workers or min(sites, cpu_count()),
            seed=seed or 0,
            backend=backend,
            node_config=node_config,
            journal=journal,
            ray_address=ray_address,
            ray_gpus=ray_gpus,
        )
    failed = sum(map(len, result.errors.values()))
    has_failed = 0 < failed == result.answered
    site_log = _site_log(journal)
    outcome = None if journal is None else Outcome.of_app(journal)
    if as_json:
        recorded = {} if outcome is None else outcome.as_dict()
        console.print_json(recorded | _as_dict(directory, sites, result) | {"sites_log": site_log and str(site_log)})
        if has_failed:
            raise typer.Exit(RunError.exit_status)
        return
    _print(sites, result, outcome, site_log)
    if has_failed:
        hint = f"the tracebacks are above, and in {site_log}" if site_log else "see the errors above"
        raise RunError("every message to the sites failed", hint=hint)


@contextlib.contextmanager
def _naming_retained_model(journal: Path | None) -> Iterator[None]:
    """Print where the model is if the app fails, or is interrupted, after one was stored."""
    try:
        yield
    except (RunError, KeyboardInterrupt):
        for path in journal.glob(f"rounds/*/{MODEL}") if journal else ():
            console.say(f"the run did not complete, but its model is in {path}")
        raise


def _warn_if_not_deployable(directory: Path) -> None:
    """Warn about what only building a bundle checks, such as the app's name and its licence file."""
    from fl.flower.wire import bundles
    from simulations.engine.flower import project

    project.read(directory.resolve())
    try:
        bundles.pack_directory(directory)
    except (ValueError, OSError) as err:
        console.warn(f"the app can be simulated, but not deployed: {err}")


def _destination(directory: Path, out: Path | None) -> Path:
    """Return the directory of the new journal.

    Raises:
        JournalError: If ``out`` is not empty.
    """
    from simulations.engine.flower import project

    if out is None:
        return timestamped_path(RUNS, project.read(directory.resolve())[0].name.rpartition("/")[2])
    if (out / EVENTS).exists():
        raise JournalError(
            f"{out} already contains a run, and a simulated Flower app cannot be resumed",
            hint=f"pass a new directory to --out; fl run report {shlex.quote(str(out))} shows that run",
        )
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise JournalError(f"{out} is not an empty directory", hint="pass a new directory to --out")
    return out


def _site_log(journal: Path | None) -> Path | None:
    """Return the file with the ClientApps' tracebacks, if any of them raised."""
    from simulations.engine.flower.site_log import NAME

    return journal / NAME if journal and (journal / NAME).exists() else None


def _as_dict(directory: Path, sites: int, result: AppResult) -> dict[str, Any]:
    return {
        "app": str(directory),
        "sites": sites,
        "seconds": round(result.seconds, 3),
        "answered": result.answered,
        "errors": {str(partition): list(reasons) for partition, reasons in sorted(result.errors.items())},
        "metrics": result.metrics,
    }


def _print(sites: int, result: AppResult, outcome: Outcome | None, site_log: Path | None) -> None:
    failed = sum(map(len, result.errors.values()))
    facts = [("sites", str(sites)), ("seconds", f"{result.seconds:.3g}")]
    if result.answered:
        facts.insert(1, ("messages", f"{result.answered} answered, {failed} of them with an error"))
    if outcome:
        facts += [(outcome.label(name), f"{value:.6g}") for name, value in outcome.figures.items()]
    facts += [(name, f"{value:.6g}") for name, value in result.metrics.items() if isinstance(value, int | float)]
    if outcome:
        facts += [("model", str(path)) for path in outcome.directory.glob(f"rounds/*/{MODEL}")]  # only the final one
        facts.append(("journal", str(outcome.directory)))
    if site_log:
        facts.append(("sites' log", str(site_log)))
    console.print_table(["", ""], facts)
    for warning in outcome.summary.run_warnings if outcome else ():
        console.warn(warning)
    for partition, reasons in sorted(result.errors.items())[:MAX_WARNINGS]:
        console.say(f"warning: partition {partition} returned {len(reasons)} error replies: {reasons[0]}")
    if len(result.errors) > MAX_WARNINGS:
        console.say(f"and {counted(len(result.errors) - MAX_WARNINGS, 'more partition')}")
