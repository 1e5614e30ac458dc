"""Run or resume the variants of a scenario in parallel, for ``fl sim sweep`` and ``compare_baselines``."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from fl import console
from fl.errors import JournalError
from fl.journal.event_log import EVENTS, load_state
from fl.system.machine.portable import cpu_count
from simulations import effects, sources
from simulations.engine.ray.connection import RayOptions, ray_output
from simulations.engine.worker_spec import create_task
from simulations.inputs import Inputs
from simulations.outcome import Outcome
from simulations.progress_line import Progress
from simulations.scenario import Scenario, Variant
from simulations.sweep.pool import Failed, Run, execute_runs
from simulations.sweep.progress import show_progress


def run_variants(
    variants: Sequence[Variant],
    directory: Path,
    search_path: Path,
    *,
    jobs: int | None = None,
    ray: RayOptions | None = None,
    quiet: bool = False,
) -> dict[str, Outcome | Failed]:
    """Run or resume the variants that are not complete, and return the results of all by name.

    Args:
        variants: The runs.
        directory: Gets one journal per variant, named after it.
        search_path: The directory that is searched for a custom task's module.
        jobs: Number of parallel runs; by default one per CPU core, or as many as fit on the Ray cluster.
        ray: The cluster to use instead of this computer.
        quiet: Print no progress.

    Raises:
        JournalError: If the directory contains something other than these runs.
    """
    results = _complete(variants, directory, search_path)
    runs = {variant.name: _run(variant, directory, search_path) for variant in variants if variant.name not in results}
    if results and not quiet:
        console.say(f"{len(results)} of {len(variants)} runs are already complete")
    notes = (effects.privacy_note(variant.scenario) for variant in variants)
    for note in () if quiet else filter(None, dict.fromkeys(notes)):
        console.say(f"note: {note}")
    sources.warn_about_scaling(run.scenario for run in runs.values())
    if ray is None:  # otherwise with the first journal, so that a wrong address leaves nothing behind
        directory.mkdir(parents=True, exist_ok=True)
    return results | _execute_with_progress(runs, jobs, ray, quiet=quiet)


def _complete(variants: Sequence[Variant], directory: Path, search_path: Path) -> dict[str, Outcome | Failed]:
    """Return the outcomes of the runs that have already completed.

    Raises:
        JournalError: If the directory contains something other than this sweep, or its code or data has changed.
    """
    if directory.exists() and not directory.is_dir():
        raise JournalError(f"{directory} is not a directory", hint="pass a new directory to --out")
    found: dict[str, Outcome | Failed] = {}
    for variant in variants:
        place = directory / variant.name
        if not (place / EVENTS).exists():
            if place.exists() and any(place.iterdir()):
                raise JournalError(f"{place} is neither empty nor a journal", hint="pass a new directory to --out")
            continue
        if different := variant.scenario.differences(Scenario.from_journal(place)):
            raise JournalError(
                f"the run in {place} was started with a different [{different[0]}] table",
                hint="pass a new directory to --out",
            )
        state = load_state(place)
        if state.status == "completed":
            task = create_task(variant.scenario.run_config(), search_path)
            stale = Inputs.of(variant.scenario, task, search_path).check_journal(place)
            state.warnings = list(dict.fromkeys([*stale, *state.warnings]))
            found[variant.name] = Outcome.of(place, state, variant.scenario)
    return found


def _run(variant: Variant, directory: Path, search_path: Path) -> Run:
    """Return the run for a variant. A run that has already started keeps its original scenario."""
    place = directory / variant.name
    scenario = Scenario.from_journal(place) if (place / EVENTS).exists() else variant.scenario
    return Run(scenario, place, search_path)


def _execute_with_progress(
    runs: Mapping[str, Run], jobs: int | None, ray: RayOptions | None, *, quiet: bool
) -> dict[str, Outcome | Failed]:
    """Execute the runs with progress output, and return their results by name."""
    names, results = list(runs), {}
    rounds = {name: run.scenario.config.run.rounds * run.scenario.config.kind.has_rounds for name, run in runs.items()}
    if ray:
        from simulations.sweep.ray import execute_runs_on_ray

        events = execute_runs_on_ray([*runs.values()], ray, jobs)
    else:
        events = execute_runs([*runs.values()], jobs or cpu_count())
    with ray_output(ray, quiet=quiet), show_progress(rounds, quiet=quiet) as show, contextlib.closing(events):
        for place, event in events:
            if not isinstance(event, Progress):
                results[names[place]] = event
            show(names[place], event)
    return results
