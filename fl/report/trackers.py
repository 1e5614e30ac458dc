"""Export the metrics of runs to TensorBoard and MLflow. Both are optional dependencies and are imported lazily."""

from __future__ import annotations

import dataclasses
import importlib.util
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.errors import ConfigError, StorageError
from fl.system.files.file_errors import writing

OPTIONAL_PACKAGES = {
    "matplotlib": ("a PNG", "pip install matplotlib"),
    "pandas": ("a data frame", "pip install pandas"),
    "pyarrow": ("a Parquet file", "pip install pyarrow"),
    "tensorboard": ("an export to TensorBoard", "pip install tensorboard"),
    "mlflow": ("an export to MLflow", "pip install mlflow-skinny"),
}
"""For each optional package, the feature that needs it and the command that installs it."""

MLFLOW_METRICS, MLFLOW_PARAMETERS = 1000, 100
"""Maximum numbers of metrics and parameters that an MLflow server accepts in one batch."""

MLFLOW_NAME_LENGTH = 240
"""MLflow's maximum name length (250), minus room for a numeric suffix."""

EVENT_FILE_SUFFIX = ".fedfleet"
"""Suffix of the event files that an export writes, and that the next export replaces."""


@dataclasses.dataclass(frozen=True, slots=True)
class Scalar:
    """One metric value, with its round, Unix time in seconds and tag (``<metric>/<place>``)."""

    round: int
    at_s: float
    tag: str
    value: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ExportedRun:
    """A run in the form that is exported to TensorBoard or MLflow.

    Attributes:
        name: Display name.
        id: Identifies the run when it is exported again.
        began_s: Start as Unix time in seconds.
        status: The fedfleet run status.
        settings: Parameters, as text.
        tags: Other metadata.
        scalars: Metric values, including non-finite ones.
    """

    name: str
    id: str
    began_s: float
    status: str
    settings: Mapping[str, str]
    tags: Mapping[str, str]
    scalars: Sequence[Scalar]


def require(package: str) -> None:
    """Check that an optional package is installed.

    Raises:
        ConfigError: If it is not. The hint gives the install command.
    """
    if importlib.util.find_spec(package) is None:
        what, install = OPTIONAL_PACKAGES[package]
        raise ConfigError(f"{what} needs {package}, which is not installed", hint=install)


def to_tensorboard(run: ExportedRun, directory: Path) -> None:
    """Write a run's metrics for ``tensorboard --logdir``, with the round number as the step.

    Exporting again replaces the previous export.

    Raises:
        ConfigError: If tensorboard is not installed.
        StorageError: If the files cannot be written.
    """
    require("tensorboard")
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    with writing(directory):
        directory.mkdir(parents=True, exist_ok=True)
        for old in directory.glob(f"events.out.tfevents.*{EVENT_FILE_SUFFIX}"):
            old.unlink()
        writer = EventFileWriter(str(directory), filename_suffix=EVENT_FILE_SUFFIX)
        for scalar in run.scalars:
            summary = Summary(value=[Summary.Value(tag=scalar.tag, simple_value=scalar.value)])
            writer.add_event(Event(wall_time=scalar.at_s, step=scalar.round, summary=summary))
        writer.close()


def to_mlflow(runs: Sequence[ExportedRun], experiment: str, *, tracking_uri: str | None = None) -> list[str]:
    """Log runs to an MLflow experiment: settings as parameters, and metrics with the round number as the step.

    Exporting again replaces the previous export.

    Args:
        runs: The runs to export.
        experiment: Name of the experiment, which is created if it does not exist.
        tracking_uri: URI of the tracking server. Defaults to MLflow's default.

    Returns:
        The id of each MLflow run.

    Raises:
        ConfigError: If mlflow is not installed.
        StorageError: If MLflow rejects a request.
    """
    require("mlflow")
    from mlflow.exceptions import MlflowException
    from mlflow.tracking import MlflowClient

    try:
        client = MlflowClient(tracking_uri)
        known = client.get_experiment_by_name(experiment)
        experiment_id = known.experiment_id if known else client.create_experiment(experiment)
        return [_log(client, experiment_id, run) for run in runs]
    except MlflowException as err:
        raise StorageError(f"cannot export to mlflow: {str(err).splitlines()[0]}") from err


def mlflow_names(names: Iterable[str]) -> dict[str, str]:
    """Map names to unique valid MLflow names: letters, digits, spaces and ``_ - . : /``, without ``..`` components.

    Example:
        >>> list(mlflow_names(["loss/centre", "F1 (macro)", "F1 [macro]", "../a"]).values())
        ['loss/centre', 'F1 _macro_', 'F1 _macro_ 2', 'a']
    """
    taken: dict[str, str] = {}
    for name in dict.fromkeys(names):
        parts = re.sub(r"[^\w .:/-]", "_", name[:MLFLOW_NAME_LENGTH]).split("/")
        free = wanted = "/".join(part for part in parts if part.strip(".")) or "_"
        number = 1
        while free in taken.values():
            number += 1
            free = f"{wanted} {number}"
        taken[name] = free
    return taken


def _log(client: Any, experiment_id: str, run: ExportedRun) -> str:
    """Create an MLflow run, then delete any earlier export of the same run."""
    from mlflow.entities import Metric, Param

    quote = '"' if "'" in run.id else "'"
    earlier = client.search_runs([experiment_id], f"tags.journal = {quote}{run.id}{quote}")
    # MLflow stores infinity as the largest float and its run page fails on NaN, so such metrics are listed in a tag.
    finite = [scalar for scalar in run.scalars if math.isfinite(scalar.value)]
    not_finite = sorted({scalar.tag for scalar in run.scalars if not math.isfinite(scalar.value)})
    tags = {"journal": run.id, **run.tags, **({"not_finite": ", ".join(not_finite)} if not_finite else {})}
    created = client.create_run(experiment_id, start_time=int(run.began_s * 1000), tags=tags, run_name=run.name)
    run_id = str(created.info.run_id)
    try:
        names = mlflow_names(run.settings)
        params = [Param(names[key], value) for key, value in run.settings.items()]
        for first in range(0, len(params), MLFLOW_PARAMETERS):
            client.log_batch(run_id, params=params[first : first + MLFLOW_PARAMETERS])
        names = mlflow_names(scalar.tag for scalar in finite)
        metrics = [Metric(names[scalar.tag], scalar.value, int(1000 * scalar.at_s), scalar.round) for scalar in finite]
        for first in range(0, len(metrics), MLFLOW_METRICS):
            client.log_batch(run_id, metrics=metrics[first : first + MLFLOW_METRICS])
    except Exception:
        client.delete_run(run_id)
        raise
    for old in earlier:
        client.delete_run(old.info.run_id)
    status = {"completed": "FINISHED", "failed": "FAILED", "interrupted": "FAILED", "stopped": "KILLED"}.get(run.status)
    if status:
        client.set_terminated(run_id, status)
    return run_id
