"""Write a run report to files for ``fl run report``: HTML, JSON, CSV for spreadsheets and data frames, and figures."""

from __future__ import annotations

import dataclasses
import datetime
import functools
import itertools
import json
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl import __version__, console
from fl.config import load, located, read_toml, to_dict
from fl.errors import ConfigError
from fl.metrics.estimates import Evidence
from fl.report import formatting, pooled_values
from fl.report.analysis import AnalysisResult, analysis_tables, labels
from fl.report.csv_format import table_csv
from fl.report.evidence import figures, tables
from fl.report.facts import Answer, Facts, Format, Round
from fl.report.facts.measured import SIMULATED
from fl.report.kinds import RESULT_FORMATS
from fl.report.render import drawing, paper_figures, plot, view
from fl.report.summary import RunSummary
from fl.runfile.labels import LabelsSection
from fl.system.files import write_atomic
from fl.system.json_types import to_json_types

JSON_FORMAT = 1
"""Version of the JSON file's keys; adding a key does not change it."""

PAPER_FORMATS: tuple[Format, ...] = ("svg", "pdf", "txt")
"""The formats that only an analysis, or a run with intervals, has."""

_Files = dict[Format, list[tuple[str, Callable[[Any], str | bytes]]]]
"""By format, the end of each file's name and the function that makes its content from the run's facts."""


def write_files(
    facts: Facts, formats: Sequence[Format], directory: Path, *, file: Path | None = None
) -> list[tuple[Format, Path]]:
    """Write a report in the given formats. Each file is written atomically.

    Args:
        facts: The report's data.
        formats: The formats to write.
        directory: Receives ``report.html``, ``report.json``, ``report-rounds.csv``, ``report-sites.csv`` and
            ``report.png``. An analysis has one CSV file per table instead, such as ``report-coefficients.csv``.
            The main numbers of any other result are in ``report-result.csv``. A run with intervals adds their
            tables and figures, such as ``report-intervals.csv`` and ``report-roc.png``.
        file: Overrides the output path if there is a single format. The CSV files are named after it.

    Returns:
        Format and path of each file.

    Raises:
        ConfigError: If ``png`` is requested and matplotlib is not installed, or only ``csv`` or ``png`` of an analysis
            that has no result.
        StorageError: If a file cannot be written.
    """
    makers: _Files = {
        "html": [("", _html)],
        "json": [("", as_json)],
        "csv": [("-rounds", rounds_csv), ("-sites", sites_csv)],
        "png": [("", plot.draw)],
    }
    if facts.pooled:
        makers["csv"].append(("-pooled", lambda _: pooled_values.as_csv(facts.pooled)))
    if facts.kind.has_estimates:
        files = _analysis_files(facts.result) if facts.result else {}
        makers |= {name: files.get(name, []) for name in ("csv", *PAPER_FORMATS, "png")}
        if not any(makers[name] for name in formats):
            cause = "its result has nothing to write in that format" if facts.result else "it has no result"
            raise ConfigError(
                f"no {' or '.join(formats)} file can be written for the analysis {facts.run.name}: {cause}",
                hint=f"fl run show {shlex.quote(facts.run.directory)}",
            )
    elif facts.kind.has_result:
        figures = RESULT_FORMATS[facts.kind].figures(facts.result) if facts.result else {}
        makers["csv"].append(("-result", lambda _: table_csv(("figure", "value"), figures.items(), is_exact=True)))
        makers["png"] = [("", lambda _: plot.draw_numbers(facts, figures))]
    elif facts.summary.evidence:
        for kind, files_of_kind in _evidence_files(facts.summary).items():
            makers.setdefault(kind, []).extend(files_of_kind)
        if not any(makers.get(name) for name in formats):
            hint = 'a figure needs "auroc" of two classes in evaluation.metrics, or [baseline] without [secagg]'
            raise ConfigError(f"run {facts.run.name} has no figure to write as {formats[0]}", hint=hint)
        makers = {**{name: [] for name in PAPER_FORMATS}, **makers}
    if unsupported := [name for name in formats if name not in makers]:
        raise ConfigError(
            f"only an analysis, or a run with intervals, has the format {unsupported[0]}",
            hint="use --format html, json, csv or png",
        )
    assert file is None or len(formats) == 1
    if any(makers[name] for name in formats if name in paper_figures.FORMATS):
        drawing.require_matplotlib()
    written: list[tuple[Format, Path]] = []
    for name in formats:
        path = file or directory / f"report.{name}"
        for part, make in makers[name]:
            target = path.with_name(f"{path.stem}{part}{path.suffix}")
            write_atomic(target, make(facts))
            written.append((name, target))
    return written


def as_json(facts: Facts) -> str:
    """Return a JSON document with ``format``, ``fedfleet`` and the fields of ``fl.report.facts.Facts``.

    Non-finite numbers become ``null``. Empty keys are omitted from ``answers`` to save space, because there is one
    entry per site, round and phase.
    """
    document = {"format": JSON_FORMAT, "fedfleet": __version__, **to_json_types(facts, _unpack)}
    return json.dumps(document, ensure_ascii=False, allow_nan=False) + "\n"


def rounds_csv(facts: Facts) -> str:
    """Return CSV with one row per round. Metric columns are named ``<place>_<metric>``, e.g. ``centre_loss``."""
    metrics = [(place, name) for place in formatting.PLACES for name in view.metric_names(facts.rounds)]
    metrics = [key for key in metrics if any(entry.metric(*key) is not None for entry in facts.rounds)]
    omitted = ("attempts", "measured", "answers", "parts_s", *(() if facts.run.app else ("phase",)))
    plain = [field.name for field in dataclasses.fields(Round) if field.name not in omitted]
    last = ("online", "wanted", "quorum", "deadline_s", "because")
    header = [*plain, "attempts", *last, *(f"{place}_{name}" for place, name in metrics)]
    rows = (
        [
            *(getattr(entry, name) for name in plain),
            len(entry.attempts),
            *(getattr(entry.attempts[-1], name) for name in last),
            *(entry.metric(*key) for key in metrics),
        ]
        for entry in facts.rounds
    )
    return table_csv(header, rows)


def sites_csv(facts: Facts) -> str:
    """Return CSV with one row per request: round, phase, attempt, site and outcome.

    Metric columns are named ``metric_<metric>``, and properties of simulated sites ``simulated_<key>``.
    """
    answers = [
        *facts.initialisation,
        *facts.preliminary,
        *(answer for entry in facts.rounds for answer in entry.answers),
    ]
    plain = [field.name for field in dataclasses.fields(Answer) if field.name not in ("metrics", "simulated")]
    names = sorted({name for answer in answers for name in answer.metrics})
    simulated_keys = [name for name in SIMULATED if any(name in answer.simulated for answer in answers)]
    rows = (
        [
            *(getattr(answer, name) for name in plain),
            *(answer.metrics.get(name) for name in names),
            *(answer.simulated.get(name) for name in simulated_keys),
        ]
        for answer in answers
    )
    return table_csv(
        [*plain, *(f"metric_{name}" for name in names), *(f"simulated_{name}" for name in simulated_keys)], rows
    )


def stacked_csv(results: Sequence[tuple[Mapping[str, object], AnalysisResult]], table: str | None = None) -> str:
    """Return one table of several analyses as CSV, each row after the columns that identify its analysis.

    Raises:
        ConfigError: If an analysis lacks the table, which is by default the main table of the first analysis.
    """
    table = next(iter(results[0][1].tables), None) if table is None else table
    parts = [(keys, *result.table(table)) for keys, result in results]
    columns = list(dict.fromkeys(column for _, names, _ in parts for column in names))
    rows = (
        [*keys.values(), *map(dict(zip(names, row, strict=True)).get, columns)]
        for keys, names, values in parts
        for row in values
    )
    return table_csv([*results[0][0], *columns], rows, is_exact=True)


def table_file_names(tables: Iterable[str]) -> list[str]:
    """Return a distinct part of a file name for each table of an analysis, whatever the tables are called."""
    found: list[str] = []
    for table in tables:
        name = re.sub(r"[^a-z0-9_]+", "-", table.lower()).strip("-")[:60] or "table"
        while name in found:
            name += f"-{len(found) + 1}"
        found.append(name)
    return found


def _analysis_files(found: Mapping[str, Any]) -> _Files:
    """Return the tables, figures and methods paragraph of a result. None of them needs the run's facts."""
    files: _Files = {}

    def add(kind: Format, names: Sequence[str], make: Callable[..., str | bytes], *arguments: object) -> None:
        ending, own = "".join(f"-{name}" for name in names if name), files.setdefault(kind, [])
        while ending in dict(own):
            ending += f"-{len(own) + 1}"
        own.append((ending, lambda _: make(*arguments)))

    for name, part in labels.parts(found).items():
        prefix, result, shown = name and table_file_names([name])[0], AnalysisResult(part), labels.labelled(part)
        endings = dict(zip(result.tables, table_file_names(result.tables), strict=True))
        for key in filter(result.tables.get, endings):
            add("csv", [prefix, endings[key]], result.to_csv, key)
        if name or part.get("labels") or analysis_tables.built_in_rows(part, "characteristics"):
            for table in analysis_tables.tables(shown, sys.maxsize):
                if table.name not in ("survival", "exclusions", "levels", "tests"):
                    notes = part["notes"] if table.name == "characteristics" else ()
                    add("csv", [prefix, endings[table.name], "formatted"], _formatted_csv, table, notes)
        for figure, kind in itertools.product(paper_figures.names(shown), paper_figures.FORMATS):
            add(kind, [prefix, figure], paper_figures.draw, shown, figure, kind)
    if methods := AnalysisResult(found).methods:
        add("txt", ["methods"], str, methods + "\n")
    return files


def _evidence_files(summary: RunSummary) -> _Files:
    """Return the tables, figures and methods paragraph of a run's evidence."""
    assert summary.evidence
    files: _Files = {}
    makers = list(_evidence_makers(summary.evidence, summary.methods))
    names = list(dict.fromkeys(name for _, name, _ in makers))
    endings = dict(zip(names, table_file_names(names), strict=True))
    for kind, name, make in makers:
        files.setdefault(kind, []).append((f"-{endings[name]}", functools.partial(_without_facts, make)))
    return files


def _evidence_makers(evidence: Evidence, methods: str) -> Iterator[tuple[Format, str, Callable[[], str | bytes]]]:
    """Yield each file's format, its name without a prefix, and the function that returns its content."""
    if evidence.external:
        yield "csv", "external", functools.partial(tables.external_csv, evidence)
    if evidence.intervals.models:
        yield "csv", "intervals", functools.partial(tables.intervals_csv, evidence)
    if evidence.baseline and evidence.baseline.units:
        yield "csv", "baseline", functools.partial(tables.baseline_csv, evidence.baseline)
    if evidence.roc_curve:
        columns = ("false_positive_rate", "true_positive_rate")
        yield (
            "csv",
            figures.roc_name(evidence),
            functools.partial(table_csv, columns, evidence.roc_curve, is_exact=True),
        )
    if evidence.calibration_curve:
        groups = [(group.predicted, group.observed, group.count) for group in evidence.calibration_curve]
        yield "csv", "calibration", functools.partial(table_csv, ("predicted", "observed", "rows"), groups)
    for name, (title, draw) in figures.drawings(evidence).items():
        for kind in paper_figures.FORMATS:
            yield kind, name, functools.partial(paper_figures.saved, draw, title, kind)
    yield "txt", "methods", lambda: f"{methods}\n"


def _without_facts(make: Callable[[], str | bytes], _facts: object) -> str | bytes:
    return make()


def _formatted_csv(table: console.Table, notes: Sequence[str]) -> str:
    """Return a table as it is printed. Excel needs the byte order mark to read units such as µg."""
    rows = [[re.sub(r"^ +(?=[-+=@])", "", text) for text in row] for row in table.rows]  # no indent hides a formula
    rows = [[re.sub(r"(?<![^ (])-(?=\d|$)", "\N{MINUS SIGN}", text) for text in row] for row in rows]
    return "\ufeff" + table_csv(table.columns, [*rows, *([note, *[""] * len(table.columns[1:])] for note in notes)])


def write_paper(name: str, found: Mapping[str, Any], directory: Path) -> None:
    """Write all files of an analysis from its result alone."""
    from fl.report.render.page import render_template

    _write_folder(render_template("paper_page.html", name=name, found=found), _analysis_files(found), directory)


def write_evidence(name: str, summary: RunSummary, directory: Path) -> None:
    """Write all files of a training run's evidence from its summary alone."""
    from fl.report.render.page import render_template

    _write_folder(
        render_template("evidence_page.html", name=name, summary=summary), _evidence_files(summary), directory
    )


def _write_folder(page: str, files: _Files, directory: Path) -> None:
    if "svg" in files:
        drawing.require_matplotlib()
    make_directory(directory)
    write_atomic(directory / "report.html", page)
    for kind, makers in files.items():
        for ending, make in makers:
            write_atomic(directory / f"report{ending}.{kind}", make(None))


def make_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as err:
        raise ConfigError(f"cannot create {directory}: {err.strerror}", hint="choose another --out") from err


def relabelled(found: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return a result with the ``[labels]`` of a file, which may be a whole run file, in place of its own."""
    if not isinstance(table := read_toml(file).get("labels"), dict):
        raise ConfigError(f"{file} has no [labels] table", hint='add [labels] with columns = { age = "Age" }')
    with located(str(file)):
        labels = load(LabelsSection, table, table="labels")
    for warning in labels.warnings(found["task"]):
        console.warn(warning)
    return {**found, "labels": to_dict(labels)}


def _html(facts: Facts) -> str:
    from fl.report.render.page import render

    return render(facts)


def _unpack(value: Any) -> Any:
    """Convert a dataclass to a dictionary, without the empty fields of an ``Answer``, and a time to text."""
    if dataclasses.is_dataclass(value):
        fields = ((field.name, getattr(value, field.name)) for field in dataclasses.fields(value))
        return {name: entry for name, entry in fields if not isinstance(value, Answer) or entry not in (None, {})}
    return value.isoformat() if isinstance(value, datetime.datetime) else value
