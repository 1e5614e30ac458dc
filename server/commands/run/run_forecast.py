"""``fl run forecast`` prints the forecast for a run file, and ``fl run backtest`` checks earlier forecasts."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson, Overrides
from fl.commands.output import print_result
from fl.config.names import printable
from fl.errors import ConfigError
from fl.report.costing import describe as describe_cost
from fl.report.formatting import energy, seconds, size
from fl.system.files import check_exists
from fl.system.text import counted
from server.commands.connect import Dataset, Project
from server.commands.options import Centre, Labels, connected

if TYPE_CHECKING:
    from server.views.forecast.result import Backtest, Estimate, Forecast, LimitingSite

CAUSES = {"slow": "slow", "dropouts": "dropouts", "training_window": "training window", "budget": "daily budget"}
MAX_OUTCOMES_SHOWN = 20


@connected
def forecast(
    file: Annotated[Path | None, typer.Argument(metavar="FILE.toml", help="A run file.")] = None,
    project: Project = None,
    sites: Labels = None,
    at: Annotated[
        str | None, typer.Option(metavar="TIME", help="Start: 22:30, or 2026-01-31T22:30, local time.")
    ] = None,
    dataset: Dataset = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    *,
    overrides: Overrides = None,
) -> None:
    """Estimate a run's duration, traffic, energy and cost.

    The estimate comes from earlier runs of the same task. Without any, there is none.
    """
    if file is None:
        raise ConfigError("a run file is needed", hint="fl run forecast run.toml")
    check_exists(file)
    if file.is_dir():
        raise ConfigError(
            f"{file} is a directory, and a Flower app cannot be forecast", hint="fl run forecast run.toml"
        )
    from server import journals
    from server.commands.run import run_client, run_submission

    config = journals.read_run_file(file, for_centre=True, is_local=centre.is_local_federation, overrides=overrides)
    tables = journals.with_study(config, dataset, None).to_dict()
    labels, start_s = run_submission.parse_labels(sites or []), run_submission.parse_start_time(at) if at else 0.0
    with centre.client() as client:
        found = client.forecast(config=tables, project=project or "", sites=labels, start_s=start_s)
    print_result(run_client.as_plain(found), lambda: _print_forecast(found), as_json=as_json)


@connected
def backtest(project: Project = None, centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """Compare earlier forecasts with the runs' actual durations."""
    from server.commands.run import run_client

    with centre.client() as client:
        tested = client.backtest(project=project or "")
    print_result(run_client.as_plain(tested), lambda: _print_backtest(tested), as_json=as_json)


def _print_forecast(found: Forecast) -> None:
    from server.commands.run.run_tables import format_time

    if (estimate := found.estimate) is None:
        rows = [("no forecast", found.reason)]
    else:
        up, down = size(estimate.up_bytes), size(estimate.down_bytes)
        rows = [
            ("duration", _duration(estimate)),
            ("completes", f"{format_time(found.start_s + estimate.duration_s)}, if it does not wait in the queue"),
            ("traffic", f"{size(estimate.up_bytes + estimate.down_bytes)}: {down} to sites, {up} from them"),
            ("energy", _energy(estimate, found.num_sites)),
            ("cost", _cost(estimate)),
            *(("" if index else "limited by", _limit(it)) for index, it in enumerate(estimate.limiting_sites)),
            ("based on", f"{counted(len(found.based_on), 'earlier run')}, for {counted(found.num_sites, 'site')}"),
            *(("note", note) for note in found.notes),
        ]
    console.print_table(["", ""], [(name, printable(text)) for name, text in rows], prose=True)


def _duration(estimate: Estimate) -> str:
    if estimate.is_lower_bound:
        return f"about {seconds(estimate.duration_s)} or more; see the notes"
    return f"{seconds(estimate.duration_s)} (80 % interval: {seconds(estimate.low_s)} to {seconds(estimate.high_s)})"


def _energy(estimate: Estimate, num_sites: int) -> str:
    if estimate.energy_j is None:
        return "not measured"
    return f"{energy(estimate.energy_j)}, measured at {estimate.energy_sites} of {counted(num_sites, 'site')}"


def _cost(estimate: Estimate) -> str:
    text = describe_cost(estimate.cost, estimate.currency, estimate.cost_note)
    return text or "unknown: server.toml has no [prices]"


def _limit(site: LimitingSite) -> str:
    effects = [f"adds {seconds(site.delay_s)}"] if site.delay_s else []
    effects += [f"misses {counted(round(site.missed_rounds), 'round')}"] if round(site.missed_rounds) else []
    return f"{site.site} ({CAUSES.get(site.cause, site.cause)}): {', '.join(effects)}"


def _print_backtest(tested: Backtest) -> None:
    if tested.median_error is None:
        facts = [("median error", "unknown: no completed run has a forecast to compare yet")]
    else:
        rows = [
            (
                it.run,
                seconds(it.forecast_s),
                "lower bound" if it.is_lower_bound else f"{seconds(it.low_s)} to {seconds(it.high_s)}",
                seconds(it.actual_s),
                f"{100 * it.error:+.0f} %",
            )
            for it in tested.outcomes[:MAX_OUTCOMES_SHOWN]
        ]
        console.print_table(["run", "forecast", "80 % interval", "actual", "error"], rows)
        facts = [
            ("median error", f"{100 * tested.median_error:.0f} %"),
            ("within the interval", f"{tested.num_within_interval} of {counted(len(tested.outcomes), 'run')}"),
        ]
    if tested.num_without_estimate:
        facts.append(("not compared", f"{counted(tested.num_without_estimate, 'run')} without an estimate"))
    if tested.num_interrupted:
        facts.append(("not compared", f"{counted(tested.num_interrupted, 'run')} paused, restarted or ended early"))
    console.print_table(["", ""], facts)
