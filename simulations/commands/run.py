"""``fl sim run``, which simulates a scenario, a journal or a Flower app, and ``fl sim list``."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import json
import math
import shlex
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config import to_dict
from fl.config.overrides import parse_overrides
from fl.errors import ConfigError, FLError
from fl.journal.app_run import AppRun
from fl.journal.event_log import EVENTS, load_state
from fl.report.summary import NewWarnings, group_by_message
from fl.system.files import check_exists
from fl.system.gpu import nvml_check
from fl.workflows.analytics import RESULT
from simulations import more_rounds, sources
from simulations import scenario as scenarios
from simulations.commands import check
from simulations.commands.options import scenario_names
from simulations.commands.ray_options import RayAddress, RayGpus, ray_arguments, ray_options
from simulations.engine.ray.connection import RayOptions, ray_output
from simulations.engine.task_errors import SiteError, one_line_errors
from simulations.journals import differs_only_in_rounds
from simulations.outcome import ExpectationError, Outcome
from simulations.progress import show_progress, without_site_warnings
from simulations.run import simulate
from simulations.scenario import Scenario, is_simulation


class Mode(enum.StrEnum):
    """Values of ``--mode``."""

    AUTO = "auto"
    SEQUENTIAL = "sequential"
    POOL = "pool"
    VECTORISED = "vectorised"


class Backend(enum.StrEnum):
    """Values of ``--backend``."""

    IN_PROCESS = "in-process"
    RAY = "ray"


@nvml_check.enabled()
def run(
    what: Annotated[
        str,
        typer.Argument(
            metavar="FILE|NAME|JOURNAL|APP",
            help="A scenario or run file, a built-in scenario's name, a run's journal, or a Flower app's directory.",
            autocompletion=scenario_names,
        ),
    ],
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Journal directory. [dim]default: runs/<time>-<name>[/]")
    ] = None,
    sites: Annotated[
        int | None,
        typer.Option("--num-sites", min=1, help="Number of sites (population.sites). [dim]default for an app: 10[/]"),
    ] = None,
    seed: Annotated[int | None, typer.Option(min=0, help="Override run.seed.")] = None,
    options: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="KEY=VALUE", help="Override a dotted key, or an app's run config key; repeatable."
        ),
    ] = None,
    mode: Annotated[Mode | None, typer.Option(help="Execution mode (engine.mode).")] = None,
    workers: Annotated[
        int | None,
        typer.Option(min=1, help="Local or Ray workers (engine.workers). [dim]default for an app: one per core[/]"),
    ] = None,
    backend: Annotated[
        Backend | None, typer.Option(help="Backend for a Flower app: built in, or Flower's own Ray backend.")
    ] = None,
    exact: Annotated[bool, typer.Option("--exact", help="Give results bit-identical to deployed sites.")] = False,
    resume: Annotated[
        bool, typer.Option("--resume/--fresh", help="Resume an unfinished run, or start a new one.")
    ] = True,
    as_json: AsJson = False,
    run_config: Annotated[
        list[str] | None,
        typer.Option(
            "-c", "--run-config", metavar="KEY=VALUE", help="Run config overrides or a TOML file, as for flwr run."
        ),
    ] = None,
    node_config: Annotated[
        str | None, typer.Option(metavar="KEY=VALUE…", help="Extra entries for an app's context.node_config.")
    ] = None,
    ray_address: RayAddress = None,
    ray_gpus: RayGpus = None,
    *,
    data: Annotated[
        Path | None, typer.Option(metavar="DIR", help="One directory or table per site (population.data).")
    ] = None,
    rounds: Annotated[
        int | None, typer.Option(min=1, help="Total rounds (run.rounds). A simulation's journal continues in place.")
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Validate a scenario or Flower app without running it.")
    ] = False,
) -> None:
    """Run a scenario or Flower app on simulated sites.

    Given a journal, resumes the run if it was interrupted. A completed run is repeated in a new directory and checked
    for a bit-identical model. A Flower app also gets a journal, but cannot be resumed.
    """
    changes = {**parse_overrides(run_config or []), **sources.settings(options or [])}
    if sources.is_app(what):
        others = {"--mode": mode, "--exact": exact or None, "--fresh": None if resume else True, "--data": data}
        others["--rounds"] = rounds is not None or None
        if wrong := [name for name, value in others.items() if value is not None]:
            raise ConfigError(f"{wrong[0]} is for scenarios, and {what} is a Flower app", hint=f"remove {wrong[0]}")
        if dry_run:
            console.print_runnable(what, check.check_app(Path(what), changes), as_json=as_json)
            return
        from simulations.commands.flower_app import run_app

        run_app(
            Path(what),
            changes,
            sites=sites,
            workers=workers,
            seed=seed,
            backend="ray" if backend is Backend.RAY or (backend is None and ray_address) else "in-process",
            as_json=as_json,
            node_config=parse_overrides([node_config]) if node_config else {},
            out=out,
            ray_address=ray_address,
            ray_gpus=ray_gpus,
        )
        return
    if not dry_run:
        more_rounds.recover(out or Path(what))
    source = sources.find(what)
    if backend is not None:
        raise ConfigError("--backend is for Flower apps", hint="--mode and --ray-address apply to scenarios")
    if node_config is not None:
        raise ConfigError("--node-config is for Flower apps", hint="--set task.KEY=VALUE sets an option of the task")
    ray = ray_options(ray_address, ray_gpus)
    has_sweep = source.scenario.sweep and Path(what).is_file()
    if not dry_run:  # a dry run checks every variant
        source = dataclasses.replace(source, scenario=source.scenario.unswept())
    engine = {"engine.mode": mode.value if mode else None, "engine.workers": workers}
    overrides = {"run.seed": seed, "run.rounds": rounds, "population.sites": sites, **engine}
    changes |= {key: value for key, value in overrides.items() if value is not None}
    if data is not None:
        check_exists(data)
        if not data.is_dir():
            raise ConfigError(f"--data: {data} is not a directory of sites", hint="task.path names a single dataset")
        replaced = (key for key in ("column", "examples", "label_alpha") if getattr(source.scenario.population, key))
        changes = {f"population.{key}": None for key in replaced} | changes | {"population.data": str(data.resolve())}
    if dry_run:
        changed = dataclasses.replace(source, scenario=source.scenario.changed(changes)) if changes else source
        console.print_runnable(what, check.check_scenario(changed), as_json=as_json)
        return
    scenario = source.scenario.changed(changes).with_resolved_paths(source.directory) if changes else source.scenario
    if rounds and resume and out is None and not source.is_deployed:
        out = source.journal
    may_continue = resume and out is not None and (out / EVENTS).exists() and not AppRun.load(out)
    if out and may_continue and differs_only_in_rounds(out, scenario.run_config()):
        directory = out
    else:
        directory = sources.destination(source, scenario, out, resume=resume)
    repeats = source.journal if directory != source.journal and not changes and source.is_complete else None
    exact = exact or (source.is_deployed and not changes)
    if has_sweep:
        console.say(f"note: [sweep] has no effect: this is a single run; use fl sim sweep {shlex.quote(what)}")
    sources.warn_about_scaling([scenario])
    outcome = execute(scenario, directory, search_path=source.directory, exact=exact, quiet=as_json, ray=ray)
    _report_outcome(outcome, repeats, as_json=as_json)


def list_scenarios(as_json: AsJson = False) -> None:
    """List the built-in scenarios and their expected results."""
    found = {name: scenarios.Scenario.from_file(path) for name, path in scenarios.shipped().items()}
    rows = [
        (name, shipped_scenario.scenario.teaches or shipped_scenario.scenario.title, _bounds(shipped_scenario))
        for name, shipped_scenario in found.items()
    ]
    facts = [{"name": name, **to_dict(shipped_scenario.scenario)} for name, shipped_scenario in found.items()]
    print_rows(facts, ["scenario", "demonstrates", "expected"], rows, as_json=as_json, prose=True)


def execute(
    scenario: Scenario,
    directory: Path,
    *,
    search_path: Path,
    exact: bool = False,
    quiet: bool = False,
    ray: RayOptions | None = None,
) -> Outcome:
    """Run or resume a scenario, and display its progress.

    Args:
        scenario: The scenario to simulate.
        directory: The journal directory.
        search_path: The directory that is searched for a custom task's module, which is copied into the journal.
        exact: As for ``simulate``.
        quiet: Print nothing.
        ray: The cluster that trains the sites, if any.

    Raises:
        FLError: As ``simulate`` does, after printing the command that resumes the run.
        KeyboardInterrupt: Likewise.
    """
    new_warnings = NewWarnings()
    try:
        with (
            sources.prepared_journal(scenario, directory, search_path=search_path),
            # Under differential privacy the warnings stay at the sites, so only their log has them.
            contextlib.nullcontext() if scenario.config.privacy else without_site_warnings(),
            ray_output(ray, quiet=quiet),
            show_progress(
                scenario.config.run.name,
                quiet=quiet,
                is_analysis=scenario.config.kind.step == "sum",
                new_warnings=new_warnings,
            ) as progress,
            one_line_errors(),
        ):
            state = simulate(
                scenario,
                directory,
                progress=progress,
                search_path=search_path,
                exact=exact,
                ray_address=ray.address if ray else None,
                ray_gpus=ray.gpus if ray else None,
            )
    except (KeyboardInterrupt, FLError) as err:
        if not quiet and (directory / EVENTS).exists():
            last = load_state(directory)
            for line in new_warnings.lines(group_by_message(last.data_warnings)):
                console.warn(line)
            has_faulty_code = not last.committed_rounds and isinstance(err.__cause__, SiteError)
            if last.status != "completed" and not has_faulty_code:
                console.say(f"to resume: fl sim run {shlex.join([str(directory), *ray_arguments(ray)])}")
        raise
    outcome = Outcome.of(directory, state, scenario)
    if not quiet:  # a stored run, a query and a run's final step have no progress output
        for line in new_warnings.lines(outcome.summary.data_warnings):
            console.warn(line)
    return outcome


def _report_outcome(outcome: Outcome, repeats: Path | None, *, as_json: bool) -> None:
    """Print the outcome, and fail if it does not meet the expectations.

    Args:
        outcome: The run's outcome.
        repeats: The journal of the completed run that this one repeats.
        as_json: Print JSON.

    Raises:
        ExpectationError: If an expectation is not met, or the repeated run has a different model.
    """
    is_same = repeats is None or load_state(repeats).model_digest == outcome.model_digest
    what = "model"
    if repeats is not None and (measured := load_state(repeats).measured) and measured.question == "analysis":
        results = (json.loads((it / RESULT).read_bytes()) for it in (repeats, outcome.directory))
        before, now = ([part["tables"] for part in it.get("parts", [it])] for it in results)
        is_same, what = is_same and before == now, "result"
    if as_json:
        repeated = {} if repeats is None else {"repeats": str(repeats), "same_model": is_same}
        console.print_json({**outcome.as_dict(), **repeated})
        outcome.summary.check_metrics(outcome.name, outcome.not_finite, as_json=True)
        is_acceptable = is_same or (repeats is not None and not is_simulation(repeats))
        if not is_acceptable or not all(expected.is_met for expected in outcome.expected):
            raise typer.Exit(ExpectationError.exit_status)
        return
    summary, is_query = outcome.summary, not (outcome.result or outcome.figures.get("rounds"))
    figures = [
        (outcome.label(name), f"{value:.6g}" if math.isfinite(value) else summary.format_metric(name, value))
        for name, value in outcome.final_figures.items()
        if not (is_query and name in ("rounds", "simulated_hours"))
    ]
    if outcome.result:
        console.print_text(str(outcome.result))
        console.say(f"for an HTML report: fl run report {shlex.quote(str(outcome.directory))}")
    else:
        rows = [*figures, *summary.rows(outcome.directory), ("journal", str(outcome.directory))]
        console.print_table(["", ""], rows)
        if summary.evidence:
            from fl.report.evidence import tables

            tables.print_evidence(summary.evidence)
    if is_query:
        console.say(f"for the whole result: fl run show {shlex.quote(str(outcome.directory))}")
    for warning in summary.failure_lines():
        console.warn(warning)
    for expected in outcome.expected:
        if expected.is_met:
            console.say(f"as expected: {expected.figure} {expected.bound}")
    if repeats is not None and is_same:
        console.say(f"the {what} is bit-identical to that of {repeats}")
    outcome.check()
    if repeats is not None and not is_same and not is_simulation(repeats):
        console.say(f"the model differs from the deployed run; see fl sim parity {shlex.quote(str(repeats))}")
    elif not is_same:
        raise ExpectationError(
            f"the {what} differs from that of {repeats}",
            hint=f"compare its environment.json with that in {outcome.directory}: version, CPU or engine may differ",
        )
    outcome.summary.check_metrics(outcome.name, outcome.not_finite, as_json=False)


def _bounds(scenario: Scenario) -> str:
    return ", ".join(f"{figure} {bound}" for figure, bound in scenario.scenario.expect.items())
