"""Implements ``fl run export``: reads run metrics from the control plane and writes CSV, TensorBoard or MLflow."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fl import __version__, console
from fl.commands.output import print_result
from fl.errors import ConfigError
from fl.report import trackers
from fl.report.csv_format import table_csv
from fl.report.export import relabelled, stacked_csv, write_evidence, write_paper
from fl.report.formatting import plural
from fl.system.files import write_atomic
from server.commands.query_result import figures
from server.views.run.runs import flatten

if TYPE_CHECKING:
    from server.client import Client
    from server.commands.journal_runs import JournalRuns
    from server.views.run.rounds import RoundRow
    from server.views.run.runs import RunDetail

COLUMNS = ("run", "round", "at_s", "place", "metric", "value")
"""``place`` is where a metric was measured, or ``round`` for round statistics, or ``used`` for the run's total resource
usage. ``at_s`` is a Unix time."""

TAGS, NOTE = "tags", "mlflow.note.content"
"""The MLflow tags that hold a run's tags and its note. MLflow shows the latter as the run's description."""


def check(to: str, out: Path | None) -> None:
    """Validate the format and destination before any data is fetched.

    Raises:
        ConfigError: If a package is missing, or ``out`` does not suit the format.
    """
    if to not in ("csv", "report"):
        trackers.require(to)
    if to == "mlflow" and out is not None:
        raise ConfigError(
            "--out cannot be used with --format mlflow", hint="set the destination with MLFLOW_TRACKING_URI"
        )
    if to == "csv" and out is not None and out.is_dir():
        raise ConfigError(f"{out} is a directory", hint=f"--out {shlex.quote(str(out))}/runs.csv")
    if to == "tensorboard" and out is not None and out.is_file():
        raise ConfigError(f"{out} is a file, but TensorBoard needs a directory")


def is_result_export(runs: Sequence[RunDetail], to: str, table: str | None) -> bool:
    """Return whether the export is a table of the results of analyses.

    Raises:
        ConfigError: If the runs or ``--table`` do not suit the format.
    """
    analyses = [run.row.name for run in runs if run.run_kind.has_estimates] if to == "csv" else []
    if analyses and len(analyses) < len(runs):
        raise ConfigError(
            f"run {analyses[0]} is an analysis, whose CSV file has other columns than that of the other runs",
            hint="export analyses separately",
        )
    if table is not None and not analyses:
        raise ConfigError("--table only applies to analyses with --format csv", hint="remove --table")
    return bool(analyses)


def write_results(
    client: Client | JournalRuns, runs: Sequence[RunDetail], table: str | None, out: Path | None, *, as_json: bool
) -> None:
    """Write one table of each analysis to a CSV file whose first column is the run, and print its path."""
    names, path = [run.row.name for run in runs], out or Path("runs.csv")
    write_atomic(path, stacked_csv([({"run": name}, client.analysis_result(name)) for name in names], table))
    _print_path(path, names, as_json=as_json)


def write_report(
    client: Client | JournalRuns, runs: Sequence[RunDetail], labels: Path | None, out: Path, *, as_json: bool
) -> None:
    """Write the report, tables and figures of a run to a folder, and print its path."""
    name = runs[0].row.name
    summary = runs[0].summary
    if len(runs) == 1 and summary and summary.evidence:
        if labels:
            raise ConfigError(f"--labels-file is set, but {name} is not an analysis", hint="leave it out")
        write_evidence(name, summary, out)
    elif len(runs) == 1 and runs[0].run_kind.has_estimates:
        found = {"task": runs[0].config["task"], **client.analysis_result(name).data}
        write_paper(name, relabelled(found, labels) if labels else found, out)
    else:
        problem = "--format report takes one analysis or study, or one completed run with intervals"
        raise ConfigError(problem, hint="fl run report DIR reports any other run")
    _print_path(out, [name], as_json=as_json)


def fetch_run(client: Client | JournalRuns, reference: str | RunDetail) -> trackers.ExportedRun:
    """Fetch a run in the form that the exporters take. Timestamps are the commit times of the rounds."""
    detail = client.run(reference) if isinstance(reference, str) else reference
    row = detail.row
    rounds = {entry.number: entry for entry in client.rounds(row.name)}
    began_s = min((entry.opened_s for entry in rounds.values()), default=row.submitted_s)
    scalars = [scalar for number in sorted(rounds) for scalar in _of_round(rounds[number])]
    for key, points in sorted(client.curves(row.name).items()):
        place, _, metric = key.partition("/")
        for number, value in points:
            at_s = _time(rounds[number]) if number in rounds else began_s
            scalars.append(trackers.Scalar(number, at_s, f"{metric}/{place}", math.nan if value is None else value))
    last, used = max(rounds, default=0), detail.usage
    gpu_s = used.gpu_s if used.has_time else None
    texts = {TAGS: " ".join(row.tags), NOTE: row.note, "cost_note": used.cost_note}
    usage = {"energy_j": used.energy_j, "cpu_s": used.cpu_s, "gpu_s": gpu_s, f"cost_{used.currency}": used.cost}
    scalars += _scalars(usage, "used", last, _time(rounds[last]) if rounds else began_s)
    scalars += _scalars(figures(client, detail), "result", 0, row.finished_s or began_s)
    return trackers.ExportedRun(
        name=row.name,
        id=row.name,
        began_s=began_s,
        status=row.state,
        settings=dict(flatten(detail.config)),
        tags={
            "project": row.project,
            "submitted_by": row.submitted_by,
            "fedfleet": __version__,
            **{key: text for key, text in texts.items() if text},
        },
        scalars=scalars,
    )


def write(runs: Sequence[trackers.ExportedRun], to: str, out: Path | None, experiment: str, *, as_json: bool) -> None:
    """Export runs and print their destination."""
    if to == "mlflow":
        ids = trackers.to_mlflow(runs, experiment)
        message = f"exported {plural(len(ids), 'run')} to the MLflow experiment {experiment}"
        print_result({"experiment": experiment, "mlflow_runs": ids}, message, as_json=as_json)
        return
    path = out or Path("runs.csv" if to == "csv" else "tensorboard")
    if to == "csv":
        write_atomic(path, _csv(runs))
    else:
        for run in runs:
            trackers.to_tensorboard(run, path / run.name)
    _print_path(path, [run.name for run in runs], as_json=as_json)


def _print_path(path: Path, runs: Sequence[str], *, as_json: bool) -> None:
    facts = {"path": str(path), "runs": runs}
    print_result(facts, lambda: console.out.print(str(path), markup=False, soft_wrap=True), as_json=as_json)


def _csv(runs: Sequence[trackers.ExportedRun]) -> str:
    """Return ``COLUMNS``, followed by ``tags`` and ``note`` if any run has either."""
    extra = {"tags": TAGS, "note": NOTE} if any(TAGS in run.tags or NOTE in run.tags for run in runs) else {}
    rows = ((*row, *(run.tags.get(key, "") for key in extra.values())) for run in runs for row in _rows(run))
    return table_csv((*COLUMNS, *extra), rows)


def _rows(run: trackers.ExportedRun) -> Iterator[tuple[object, ...]]:
    for point in sorted(run.scalars, key=lambda scalar: (scalar.round, scalar.tag)):
        metric, _, place = point.tag.rpartition("/")
        yield run.name, point.round, point.at_s, place, metric, point.value


def _of_round(entry: RoundRow) -> list[trackers.Scalar]:
    facts = {name: getattr(entry, name) for name in ("took_s", "fold_s", "survivors", "cohort", "received_bytes")}
    return _scalars(facts, "round", entry.number, _time(entry))


def _scalars(facts: Mapping[str, float | None], place: str, round: int, at_s: float) -> list[trackers.Scalar]:
    return [trackers.Scalar(round, at_s, f"{key}/{place}", value) for key, value in facts.items() if value is not None]


def _time(entry: RoundRow) -> float:
    return entry.committed_s or entry.opened_s
