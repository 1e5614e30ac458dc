"""``fl sim baselines``: compare a federation with each site alone and with the pooled data."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsCsv, AsJson, Overrides
from fl.config import unknown
from fl.errors import ConfigError
from fl.report.formatting import names, plural
from fl.system.files import timestamped_path
from fl.system.gpu import nvml_check
from simulations import sources
from simulations.commands.options import Source
from simulations.commands.ray_options import RayAddress, RayGpus, ray_options
from simulations.commands.sweep import SweepError, parse_seeds

if TYPE_CHECKING:
    from simulations.baselines.results import Baselines

MAX_SITES = 8
"""With more sites, the terminal shows only the totals."""

MAX_WARNINGS = 10


@nvml_check.enabled()
def baselines(
    what: Source,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Directory of reports and journals. [dim]default: runs/<time>-<name>-baselines[/]"
        ),
    ] = None,
    seeds: Annotated[
        str | None, typer.Option(metavar="SEEDS", help="1,2,3 or 1-10. [dim]default: sweep.seeds, else five[/]")
    ] = None,
    folds: Annotated[
        int | None, typer.Option(min=2, help="Cross-validate with this number of folds; the test set is not used.")
    ] = None,
    leave_one_site_out: Annotated[
        bool, typer.Option("--leave-one-site-out", help="Test at each site with models that used none of its data.")
    ] = False,
    arms: Annotated[str, typer.Option(metavar="ARMS", help="The arms to train.")] = "federated,pooled,local",
    metric: Annotated[
        str | None, typer.Option(help="Metric to show by site. [dim]default: the run file's first, else accuracy[/]")
    ] = None,
    options: Overrides = None,
    baseline_options: Annotated[
        list[str] | None,
        typer.Option(
            "--baseline-set", metavar="KEY=VALUE", help="Override a training key in the local and pooled arms only."
        ),
    ] = None,
    jobs: Annotated[
        int | None, typer.Option(min=1, help="Number of parallel runs. [dim]default: one per CPU core[/]")
    ] = None,
    ray_address: RayAddress = None,
    ray_gpus: RayGpus = None,
    as_csv: AsCsv = False,
    as_json: AsJson = False,
) -> None:
    """Compare local, federated and pooled training.

    Trains each site alone, the federation and the pooled data with every seed, and tests them on the same examples.
    Completed runs in --out are skipped and unfinished ones are resumed. If a run fails, its arm is not reported and
    the command exits with status 1.
    """
    from simulations.baselines import report
    from simulations.baselines.run import compare_baselines

    if as_csv and as_json:
        raise ConfigError("--csv and --json both write to standard output", hint="choose one")
    source, changes = sources.find(what), sources.settings(options or [])
    scenario = source.scenario.changed(changes).with_resolved_paths(source.directory) if changes else source.scenario
    directory = out or timestamped_path(sources.RUNS, f"{scenario.config.run.name}-baselines")
    again = f"repeat the command with --out {shlex.quote(str(directory))}"
    try:
        result = compare_baselines(
            scenario,
            directory,
            seeds=None if seeds is None else parse_seeds(seeds),
            folds=folds,
            leave_one_site_out=leave_one_site_out,
            arms=[arm.strip() for arm in arms.split(",")],
            baseline_settings=sources.settings(baseline_options or []),
            metric=metric,
            search_path=source.directory,
            jobs=jobs,
            ray=ray_options(ray_address, ray_gpus),
            quiet=as_json,
        )
    except KeyboardInterrupt:
        console.say(f"to resume: {again}")
        raise
    if as_json:
        console.print_json(result.as_dict())
        raise typer.Exit(SweepError.exit_status if result.failed else 0)
    if metric and result.arms and metric not in result.metrics:
        error = unknown("metric", metric, result.metrics)  # known only now, because a task reports its own
        console.warn(f"{error.message}; {error.hint}")
    if as_csv:
        sys.stdout.write(report.as_csv(result))
    elif result.arms:
        _print(result, report.first_metric(result, scenario, metric))
    for note in result.notes:
        console.say(note)
    for warning in result.warnings[:MAX_WARNINGS]:
        console.warn(warning)
    console.say(f"report: {directory / report.PAGE}")
    if result.failed:
        cause = next(iter(result.failed.values()))
        raise SweepError(
            f"{plural(len(result.failed), 'run')} failed: {names(list(result.failed), 3)}; the first: {cause}",
            hint=f"to retry, {again}",
        )


def _print(result: Baselines, metric: str) -> None:
    from simulations.baselines import report

    for table in (
        report.metric_table(result, metric, max_sites=MAX_SITES),
        report.difference_table(result, metric, max_sites=MAX_SITES),
        report.overview_table(result),
    ):
        if table.rows:
            console.print_table(table.columns, table.rows)
            console.out.print()
