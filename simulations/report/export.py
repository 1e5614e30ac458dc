"""Export the measurements of simulations to pandas, Parquet, CSV, TensorBoard or MLflow.

Tables use the long format: one row per run, round, place and metric, with the cumulative cost. ``sites=True`` adds rows
for individual sites. The optional dependencies (pandas, pyarrow, tensorboard, mlflow) are imported only when needed.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.errors import ConfigError
from fl.report import trackers
from fl.report.csv_format import table_csv
from fl.report.trackers import require
from fl.system.files import write_atomic
from simulations.report.comparison import Comparison
from simulations.report.comparison import rows as comparison_rows
from simulations.report.find import find
from simulations.report.trial import PLACES, Point, Trial
from simulations.report.variants import Variant, text_of, variants

if TYPE_CHECKING:
    import pandas as pd

COLUMNS = {
    "run": "string",
    "variant": "string",
    "seed": "int64",
    "round": "int64",
    "place": "string",
    "site": "string",
    "metric": "string",
    "value": "float64",
    "simulated_s": "float64",
    "size_bytes": "int64",
    "energy_j": "float64",
}
"""Columns and their types. ``run`` is the journal directory. ``variant`` labels runs that differ only in their seed.
``place`` is ``centre``, ``sites`` or ``training``. ``site`` is empty for a mean. ``simulated_s`` and ``energy_j`` are
empty without simulated time. ``size_bytes`` is the cumulative training traffic in both directions."""

MAX_LABEL_LENGTH = 50
"""Maximum label length in a directory name, which is limited to 255 bytes; a character takes up to 4."""


def frame(directories: Path | str | Sequence[Path | str], *, sites: bool = False) -> pd.DataFrame:
    """Return all measurements as a data frame in long format.

    Args:
        directories: Journals or sweep directories. The runs may still be in progress.
        sites: Include the evaluation metrics of individual sites.

    Returns:
        A frame with ``COLUMNS``, by run and round.

    Raises:
        JournalError: If a directory contains no journal or cannot be read.
        ConfigError: If pandas is not installed.

    Examples:
        >>> from simulations.report import export                                          # doctest: +SKIP
        >>> data = export.frame(Path("runs/sweep"))                                        # doctest: +SKIP
        >>> data[data.metric == "accuracy"].groupby(["variant", "round"]).value.mean()     # doctest: +SKIP
    """
    require("pandas")
    import pandas as pd

    rows = _rows(variants(find(directories).trials), sites=sites)
    return pd.DataFrame.from_records(list(rows), columns=list(COLUMNS)).astype(COLUMNS)


def table(comparison: Comparison) -> pd.DataFrame:
    """Return a comparison as a data frame: one row per variant, with means and standard deviations.

    Raises:
        ConfigError: If pandas is not installed.
    """
    require("pandas")
    import pandas as pd

    columns, rows = comparison_rows(comparison)
    return pd.DataFrame(rows, columns=columns).set_index("variant")


def to_parquet(directories: Path | str | Sequence[Path | str], path: Path | str, *, sites: bool = True) -> Path:
    """Write all measurements to a Parquet file, in the format of ``frame``.

    Returns:
        The file's path.

    Raises:
        JournalError: As for ``frame``.
        ConfigError: If pyarrow is not installed.
        StorageError: If the file cannot be written.
    """
    path = Path(path)
    require("pyarrow")
    import pyarrow as pa
    import pyarrow.parquet as pq

    rows = list(_rows(variants(find(directories).trials), sites=sites))
    columns = zip(*rows, strict=True) if rows else ([] for _ in COLUMNS)
    types = {"string": pa.string(), "int64": pa.int64(), "float64": pa.float64()}
    content = io.BytesIO()
    found = pa.table({
        name: pa.array(list(values), types[kind])
        for (name, kind), values in zip(COLUMNS.items(), columns, strict=True)
    })  # fmt: skip
    pq.write_table(found, content)
    write_atomic(path, content.getvalue())
    return path


def to_csv(directories: Path | str | Sequence[Path | str], path: Path | str, *, sites: bool = True) -> Path:
    """Write all measurements to a CSV file, in the format of ``frame``.

    Returns:
        The file's path.

    Raises:
        JournalError, StorageError: As for ``to_parquet``.
    """
    path = Path(path)
    write_atomic(path, table_csv(list(COLUMNS), _rows(variants(find(directories).trials), sites=sites)))
    return path


def to_tensorboard(directories: Path | str | Sequence[Path | str], path: Path | str) -> Path:
    """Write TensorBoard logs: each run in ``<variant>/seed-<seed>``, with tags ``<metric>/<place>``.

    The step is the round, and timestamps follow the simulation's clock. Exporting again replaces the earlier export.

    Returns:
        The directory.

    Raises:
        JournalError: As for ``frame``.
        ConfigError: If tensorboard is not installed.
        StorageError: If the files cannot be written.
    """
    path = Path(path)
    require("tensorboard")
    all_variants = variants(find(directories).trials)
    for name, variant in zip(directory_names([entry.label for entry in all_variants]), all_variants, strict=True):
        for trial in variant.trials:
            trackers.to_tensorboard(_tracker_run(variant, trial), path / name / f"seed-{trial.seed}")
    return path


def to_mlflow(
    directories: Path | str | Sequence[Path | str], experiment: str, *, tracking_uri: str | None = None
) -> list[str]:
    """Log the runs to an MLflow experiment: settings as parameters, and curves as metrics ``<metric>/<place>``.

    The step is the round, and timestamps follow the simulation's clock. Exporting again replaces the earlier export.

    Args:
        directories: As for ``frame``.
        experiment: The experiment's name. It is created if it does not exist.
        tracking_uri: The tracking server. Defaults to MLflow's own setting.

    Returns:
        The id of each MLflow run.

    Raises:
        JournalError: As for ``frame``.
        ConfigError: If mlflow is not installed.
        StorageError: If MLflow rejects the request.
    """
    require("mlflow")
    runs = [_tracker_run(variant, trial) for variant in variants(find(directories).trials) for trial in variant.trials]
    return trackers.to_mlflow(runs, experiment, tracking_uri=tracking_uri)


def check(path: Path | str) -> None:
    """Validate an export path before any work is done.

    Raises:
        ConfigError: If the file extension is unknown, or the format's package is not installed.
    """
    path = Path(path)
    kind = _kind(path)
    if kind == "parquet":
        require("pyarrow")
    if kind == "tensorboard":
        require("tensorboard")


def write(directories: Path | str | Sequence[Path | str], path: Path | str) -> Path:
    """Export in the format that the path implies: ``.parquet``, ``.csv``, or a directory for TensorBoard.

    Returns:
        The path.

    Raises:
        ConfigError, JournalError, StorageError: As the format's function does.
    """
    path = Path(path)
    formats = {"parquet": to_parquet, "csv": to_csv, "tensorboard": to_tensorboard}
    return formats[_kind(path)](directories, path)


def directory_names(labels: Sequence[str]) -> list[str]:
    """Convert labels to unique directory names.

    Examples:
        >>> directory_names(["fedadam, learning_rate 0.1", "a/b", "a:b", ".."])
        ['fedadam, learning_rate 0.1', 'a_b', 'a_b 3', 'run']
    """
    names: list[str] = []
    for number, label in enumerate(labels, 1):
        letters = (letter if letter.isalnum() or letter in "-_., " else "_" for letter in label[:MAX_LABEL_LENGTH])
        name = "".join(letters).strip(". ") or "run"
        while name in names:
            name = f"{name} {number}"
        names.append(name)
    return names


def _kind(path: Path) -> str:
    extension = path.suffix[1:].lower()
    if path.is_dir() or not extension:
        return "tensorboard"
    if extension not in ("parquet", "csv"):
        raise ConfigError(
            f"cannot export to {path}", hint="use a .parquet or .csv file, or a directory for TensorBoard"
        )
    return extension


def _rows(all_variants: Sequence[Variant], *, sites: bool) -> Iterator[tuple[Any, ...]]:
    """By run, round, place and metric, in the order of ``COLUMNS``."""
    for variant in all_variants:
        for trial in variant.trials:
            head = (str(trial.directory), variant.label, trial.seed)
            for point in trial.points:
                cost = (point.at_s if trial.is_timed else None, point.size_bytes, point.energy_j)
                for place in PLACES:
                    for metric, value in sorted(point.metrics.get(place, {}).items()):
                        yield (*head, point.round, place, None, metric, value, *cost)
                for site, metrics in sorted(trial.at_sites.get(point.round, {}).items()) if sites else ():
                    for metric, value in sorted(metrics.items()):
                        yield (*head, point.round, "sites", site, metric, value, *cost)


def _scalars(trial: Trial) -> Iterator[tuple[Point, str, float]]:
    """Yield the scalars of each round with their tags."""
    for point in trial.points:
        for place in PLACES:
            for metric, value in sorted(point.metrics.get(place, {}).items()):
                yield point, f"{metric}/{place}", value
        yield point, "cost/size_bytes", point.size_bytes
        if point.energy_j is not None:
            yield point, "cost/energy_j", point.energy_j
        if trial.is_timed:
            yield point, "cost/simulated_s", point.at_s


def _tracker_run(variant: Variant, trial: Trial) -> trackers.ExportedRun:
    """Convert a run for TensorBoard and MLflow, with timestamps from the simulation's clock."""
    run = trial.facts.run
    began_s = run.started.timestamp()
    settings = {"seed": run.seed, "task": run.task, "strategy": run.strategy, **variant.settings}
    return trackers.ExportedRun(
        name=f"{variant.label}, seed {run.seed}",
        id=run.directory,
        began_s=began_s,
        status=run.status,
        settings={key: text_of(value) for key, value in settings.items()},
        tags={"variant": variant.label, "fedfleet": run.fedfleet},
        scalars=[
            trackers.Scalar(point.round, began_s + point.at_s, tag, value) for point, tag, value in _scalars(trial)
        ],
    )
