"""Create, list and find the journals of a centre's runs. Commands and actions use this; no centre needs to run."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl import console
from fl.aggregation.private import check_deployed
from fl.aggregation.waiting.suspension import waiting_for
from fl.config import unknown
from fl.errors import ConfigError, JournalError
from fl.journal import stored_paths
from fl.journal.event_log import Journal, load_config, load_state
from fl.projects.task_names import check_task_name, hidden_task_warning
from fl.report.condition import condition_of
from fl.report.result import read_result
from fl.report.summary import summarise
from fl.runfile import RunConfig, options, raw_tables
from fl.runfile.masking import with_default_masking
from fl.runfile.rules import site_minimum
from fl.system.files import storage_error, timestamped_path
from fl.tasks import hub, registry
from fl.tasks.weights import adapters
from fl.tasks.weights.sent_base.local import with_source


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """One entry in a list of runs."""

    id: str
    """Name of the journal's directory, or the Flower run ID if the run has no journal."""
    app: str
    """Name of the run, or publisher and name of the Flower app."""
    status: str
    """``created``, ``running``, ``completed``, ``failed``, ``stopped``, or ``interrupted``, which can be resumed."""
    rounds: str
    """Completed and planned rounds, such as ``3/10``, or ``3`` if the total is unknown; empty without a journal."""
    started: str
    """When it was submitted, ISO 8601."""
    flower_run: int | None
    """Flower run ID of the latest submission, if the running SuperLink has it."""
    journal: Path | None
    condition: str = ""
    """The status refined by the run's health; see ``fl.report.condition``."""
    label: str = ""
    """The condition as short text, such as ``completed without oslo``."""


def create_in(directory: Path, config: RunConfig) -> None:
    """Create a run's journal in a directory of ``create_directory``; raises ``StorageError``."""
    Journal.create(directory, stored_paths.for_journal(config.to_dict(), directory)).close()


def create_directory(runs: Path, title: str) -> Path:
    """Create the empty directory of a new run. Concurrent callers get different directories.

    Raises:
        StorageError: If it cannot be created.
    """
    while True:
        directory = timestamped_path(runs, title)
        try:
            directory.mkdir(parents=True)
        except OSError as err:
            if isinstance(err, FileExistsError) and runs.is_dir():
                continue
            raise storage_error(directory, err) from err
        return directory


def read_run_file(
    path: Path, *, for_centre: bool = False, is_local: bool = False, overrides: Sequence[str] | None = None
) -> RunConfig:
    """Read and validate a run file, including its task and strategy options, and make its paths absolute.

    Args:
        path: The run file.
        for_centre: As for ``validate_config``.
        is_local: Whether the sites are on this computer, so that a model named on the Hub is downloaded for them.
        overrides: The values of ``--set``.

    Raises:
        ConfigError: If the file is invalid. The message names the key.
    """
    loaded = RunConfig.from_file(path, overrides=raw_tables.settings(overrides or ()))
    return prepare(loaded, path, for_centre=for_centre, is_local=is_local)


def prepare(config: RunConfig, path: Path, *, for_centre: bool = False, is_local: bool = False) -> RunConfig:
    """``read_run_file`` for a file that is already loaded, because a pipe can be read only once."""
    directory = path.resolve().parent
    if warning := hidden_task_warning(config.task["name"], directory):
        console.warn(warning)
    if config.run.send_base:
        task = with_source(hub.with_downloaded_models(config.task, directory), directory)
        run = (
            dataclasses.replace(config.run, send_base=None) if is_local else config.run
        )  # local sites read it in place
        config = dataclasses.replace(config, task=task, run=run)
    elif is_local:
        config = dataclasses.replace(config, task=hub.with_downloaded_models(config.task, directory))
    else:
        hub.warn_of_names(config.task, directory)
    return validate_config(config, directory, for_centre=for_centre)


def validate_config(config: RunConfig, beside: Path, *, for_centre: bool = False) -> RunConfig:
    """Validate a run's configuration, including its task and strategy options, and make its paths absolute.

    Every submission passes here, so this is where a run without the key ``secagg`` becomes masked, or is refused.

    Args:
        config: The configuration as submitted.
        beside: The directory that relative paths and custom modules are resolved against.
        for_centre: Accept an initial model in a run directory that is gone. The centre may have kept the model.

    Raises:
        ConfigError: If the configuration is invalid. The message names the key.
    """
    check_deployed(config)
    config = with_default_masking(config)
    site_minimum.check_listed(config)
    check_task_name(config.task["name"], beside)
    from fl.aggregation.variables import check_maskable, check_variables
    from fl.flower.strategy_factory import create_aggregator

    config = dataclasses.replace(config, task=_checked_task(config.task, beside))
    aggregation = create_aggregator(config.strategy, beside)
    name = config.task["name"]  # a custom task is checked at the sites
    check_variables(aggregation, config, None if ":" in name else registry.create(name, options(config.task)))
    if config.secagg:
        check_maskable(aggregation, config.strategy["name"])
    if config.run.initial_model:
        model = (beside / config.run.initial_model).resolve()
        adapters.refuse_peft_folder(model)
        is_deleted = model.match("runs/*/rounds/*/model.safetensors") and not model.parents[2].exists()
        if not model.is_file() and not (for_centre and is_deleted):
            raise ConfigError(f"run.initial_model: no such file: {model}")
        config = dataclasses.replace(config, run=dataclasses.replace(config.run, initial_model=str(model)))
    if config.measure and config.measure.models:
        models = [(beside / model).resolve() for model in config.measure.models]
        if missing := next((model for model in models if not model.is_file()), None):
            raise ConfigError(
                f"measure.models: no such file: {missing}", hint="a run keeps its last journal.keep_models models"
            )
        measure = dataclasses.replace(config.measure, models=tuple(map(str, models)))
        config = dataclasses.replace(config, measure=measure)
    return config


def with_study(config: RunConfig, dataset: str | None, purpose: str | None) -> RunConfig:
    """Override ``run.dataset`` and ``run.purpose`` with those that are not ``None``.

    Raises:
        ConfigError: If one is invalid.
    """
    dataset = config.run.dataset if dataset is None else dataset
    purpose = config.run.purpose if purpose is None else purpose
    return dataclasses.replace(config, run=dataclasses.replace(config.run, dataset=dataset, purpose=purpose))


def listed(folder: Path, *, status: Container[str] | None = None, limit: int | None = None) -> list[Listed]:
    """List the journals in a directory, newest first, reading no more of them than necessary.

    Args:
        folder: The directory.
        status: Include only runs with one of these statuses; all by default.
        limit: Maximum number of runs; no limit by default.
    """
    found: list[Listed] = []
    # Directory names start with the creation time, to the second.
    for directory in sorted(folder.iterdir(), reverse=True) if folder.is_dir() else []:
        if limit is not None and len(found) >= limit:
            break
        try:
            run = read(directory)
        except JournalError:
            continue  # not a journal, or still being created
        if status is None or run.status in status:
            found.append(run)
    return sorted(found, key=lambda run: run.started, reverse=True)


def read(directory: Path, *, flower_run: int | None = None, is_alive: bool = False) -> Listed:
    """Read one journal as a list entry.

    Args:
        directory: The journal's directory.
        flower_run: Flower run ID of the latest submission, if known.
        is_alive: Whether a ServerApp is executing the run.

    Raises:
        JournalError: If the directory is not a journal, or the journal is incomplete.
    """
    state = load_state(directory)
    if state.created is None or state.created_at is None:
        raise JournalError(f"{directory} is not a complete journal")
    status = "queued" if state.suspended else state.status
    if status in ("created", "running") and not is_alive:
        status = "interrupted"
    try:
        config = load_config(directory)
    except JournalError:  # showing or resuming the run reports this
        config = {}
    condition = condition_of(status, summarise(state, config, directory), waiting_for(state))
    return Listed(
        id=directory.name,
        app=state.created.run,
        status=status,
        rounds=f"{state.committed_rounds}/{state.planned_rounds}"
        if state.planned_rounds or not state.is_app
        else str(state.committed_rounds),
        started=state.created_at.isoformat(),
        flower_run=flower_run,
        journal=directory,
        condition=condition.name,
        label=condition.label,
    )


def read_query_result(directory: Path) -> dict[str, Any]:
    """Return the result of a query or an analysis, like ``fl.report.result.read_result``.

    Raises:
        FileNotFoundError: If the result file was deleted.
    """
    state = load_state(directory)  # a missing journal stays a JournalError
    try:
        return read_result(directory, state=state)
    except JournalError as err:
        if isinstance(err.__cause__, FileNotFoundError):
            raise err.__cause__ from None
        raise


def as_dict(run: Listed) -> dict[str, Any]:
    """Convert a list entry to a JSON-compatible dictionary."""
    return dataclasses.asdict(run) | {"journal": str(run.journal) if run.journal else None}


def find_in(folder: Path, reference: str) -> Listed:
    """Find a run in a directory by its name or path, without reading any other journal.

    Raises:
        ConfigError: If there is no such run. The hint suggests the closest name.
        JournalError: If the journal cannot be read.
    """
    directory = folder / (name := Path(reference).name)
    is_one = name not in ("", "..") and os.path.isdir(directory)
    if is_one and (name == reference or directory.resolve() == Path(reference).resolve()):
        return read(directory)
    raise unknown("run", reference, os.listdir(folder) if folder.is_dir() else [])


def _checked_task(table: Mapping[str, Any], base_dir: Path) -> dict[str, Any]:
    """Validate the ``[task]`` table and make its paths absolute. A custom task is validated where it runs."""
    if ":" in table["name"]:
        return dict(table)
    task = registry.create(table["name"], options(table), search_path=base_dir)
    return {
        key: str(value) if isinstance(value := getattr(task, key, given), Path) else given
        for key, given in table.items()
    }
