"""``fl run``: submit, follow, list, show, compare, export, pause, stop and resume runs.

The options are here, and ``run_submission`` and ``run_client`` implement most commands. They call the control plane,
locally or with ``--server``. Without a running one, ``list`` and ``show`` read the journals (``offline``).
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click
import typer

from fl import console
from fl.commands.options import AsJson, Overrides
from fl.commands.wheels.command import wheels
from fl.config.overrides import parse_overrides
from fl.config.run_kinds import CATEGORY_TITLES
from fl.errors import ConfigError, InputError
from fl.system.files import check_exists
from fl.system.machine import memory
from server.commands import completion, retention
from server.commands.connect import Dataset, Project, Purpose, choose_home
from server.commands.options import Centre, ConnectedGroup, Labels, UsedDataset, UsedSite
from server.commands.run import offline, run_forecast, sweep

if TYPE_CHECKING:
    from server.client import Client
    from server.commands.journal_runs import JournalRuns

app = ConnectedGroup(help="Submit, follow, list, compare, control and delete runs.", no_args_is_help=True)

FEDERATION = "@none/default"
"""The only federation of a SuperLink without Flower's enterprise edition."""

Reference = Annotated[
    str,
    typer.Argument(
        metavar="RUN", help="Name of a run, its journal, or its Flower run id.", autocompletion=completion.runs
    ),
]
Follow = Annotated[bool, typer.Option("--follow/--detach", help="Whether to wait until the run ends.")]


@app.command()
def start(
    file: Annotated[
        Path | None, typer.Argument(metavar="FILE.toml|DIR", help="A run file, or a Flower app's directory.")
    ] = None,
    app_directory: Annotated[Path | None, typer.Option("--app", metavar="DIR", help="The Flower app.")] = None,
    options: Annotated[
        list[str] | None,
        typer.Option(
            "-c",
            "--run-config",
            metavar="KEY=VALUE",
            help="Override of the app's run config, or a TOML file of overrides.",
        ),
    ] = None,
    federation: Annotated[
        str | None, typer.Option(metavar="ID", help="Flower federation; the open-source SuperLink has only one.")
    ] = None,
    project: Project = None,
    priority: Annotated[int, typer.Option(help="Higher starts first, within a project.")] = 0,
    sites: Labels = None,
    at: Annotated[
        str | None, typer.Option(metavar="TIME", help="Earliest start: 22:30, or 2026-01-31T22:30, local time.")
    ] = None,
    follow: Follow = True,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    dataset: Dataset = None,
    purpose: Purpose = None,
    tags: Annotated[
        list[str] | None, typer.Option("--tag", metavar="TAG", help="A tag for the run; repeatable.")
    ] = None,
    note: Annotated[str, typer.Option(metavar="TEXT", help="A note on the run. Sites do not receive it.")] = "",
    idempotency_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="Repeating the command with this key follows the same run.")
    ] = None,
    *,
    overrides: Overrides = None,
) -> None:
    """Submit a run file or a Flower app to the queue."""
    options = list(options or [])
    if (file is None) == (app_directory is None):
        raise ConfigError("a run file or --app is needed, and not both", hint="fl run start run.toml")
    if file is not None and file.suffix == ".toml" and not file.exists():
        hint = "-c changes the run config of a Flower app, not a run file" if options else None
        raise ConfigError(f"no such file: {file}", hint=hint)
    check_exists(file or app_directory)
    if file is not None and file.is_dir():
        app_directory = file
        file = None
    if file is not None and options:
        raise ConfigError("-c changes the run config of a Flower app", hint=f"use --set, or change {file} instead")
    if federation not in (None, FEDERATION):
        raise ConfigError(
            f"there is no federation {federation}", hint=f"omit --federation; the only one is {FEDERATION}"
        )
    memory.raise_gc_threshold()
    memory.skip_gc_at_exit()
    from fl.runfile import RunConfig, raw_tables
    from server import journals
    from server.commands import settings
    from server.commands.run import run_submission

    # Validate before connecting.
    config = None
    printed = []
    if file:
        loaded = RunConfig.from_file(file, overrides=raw_tables.settings(overrides or []))
        config = journals.prepare(loaded, file, for_centre=True, is_local=centre.is_local_federation)
        config = journals.with_study(config, dataset, purpose)
        printed = settings.review(loaded, file)
    else:
        options += overrides or []
    parse_overrides(options)
    with centre.client() as client:
        fields = {"project": project, "priority": priority, "tags": tags, "note": note}
        if app_directory:  # a run file's configuration already has both
            fields |= {"dataset": dataset, "purpose": purpose}
        submission = run_submission.submission(sites=sites or [], at=at, idempotency_key=idempotency_key, **fields)
        if app_directory is not None:
            name = run_submission.start_app(client, app_directory, options, submission=submission)
        else:
            assert file is not None
            assert config is not None
            name = run_submission.start(client, file, config, submission=submission)
        if follow or as_json:
            from server.commands.run import run_client  # only now, so that the run starts meanwhile

            run_client.follow(client, name, centre.journals, follow=follow, as_json=as_json, printed=printed)


@app.command()
def check(
    what: Annotated[Path, typer.Argument(metavar="FILE.toml|DIR", help="A run file, or a Flower app's directory.")],
    as_json: AsJson = False,
    *,
    overrides: Overrides = None,
    data: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Also rehearse the training on one site's data in this directory."),
    ] = None,
) -> None:
    """Validate a run file or a Flower app without running it.

    Exits with status 2 if it is invalid. With --data, it trains seven times on this computer, and warns if the task
    ignores the global model or the round's seed, keeps state of its own, or has unstable or overlapping sets.
    """
    from server.commands.run import run_check

    run_check.check(what, as_json=as_json, overrides=overrides or (), data=data)


@app.command()
def resume(
    reference: Annotated[
        str, typer.Argument(metavar="RUN", help="The run's name, or its journal.", autocompletion=completion.runs)
    ],
    follow: Follow = True,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    reset_missing_state: Annotated[
        bool,
        typer.Option(
            "--reset-missing-state",
            help="Let a site that lacks its state continue with an empty one, which changes the model.",
        ),
    ] = False,
    without: Annotated[
        list[str] | None,
        typer.Option("--without", metavar="SITE", help="After the last round, do not wait for this site; repeatable."),
    ] = None,
) -> None:
    """Resume a run from where it ended."""
    from server.commands.run import run_client

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        if without:
            client.continue_run_without(Path(reference).name, without)
        name = run_client.resume(client, Path(reference).name, reset_missing_state=reset_missing_state)
        run_client.follow(client, name, centre.journals, follow=follow, as_json=as_json)


@app.command()
def pause(reference: Reference, centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """Pause a run until fl run resume."""
    from server.commands.run import run_client

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        run_client.change(client, reference, "pause", as_json=as_json)


@app.command()
def stop(reference: Reference, centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """Stop a run; fl run resume continues it.

    A stopped run counts as finished, so retention and fl run delete can remove it. A paused run does not.
    """
    from server.commands.run import run_client

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        run_client.change(client, Path(reference).name, "stop", as_json=as_json)


@app.command("list")
def list_runs(
    state: Annotated[str, typer.Option(help="Filter: active, waiting, finished, or a state.")] = "",
    project: Annotated[str, typer.Option(help="Only runs of this project.")] = "",
    limit: Annotated[int, typer.Option(help="Maximum number of runs.")] = 50,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    category: Annotated[str, typer.Option(help=f"Filter: {', '.join(CATEGORY_TITLES)}.")] = "",
    tags: Annotated[
        list[str] | None, typer.Option("--tag", metavar="TAG", help="Only runs with this tag; repeatable.")
    ] = None,
    sort: Annotated[
        str, typer.Option(metavar="METRIC", help="Sort by a metric, such as accuracy or centre/loss.")
    ] = "",
    order: Annotated[str, typer.Option(help="asc or desc. [dim]default: the newest or best first[/]")] = "",
    metrics: Annotated[
        list[str] | None, typer.Option("--metric", metavar="METRIC", help="Add a column for a metric; repeatable.")
    ] = None,
    best: Annotated[bool, typer.Option("--best", help="Use each metric's best value instead of its last.")] = False,
    *,
    site: UsedSite = "",
    dataset: UsedDataset = "",
) -> None:
    """List runs, newest first or sorted by a metric.

    If the centre is not running, lists the runs that have a journal.
    """
    if limit < 1:
        raise InputError(f"--limit is {limit}, must be at least 1")
    where = choose_home(centre.home)
    filters: dict[str, Any] = {"state": state, "project": project, "limit": limit}
    with centre.optional_client() as client:
        if client is None:
            options = {"category": category, "tag": tags, "sort": sort, "order": order, "metric": metrics, "best": best}
            options |= {"site": site, "dataset": dataset}
            if option := next((name for name, value in options.items() if value), None):
                raise InputError(
                    f"--{option} needs the control plane, which is not running", hint="fl up, or fl server up"
                )
            if centre.home and not centre.home.exists():  # only a warning: scripts poll before fl up creates it
                console.warn(f"no such directory: {centre.home}")
            offline.list_runs(where, **filters, as_json=as_json)
            return
        from server.commands.run import run_list

        run_list.list_runs(
            client,
            centre.journals,
            **filters,
            as_json=as_json,
            category=category,
            tags=tags or [],
            sort=sort,
            order=order,
            best=best,
            metrics=metrics or [],
            site=site,
            dataset=dataset,
        )


@app.command()
def tag(
    reference: Reference,
    tags: Annotated[list[str] | None, typer.Argument(metavar="[TAG]…", help="Tags to add.")] = None,
    remove: Annotated[list[str] | None, typer.Option(metavar="TAG", help="A tag to remove; repeatable.")] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Show, add or remove a run's tags.

    The tag keep protects a run from the retention policy.
    """
    from server.commands.run import run_list

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        run_list.tag(client, Path(reference).name, tags or [], remove or [], as_json=as_json)


@app.command()
def note(
    reference: Reference,
    text: Annotated[str | None, typer.Argument(metavar="[TEXT]", help='The new note; "" removes it.')] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Show or replace a run's note."""
    from server.commands.run import run_list

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        run_list.note(client, Path(reference).name, text, as_json=as_json)


@app.command()
def show(reference: Reference, centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """Show a run's rounds, sites, metrics and usage, or its result."""
    where = choose_home(centre.home)
    is_local_journal = centre.is_remembered and offline.is_journal(reference)
    if is_local_journal or (centre.server is None and offline.is_simulation(reference)):
        offline.show(where, reference, as_json=as_json)
        return
    with centre.optional_client() as client:
        if client is None:
            check_exists(centre.home)
            offline.show(where, reference, as_json=as_json)
            return
        from server.commands.run import run_client

        folder = centre.journals
        local_runs = folder if centre.is_local_federation else None
        run_client.show(client, Path(reference).name, as_json=as_json, journals=folder, of_up=local_runs)


@app.command()
def log(
    reference: Reference,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream until the run ends.")] = False,
    centre: Centre = Centre(),
    timestamps: Annotated[bool, typer.Option("--timestamps", help="Start each line with its time in UTC.")] = False,
) -> None:
    """Print the log of a run's ServerApp.

    If the centre is not running, prints the stored log. With --verbose, includes HTTP requests to SuperLink.
    For a simulation, prints the events of its journal.
    """
    verbose = bool(click.get_current_context().find_root().params.get("verbose"))
    where, name = choose_home(centre.home), Path(reference).name
    has_runs = any((where / folder).is_dir() for folder in ("runs", "run-logs"))
    reads_paths = centre.journals is not None or centre.is_remembered
    if offline.is_simulation(reference) or (reads_paths and not has_runs and offline.is_journal(reference)):
        from server.commands.run.run_log import print_journal

        if follow:
            console.warn("--follow has no effect: the journal is read once")
        print_journal(Path(reference), timestamps=timestamps, everything=verbose)
        return
    with centre.optional_client() if has_runs else centre.client() as client:
        if client is None:
            from server.commands.run.run_log import print_stored

            print_stored(where, name, timestamps=timestamps, everything=verbose)
            return
        from server.commands.run import run_client

        run_client.log(client, name, follow=follow, everything=verbose, timestamps=timestamps)


@app.command("files")
def list_files(reference: Reference, centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """List the files that a Flower app's ServerApp wrote."""
    from server.commands.run import files

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        files.list_files(client, Path(reference).name, as_json=as_json)


@app.command("download")
def download_files(
    reference: Reference,
    paths: Annotated[
        list[str] | None, typer.Argument(metavar="[PATH]…", help="Files or directories of the run; default: all.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Destination. [dim]default: the run's name[/]")
    ] = None,
    force: Annotated[bool, typer.Option("--overwrite", help="Replace existing files.")] = False,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Download the files that a Flower app's ServerApp wrote."""
    from server.commands.run import files

    offline.refuse_simulation(reference, centre.journals)
    with centre.client() as client:
        files.download(client, Path(reference).name, paths or [], out, force=force, as_json=as_json)


@app.command()
def compare(
    references: Annotated[
        list[str],
        typer.Argument(metavar="RUN RUN …", help="Two to ten runs or journals.", autocompletion=completion.runs),
    ],
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Compare the settings, metrics and usage of runs."""
    from server.commands.run import run_client

    with _reader(references, centre) as (client, names):
        run_client.compare(client, names, as_json=as_json)


class Target(enum.StrEnum):
    """The values of ``--format``."""

    CSV = "csv"
    TENSORBOARD = "tensorboard"
    MLFLOW = "mlflow"
    REPORT = "report"


@app.command()
def export(
    references: Annotated[
        list[str],
        typer.Argument(metavar="RUN…", help="Names, numbers or journals of runs.", autocompletion=completion.runs),
    ],
    to: Annotated[Target, typer.Option("--format", help="Export format.")],
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE|DIR", help="Output path. [dim]default: runs.csv, tensorboard or report[/]"),
    ] = None,
    experiment: Annotated[str, typer.Option(help="MLflow experiment name.")] = "fedfleet",
    centre: Centre = Centre(),
    as_json: AsJson = False,
    table: Annotated[
        str | None, typer.Option(metavar="NAME", help="The table of an analysis, for csv. [dim]default: the first[/]")
    ] = None,
    *,
    labels: Annotated[
        Path | None, typer.Option("--labels-file", metavar="FILE.toml", help="File with a labels table, for report.")
    ] = None,
) -> None:
    """Export run metrics to CSV, TensorBoard or MLflow.

    For analyses, the CSV file has a table of their results, and report writes a folder with the HTML report, the
    tables and the figures; it also takes a run with intervals. Exporting again replaces the earlier export.
    """
    from server.commands.run import exports

    exports.check(to.value, out)
    if labels and to is not Target.REPORT:
        raise ConfigError("--labels-file only applies to --format report", hint="remove --labels-file")
    with _reader(references, centre) as (client, names):
        details = [client.run(name) for name in names]
        if exports.is_result_export(details, to.value, table):
            exports.write_results(client, details, table, out, as_json=as_json)
            return
        if to is Target.REPORT:
            exports.write_report(client, details, labels, out or Path("report"), as_json=as_json)
            return
        runs = [exports.fetch_run(client, detail) for detail in details]
    exports.write(runs, to.value, out, experiment, as_json=as_json)


@contextlib.contextmanager
def _reader(references: list[str], centre: Centre) -> Iterator[tuple[Client | JournalRuns, list[str]]]:
    """Yield the source of some runs, and their names in it: the centre, unless a run is given as a journal."""
    if any(offline.is_journal(reference) or "/" in reference for reference in references):
        from server.commands.journal_runs import opened

        with opened(references, centre.journals) as runs:
            yield runs, runs.names
    else:
        with centre.client() as client:
            yield client, references


app.command()(run_forecast.forecast)
app.command()(sweep.sweep)
app.command()(run_forecast.backtest)
app.command("delete")(retention.delete_runs)
app.command()(retention.retention)
app.command()(wheels)
