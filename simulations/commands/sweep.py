"""``fl sim sweep``: run a hyperparameter sweep, with one journal per variant and seed, and compare the results."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from fl import console
from fl.commands.options import AsJson, Overrides
from fl.errors import ConfigError, FLError, UnreachableError
from fl.report.formatting import names, plural, undefined_phrases
from fl.report.summary import MAX_MESSAGES, group_by_message
from fl.runfile.sweep import parse_seeds as parse_seeds
from fl.system.files import timestamped_path
from fl.system.gpu import nvml_check
from simulations import effects, sources
from simulations.commands.options import Source
from simulations.commands.ray_options import RayAddress, RayGpus, ray_arguments, ray_options
from simulations.outcome import ExpectationError, Outcome
from simulations.scenario import Variant
from simulations.sweep import run_variants
from simulations.sweep.pool import Failed


class SweepError(FLError):
    """Some runs of a sweep failed; the others completed."""


@nvml_check.enabled()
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
    variants = [
        dataclasses.replace(variant, scenario=variant.scenario._with_converted_model())
        for variant in scenario.variants()
    ]
    effects.check_sweep(variants, source.directory, is_on_ray=bool(ray))
    try:
        results = run_variants(variants, directory, source.directory, jobs=jobs, ray=ray, quiet=as_json)
    except (KeyboardInterrupt, UnreachableError) as err:
        if isinstance(err, KeyboardInterrupt) or directory.exists():
            console.say(f"to resume: {shlex.join(command)}")
        raise
    _report_results(variants, results, directory, shlex.join(command), as_json=as_json)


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
    failed = [variant.name for variant in variants if isinstance(results[variant.name], Failed)]
    outcomes = {name: outcome for name, outcome in results.items() if not isinstance(outcome, Failed)}
    missed = [
        f"{name}: {bound}" for name, outcome in outcomes.items() for bound in outcome.expected if not bound.is_met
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
        from simulations.report.concerns import direction, personalised
        from simulations.report.find import find
        from simulations.report.tables import print_tables

        # In the order of `fl sim compare`, regardless of which run finished first.
        journals = sorted(outcome.directory for outcome in outcomes.values())
        found = find(journals)
        if are_analyses := analyses.are_analyses(found.trials):
            console.print_text(analyses.as_text(analyses.fitted(found.trials), console.out.width))
        else:
            comparison = compare(found)
            print_tables(comparison)
            for concern in (*personalised(comparison), *direction(comparison)):
                console.say(f"note: {concern.what}: {concern.why}")
        warnings = {
            name: [*outcome.summary.warning_lines(), *undefined_phrases(outcome.summary.undefined)]
            for name, outcome in outcomes.items()
        }
        for group in group_by_message(warnings)[:MAX_MESSAGES]:
            runs = "all runs" if len(group.sites) == len(warnings) else names(group.sites, 2)
            console.warn(f"{runs}: {group.message}")
        quoted = shlex.quote(str(directory))
        more = f"fl run report {quoted}/RUN" if are_analyses else f"fl sim report {quoted}"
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
    about = {"name": variant.name, "label": variant.label, "settings": dict(variant.settings), "seed": variant.seed}
    if isinstance(results, Outcome):
        return {**about, **results.as_dict()}
    return {
        **about,
        "status": "failed",
        **{f"error_{key}": value for key, value in dataclasses.asdict(results).items()},
    }
