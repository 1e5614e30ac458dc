"""The commands that work without a federation: list, sign and train tasks, and validate a site's data."""

from __future__ import annotations

import dataclasses
import math
import shlex
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from fl import console
from fl.commands.options import AsJson, Encoding, PasswordFile
from fl.config import load
from fl.config.task_specs import spec_of
from fl.config.toml import read_toml
from fl.data import data_warnings
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError, TaskError
from fl.metrics import not_finite, pooled
from fl.queries.evaluation import SelfEvaluating
from fl.report import formatting
from fl.runfile import RunConfig, options, raw_tables
from fl.system import user_packages
from fl.system.files import check_exists
from fl.system.files.encodings import check_encoding
from fl.system.text import counted
from fl.tasks import Site, Task, TrainingConfig, available, create, hub
from fl.tasks.data.summary import DataSummary, check_data
from fl.tasks.interface.site import use_site
from fl.tasks.registry.naming import site_names
from fl.tasks.trainer.loop import CentralResult, centralised
from fl.tasks.user_code.outline import of_task

EPOCHS = 10
"""The default of ``--epochs``. ``training.epochs`` of a run file is not used, because it applies per round."""

MAX_CHECKED_SITES = 100
"""How many sites of a scenario ``fl data inspect`` reads."""

SIMULATION_TABLES = raw_tables.SIMULATION_TABLES
"""The tables that a scenario adds to a run file. ``fl data inspect`` reads only the natural sites from them."""
_Data = Annotated[Path | None, typer.Option(help="A site's data directory, or its only file.")]


def list_tasks(as_json: AsJson = False) -> None:
    """List the built-in tasks."""
    tasks = available()
    if as_json:
        console.print_json(tasks)
        return
    console.print_table(["task", "description"], tasks.items())
    console.say("Refer to a custom task as my_module:MyTask; see docs/how-to/write-a-task.md")


def train(
    task: Annotated[str, typer.Argument(help="A task's name, my_module:MyTask, or a run file (.toml).")],
    epochs: Annotated[int, typer.Option(min=1, help="Number of epochs.")] = EPOCHS,
    data: _Data = None,
    seed: Annotated[int, typer.Option(min=0, help="Random seed.")] = 1,
    device: Annotated[str | None, typer.Option(help="cuda, xpu, mps or cpu; default: the first available.")] = None,
    as_json: AsJson = False,
    encoding: Encoding = None,
) -> None:
    """Train and evaluate a task locally, without a federation.

    Use it to check a task before a federated run. fl sim baselines compares local, federated and pooled training.
    """
    task_instance, training, local = _read(task, encoding)
    if isinstance(task_instance, SelfEvaluating):
        raise ConfigError(
            f"{task} is an analysis, which is fitted from sums and not trained in epochs",
            hint="fl sim run RUN.toml fits it on this computer; task.path or population.data names the data",
        )
    if device is not None:
        training = dataclasses.replace(training, device=device)  # type: ignore[arg-type]  # ``choose`` refuses others
    check_exists(data)
    if data is None and (sites := _natural_sites(task, task_instance, local)[0]) and sites[0].data_dir:
        raise ConfigError(
            f"{task} has separate data for each site, and this command trains at one",
            hint=f"pass --data {shlex.quote(str(sites[0].data_dir))}, or train all with fl sim baselines",
        )
    with (
        data_warnings.collect() as found,
        Progress(
            TextColumn("training {task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn("batches"),
            TimeRemainingColumn(),
            console=console.err,
            transient=True,
            disable=as_json or not console.err.is_terminal,
        ) as bars,
    ):
        bar = bars.add_task(task, total=None)
        try:
            result = centralised(
                task_instance,
                training,
                epochs=epochs,
                seed=seed,
                site=dataclasses.replace(local, data_dir=data),
                progress=lambda done, total: bars.update(bar, completed=done, total=total),
            )
        except TypeError as err:
            if data is None and "for /: 'NoneType'" in str(err):  # site.data_dir / "name"
                raise ConfigError(f"{task} reads a site's data directory", hint="name one with --data") from err
            raise
    causes = pooled.undefined_causes(training.metrics or (), result.sums)
    undefined = {name: causes[name] for name in not_finite(result.metrics) if name in causes}
    warnings = [warning.message for warning in found]
    if as_json:
        console.print_json({**_facts(result), "undefined": undefined, "warnings": warnings})
        return
    _print(result, undefined)
    for warning in (*warnings, *formatting.undefined_phrases(undefined)):
        console.warn(warning)


def inspect_data(
    task: Annotated[str, typer.Argument(help="A run file (.toml), a task's name, or my_module:MyTask.")],
    data: _Data = None,
    site: Annotated[
        Path | None,
        typer.Option("--mapping", metavar="site.toml", help="Apply this file's column mapping (task.rename)."),
    ] = None,
    encoding: Encoding = None,
    as_json: AsJson = False,
) -> None:
    """Validate a site's data as a run would, without training.

    The output contains data values and is not sent anywhere. Exits with status 2 if a run would refuse the data.
    """
    task_instance, training, local = _read(task, encoding, used_table="" if data else "population")
    check_exists(data)
    if training.personalisation:
        from fl.tasks.personalisation.site import initial_arrays

        with use_site(dataclasses.replace(local, data_dir=data)):
            initial_arrays(task_instance, training.personalisation, 0)  # refuses a method that does not suit the model
    site_options = load(SiteTask, read_toml(site).get("task", {}), table="task") if site else SiteTask()
    site_options = dataclasses.replace(site_options, encoding=encoding or site_options.encoding)
    natural, num_sites = ([], 0) if data else _natural_sites(task, task_instance, local)
    by_site = {it.id: check_data(task_instance, it) for it in natural}
    if any(it.data_dir or site_names(task_instance) for it in natural):
        summary = _total(by_site)
    else:
        summary = check_data(task_instance, dataclasses.replace(local, data_dir=data, task=site_options))
        summary = dataclasses.replace(summary, refused=summary.refused or _total(by_site).refused)
    if as_json:
        sites = {"sites": {name: dataclasses.asdict(it) for name, it in by_site.items()}} if by_site else {}
        console.print_json(dataclasses.asdict(summary) | sites)
        raise typer.Exit(TaskError.exit_status if summary.refused else 0)
    _print_summary(summary)
    if by_site:
        rows = [(name, f"{it.training:,}", f"{it.evaluation:,}") for name, it in by_site.items()]
        console.print_table(["site", "training", "evaluation"], rows)
    if num_sites > len(by_site):
        console.say(f"checked the first {len(by_site)} of {num_sites:,} sites; population.include selects others")
    if summary.refused:
        more = f"; and {len(summary.refused) - 1} more, above" if len(summary.refused) > 1 else ""
        raise TaskError(f"a run would refuse this data: {summary.refused[0]}{more}")


def sign(
    code: Annotated[str, typer.Argument(help="A run file (.toml), my_module:MyTask, or a Flower app's directory.")],
    key: Annotated[Path, typer.Option(help="The publisher's private key, created with fl site key.")],
    password_file: PasswordFile = None,
    as_json: AsJson = False,
) -> None:
    """Sign a custom task or a Flower app, for sites that trust the key.

    The signature is written next to the code, and is sent to the sites with it. Sign again after every change.
    For a task with a code table, name its run file.
    """
    from fl.flower import signing
    from fl.secagg.storage import read_identity

    check_exists(password_file, None if ":" in code else Path(code))
    publisher = read_identity(key, "publisher", password_file.read_bytes().rstrip(b"\n") if password_file else None)
    if Path(code).is_dir():
        path, files = signing.sign_app(Path(code), publisher)
    else:
        name, directory = code, Path()
        table = None
        if Path(code).is_file():
            tables = raw_tables.deployed(read_toml(Path(code)))
            config = RunConfig.from_dict(tables)
            name = str(config.task["name"])
            directory = Path(code).parent
            table = config.code
        if ":" not in name:
            raise ConfigError(f"{name} is a built-in task, so there is no code to sign")
        path, files = signing.sign_task(name, directory, publisher, code=table)
    if as_json:
        console.print_json({"signature": str(path), "files": files, "key": publisher.public.hex()})
        return
    console.say(f"wrote {path}, which covers {', '.join(files)}; the key for apps.trusted_keys is:")
    console.out.print(publisher.public.hex(), markup=False, soft_wrap=True)


def _natural_sites(name: str, task: Task, local: Site) -> tuple[list[Site], int]:
    """Return the first sites that a scenario takes from a column, files or folders, and the number of all."""
    if names := site_names(task):
        places = enumerate(names[:MAX_CHECKED_SITES])
        return [Site(site, None, place, len(names), split=local.split) for place, site in places], len(names)
    population = read_toml(Path(name)).get("population") if name.endswith(".toml") else None
    if not (isinstance(population, dict) and population.keys() & {"column", "data"}):
        return [], 0
    from fl.simulation import Scenario

    sites = Scenario.from_file(Path(name)).create_population(task)
    return [sites.site(site) for site in sites.names[:MAX_CHECKED_SITES]], len(sites)


def _total(by_site: Mapping[str, DataSummary]) -> DataSummary:
    summaries = by_site.values()
    return DataSummary(
        training=sum(it.training for it in summaries),
        evaluation=sum(it.evaluation for it in summaries),
        classes=dict(sum((Counter(it.classes) for it in summaries), Counter[str]())),
        warnings=tuple(dict.fromkeys(warning for it in summaries for warning in it.warnings)),
        refused=tuple(dict.fromkeys(reason for it in summaries for reason in it.refused)),
    )


def _print_summary(summary: DataSummary) -> None:
    for note in summary.notes:
        console.out.print(note, markup=False, soft_wrap=True)
    people = "" if summary.groups is None else f", in {counted(summary.groups, 'group')}"
    console.out.print(
        f"{counted(summary.training, 'example')} for training, {summary.evaluation:,} for evaluation{people}"
    )
    if summary.classes:
        console.print_table(["class", "examples"], [(name, f"{number:,}") for name, number in summary.classes.items()])
    if summary.columns:
        rows = [
            (
                column.name,
                column.what,
                f"{column.missing:,}",
                ", ".join(f"{name} {number:,}" for name, number in column.values.items())
                or ("" if column.lowest is None else f"{_short(column.lowest)} to {_short(column.highest)}"),
            )
            for column in summary.columns
        ]
        console.print_table(["column", "read as", "missing", "values"], rows)
    for warning in summary.warnings:
        console.out.print(f"warning: {warning}", markup=False, soft_wrap=True)
    for reason in summary.refused[1:]:
        console.out.print(f"refused: {reason}", markup=False, soft_wrap=True)


def _short(value: Any) -> str:
    return f"{value:.12g}" if isinstance(value, float) else str(value)


def _read(name: str, encoding: str | None, used_table: str = "") -> tuple[Task, TrainingConfig, Site]:
    """The task, ``[training]`` and a site with the split method of a run file or scenario; for a name, the defaults."""
    check_encoding("--encoding", encoding)
    site = Site("local", task=SiteTask(encoding=encoding))
    path = Path(name)
    user_packages.add_project(path.parent)
    if not name.endswith(".toml") and "/" not in name:
        return _checked(create(name, {}, search_path=Path.cwd())), TrainingConfig(), site
    config = RunConfig.from_dict({key: table for key, table in read_toml(path).items() if key != used_table})
    site = dataclasses.replace(
        site, split=config.holdout.as_split() if config.holdout else config.evaluation.split or "hash"
    )
    table = hub.with_downloaded_models(config.task, path.parent)
    if encoding and ":" not in table["name"] and spec_of(table).reads_files:  # also for task.path and population.data
        table = {**table, "encoding": encoding}
    return _checked(create(table["name"], options(table), search_path=path.parent)), config.training, site


def _checked(task: Task) -> Task:
    for warning in of_task(task).warnings:
        console.warn(warning)
    return task


def _facts(result: CentralResult) -> dict[str, Any]:
    return {
        "training": {"num_examples": result.training.num_examples, **result.training.metrics},
        "evaluation": {"num_examples": result.num_examples, **result.metrics},
        "report": dataclasses.asdict(result.training.report),
    }


def _print(result: CentralResult, undefined: Mapping[str, str]) -> None:
    def cell(metrics: Mapping[str, float], name: str) -> str:
        if name not in metrics:  # evaluation.metrics are not measured in training
            return formatting.NOTHING
        return f"{metrics[name]:.4g}" if math.isfinite(metrics[name]) else formatting.NOT_FINITE

    rows = [
        (
            name,
            cell(result.training.metrics, name),
            formatting.UNDEFINED if name in undefined else cell(result.metrics, name),
        )
        for name in result.metrics | result.training.metrics
    ]
    counts = ("examples", str(result.training.num_examples), str(result.num_examples))
    console.print_table(["", "training, last epoch", "evaluation"], [counts, *rows])
    report = result.training.report
    parts = [
        f"{report.device} in {report.precision}",
        f"{report.samples_per_s:,.0f} examples/s",
        console.human_seconds(report.wall_s),
        f"peak memory {console.human_bytes(report.peak_memory_bytes)}",
    ]
    if report.energy_j is not None:
        parts.append(f"{report.energy_j:.0f} J")
    if report.out_of_memory:
        parts.append(
            f"out of memory {counted(report.out_of_memory, 'time')}, final micro-batch size {report.micro_batch_size}"
        )
    console.out.print(", ".join(parts), markup=False)
