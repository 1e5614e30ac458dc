"""The files of a run's evidence: its tables, its figures and its methods."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator

from fl.metrics.estimates import Evidence
from fl.report.csv_format import table_csv
from fl.report.evidence import figures, tables
from fl.report.facts import Format
from fl.report.render import figures as figures_module


def makers(evidence: Evidence, methods: str) -> Iterator[tuple[Format, str, Callable[[], str | bytes]]]:
    """Yield each file's format, its name without a prefix, and the function that returns its content."""
    if evidence.intervals.units:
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
        for kind in figures_module.FORMATS:
            yield kind, name, functools.partial(figures_module.saved, draw, title, kind)
    yield "txt", "methods", lambda: f"{methods}\n"
