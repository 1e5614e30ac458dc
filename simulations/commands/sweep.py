"""``fl sim sweep``: run a hyperparameter sweep, with one journal per variant and seed, and compare the results."""

from __future__ import annotations

import contextlib
import dataclasses
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fl import console
from fl.commands._options import AsJson
from fl.errors import ConfigError, FLError, JournalError, UnreachableError
from simulations.commands._options import Overrides, Source
from simulations.commands.ray_options import RayAddress, RayGpus, ray_arguments, ray_options, ray_output

if TYPE_CHECKING:
    from simulations.commands.sweep_pool import Failed, Run
    from simulations.engine.ray.connection import RayOptions
    from simulations.outcome import Outcome
    from simulations.scenario import Variant


class SweepError(FLError):
    """Some runs of a sweep failed; the others completed."""


def sweep(
    what: Source,
    out: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Parent directory of the journals. [dim]default: runs/<time>-<name>-sweep[/]"),
    ] = None,
    jobs: Annotated[
        int | None,
        typer.Option(
            min=1, help="Number of parallel runs. [dim]default: one per CPU core, or as many as fit on Ray[/]"
        ),
    ] = None,
    seeds: Annotated[
        str | None, typer.Option(metavar="SEEDS", help="Override the file's seeds: 1,2,3 or 1-10.")
    ] = None,
    options: Overrides = None,
    as_json: AsJson = False,
    ray_address: RayAddress = None,
    ray_gpus: RayGpus = None,
) -> None:
    """Run a hyperparameter sweep and compare its variants.

    Runs every variant with every seed. Completed runs in --out are skipped and unfinished ones are resumed. If a run
    fails, the others continue and the command exits with status 1.
    """
    from fl.system.files import timestamped_path
    from simulations.commands import sources

    ray = ray_options(ray_address, ray_gpus)
    source = sources.find(what)
    changes = sources.settings(options or [])
    if seeds is not None:
        changes["sweep.seeds"] = parse_seeds(seeds)
    scenario = source.scenario.changed(changes).with_resolved_paths(source.directory) if changes else source.scenario
    if not scenario.sweep:
        raise ConfigError(
            f"{what} has nothing to sweep", hint='pass --seeds 1,2,3, or add a [sweep] table with "key" = [values]'
        )
    swept = [*scenario.sweep.axes, *(["run.seed"] if scenario.sweep.seeds else [])]
    for key in changes:
        if any(f"{key}.".startswith(f"{axis}.") for axis in swept):
            console.warn(f"--set {key} has no effect: the sweep sets this key; change [sweep] instead")
    directory = out or timestamped_path(sources.RUNS, f"{scenario.config.run.name}-sweep")
    command = ["fl", "sim", "sweep", what, "--out", str(directory), *(["--seeds", seeds] if seeds is not None else [])]
    command += [word for option in options or [] for word in ("--set", option)]
    command += ray_arguments(ray)
    variants = scenario.variants()
    try:
        results = run_variants(variants, directory, source.directory, jobs=jobs, ray=ray, quiet=as_json)
    except (KeyboardInterrupt, UnreachableError) as err:
        if isinstance(err, KeyboardInterrupt) or directory.exists():
            console.say(f"to resume: {shlex.join(command)}")
        raise
    _report_results(variants, results, directory, shlex.join(command), as_json=as_json)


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
    from simulations._effects import privacy_note
    from simulations.commands import sources

    results = _complete(variants, directory, search_path)
    runs = {variant.name: _run(variant, directory, search_path) for variant in variants if variant.name not in results}
    if results and not quiet:
        console.say(f"{len(results)} of {len(variants)} runs are already complete")
    for note in () if quiet else filter(None, dict.fromkeys(privacy_note(variant.scenario) for variant in variants)):
        console.say(f"note: {note}")
    sources.warn_about_scaling(run.scenario for run in runs.values())
    if ray is None:  # otherwise with the first journal, so that a wrong address leaves nothing behind
        directory.mkdir(parents=True, exist_ok=True)
    return results | _execute_with_progress(runs, jobs, ray, quiet=quiet)


def parse_seeds(text: str) -> list[int]:
    """Parse the value of ``--seeds``.

    Raises:
        ConfigError: If it is not a list of integers and ranges.

    Example:
        >>> parse_seeds("1-3,7")
        [1, 2, 3, 7]
    """
    found: list[int] = []
    for piece in text.split(","):
        match = re.fullmatch(r"\s*(\d+)(?:-(\d+))?\s*", piece)
        if match is None or int(match[1]) > int(match[2] or match[1]):
            raise ConfigError(f"cannot read the seeds {text!r}", hint="--seeds 1,2,3 or --seeds 1-10")
        found += range(int(match[1]), int(match[2] or match[1]) + 1)
    return found


def _complete(variants: Sequence[Variant], directory: Path, search_path: Path) -> dict[str, Outcome | Failed]:
    """Return the outcomes of the runs that have already completed, with a warning in those that are stale.

    Raises:
        JournalError: If the directory contains something other than this sweep.
    """
    from fl.journal.event_log import EVENTS, load_state
    from simulations import _effects
    from simulations._inputs import Inputs
    from simulations.commands import sources
    from simulations.engine.worker_spec import create_task
    from simulations.outcome import Outcome
    from simulations.scenario import Scenario

    if directory.exists() and not directory.is_dir():
        raise JournalError(f"{directory} is not a directory", hint="pass a new directory to --out")
    found: dict[str, Outcome | Failed] = {}
    for variant in variants:
        place = directory / variant.name
        if not (place / EVENTS).exists():
            if place.exists() and any(place.iterdir()):
                raise JournalError(f"{place} is neither empty nor a journal", hint="pass a new directory to --out")
            continue
        if different := sources.differences(Scenario.from_journal(place), variant.scenario):
            raise JournalError(
                f"the run in {place} was started with a different [{different[0]}] table",
                hint="pass a new directory to --out",
            )
        state = load_state(place)
        if state.status == "completed":
            task = create_task(variant.scenario.config, search_path)
            stale = Inputs.of(variant.scenario, task, search_path).changes(place)
            settings = _effects.warnings(variant.scenario, task, is_on_ray=True)  # for journals of earlier releases
            state.warnings = list(dict.fromkeys([*stale, *state.warnings, *settings]))
            found[variant.name] = Outcome.of(place, state, variant.scenario)
    return found


def _run(variant: Variant, directory: Path, search_path: Path) -> Run:
    """Return the run for a variant. A run that has already started keeps its original scenario."""
    from fl.journal.event_log import EVENTS
    from simulations.commands.sweep_pool import Run
    from simulations.scenario import Scenario

    place = directory / variant.name
    scenario = Scenario.from_journal(place) if (place / EVENTS).exists() else variant.scenario
    return Run(scenario, place, search_path)


def _execute_with_progress(
    runs: Mapping[str, Run], jobs: int | None, ray: RayOptions | None, *, quiet: bool
) -> dict[str, Outcome | Failed]:
    """Execute the runs with progress output, and return their results by name."""
    from fl.system.portable import cpu_count
    from simulations.commands.sweep_pool import execute_runs
    from simulations.commands.sweep_progress import show_progress
    from simulations.run import Progress

    names, results = list(runs), {}
    rounds = {name: run.scenario.config.run.rounds * run.scenario.config.kind.has_rounds for name, run in runs.items()}
    if ray:
        from simulations.commands.sweep_ray import execute_runs_on_ray

        events = execute_runs_on_ray([*runs.values()], ray, jobs)
    else:
        events = execute_runs([*runs.values()], jobs or cpu_count())
    with ray_output(ray, quiet=quiet), show_progress(rounds, quiet=quiet) as show, contextlib.closing(events):
        for place, event in events:
            if not isinstance(event, Progress):
                results[names[place]] = event
            show(names[place], event)
    return results


def _report_results(
    variants: Sequence[Variant],
    results: Mapping[str, Outcome | Failed],
    directory: Path,
    command: str,
    *,
    as_json: bool,
) -> None:
    """Print the sweep's results, and fail if a run failed or missed an expectation.

    Raises:
        SweepError: If some runs failed.
        ExpectationError: If some runs miss what the scenario expects.
    """
    from fl.report.formatting import names, plural, undefined_phrases
    from fl.report.summary import MAX_MESSAGES, group_by_message
    from simulations.commands.sweep_pool import Failed
    from simulations.outcome import ExpectationError

    failed = [variant.name for variant in variants if isinstance(results[variant.name], Failed)]
    missed = [
        f"{name}: {expected}"
        for name, outcome in results.items()
        if not isinstance(outcome, Failed)
        for expected in outcome.expected
        if not expected.is_met
    ]
    if as_json:
        console.print_json(
            {"directory": str(directory), "runs": [_as_dict(variant, results[variant.name]) for variant in variants]}
        )
        if failed or missed:
            raise typer.Exit(SweepError.exit_status)
        return
    if len(failed) < len(variants):
        from simulations.report import analyses
        from simulations.report.comparison import compare
        from simulations.report.concerns import _direction, _personalised
        from simulations.report.find import find
        from simulations.report.tables import comparison_table

        # In the order of `fl sim compare`, regardless of which run finished first.
        journals = sorted(outcome.directory for outcome in results.values() if not isinstance(outcome, Failed))
        found = find(journals)
        if are_analyses := analyses.are_analyses(found.trials):
            console.print_text(analyses.as_text(analyses.fitted(found.trials), console.out.width))
        else:
            table = comparison_table(comparison := compare(found))
            console.print_table(table.columns, table.rows)
            for concern in (*_personalised(comparison), *_direction(comparison)):
                console.say(f"note: {concern.what}: {concern.why}")
        warnings = {
            name: [*outcome.summary.warning_lines(), *undefined_phrases(outcome.summary.undefined)]
            for name, outcome in results.items()
            if not isinstance(outcome, Failed)
        }
        for group in group_by_message(warnings)[:MAX_MESSAGES]:
            runs = "all runs" if len(group.sites) == len(warnings) else names(group.sites, 2)
            console.warn(f"{runs}: {group.message}")
        quoted = shlex.quote(str(directory))
        more = f"fl report {quoted}/RUN" if are_analyses else f"fl sim report {quoted}"
        console.say(f"for details: fl sim compare {quoted}, or {more}")
    for line in missed:
        console.say(f"missed: {line}")
    if failed:
        raise SweepError(
            f"{len(failed)} of {len(variants)} runs failed: {', '.join(failed)}", hint=f"to retry them: {command}"
        )
    if missed:
        raise ExpectationError(f"{plural(len(missed), 'expectation is', 'expectations are')} not met")


def _as_dict(variant: Variant, results: Outcome | Failed) -> dict[str, Any]:
    from simulations.outcome import Outcome

    about = {"name": variant.name, "label": variant.label, "settings": dict(variant.settings), "seed": variant.seed}
    if isinstance(results, Outcome):
        return {**about, **results.as_dict()}
    return {
        **about,
        "status": "failed",
        **{f"error_{key}": value for key, value in dataclasses.asdict(results).items()},
    }
