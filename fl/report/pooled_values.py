"""The values of a script's calls of ``pooled``, for a run's report."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import ArrayFile
from fl.console import Table
from fl.errors import FLError
from fl.journal.checkpoint import model_path
from fl.journal.state import RunState
from fl.projects.script import POOLED
from fl.queries import pooled_estimates
from fl.report import formatting
from fl.report.csv_format import table_csv
from fl.workflows import standardisation

MAX_ROWS = 2000
"""On the page."""
COLUMNS = ("call", "column", "statistic", "value", "error")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PooledValue:
    """One statistic of one column. The value and its error are ``None`` if the data allows none."""

    call: str
    column: str
    statistic: str
    value: float | None
    error: float | None


def of_run(directory: Path, state: RunState) -> tuple[PooledValue, ...]:
    """Return the values that a run has computed, or else those that it has from its initial model."""
    overrides = state.measured.agreed if state.measured else {}
    if not overrides and state.initialised:
        path = model_path(directory, state.committed_rounds)
        with contextlib.suppress(FLError, OSError), ArrayFile(path) as model:  # retention may have deleted it
            overrides = standardisation.of_model(model)
    return tuple(value for name, entry in overrides.get(POOLED, {}).items() for value in _of_call(name, entry))


def _of_call(call: str, entry: Mapping[str, Any]) -> Iterator[PooledValue]:
    for name in entry["values"]:
        values = pooled_estimates.by_column(entry, name)
        errors = pooled_estimates.by_column(entry, name, "errors")
        statistics = _statistics(name, entry, values.shape[1])
        for column, index in np.ndindex(values.shape):
            yield PooledValue(
                call=call,
                column=pooled_estimates.column_name(entry, name, column),
                statistic=statistics[index],
                value=_unless_nan(values.item(column, index)),
                error=_unless_nan(errors.item(column, index)),
            )


def _statistics(name: str, entry: Mapping[str, Any], length: int) -> list[str]:
    if name == "quantiles":
        return [f"quantile {share:g}" for share in entry["call"]["q"]]
    if name == "counts":
        return [f"count of {label}" for label in entry.get("labels", {}).get("classes") or range(length)]
    return [name]


def _unless_nan(number: float) -> float | None:
    return None if math.isnan(number) else number


def table(values: Sequence[PooledValue]) -> Table:
    """Return the page's table."""
    rows = [(it.call, it.column, it.statistic, _text(it.value, 7), _text(it.error, 2)) for it in values[:MAX_ROWS]]
    note = f"Showing the first {MAX_ROWS:,} of {len(values):,} values" if len(values) > MAX_ROWS else ""
    return Table(columns=COLUMNS, rows=rows, text_columns=frozenset({0, 1, 2}), note=note)


def _text(number: float | None, digits: int) -> str:
    return formatting.NOTHING if number is None else f"{number:.{digits}g}"


def as_csv(values: Sequence[PooledValue]) -> str:
    """Return all values with all their digits."""
    return table_csv(COLUMNS, map(dataclasses.astuple, values), is_exact=True)
