"""The dashboard's comparison of runs.

A run's position in the comparison selects its colour and dash pattern (``k-run0`` to ``k-run9`` in ``runs.css``), so
that it looks the same in every chart, legend and table.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import time
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request
from fastapi.responses import Response

from fl.errors import FLError, InputError
from fl.report import formatting
from fl.report.analysis import analysis_tables
from fl.report.render import charts
from server.api.context import Context, context_of
from server.api.errors import status_of
from server.views.page import Visible, find_run
from server.views.run import run_comparison, run_list, run_metrics, run_results
from server.views.run.run_comparison import MAX_RUNS, Compared
from server.views.run.runs import Curve, RunRow
from server.web.page import authenticate_view, render

router = APIRouter()

MAX_OFFERED = 50
"""Number of runs in the picker, in addition to the selected ones."""
MAX_CHARTS = 12
MAX_POINTS = 250
"""A longer curve is downsampled, because a chart has up to ten of them."""
MAX_VALUE_LENGTH = 200
"""Number of characters of a setting's value that are shown."""


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A row of a table with one column per run."""

    name: str
    detail: str
    cells: Sequence[str]
    marked: Sequence[bool]
    """Which cells are highlighted."""


@router.get("/compare")
def compare(request: Request, run: Annotated[list[str] | None, Query()] = None, text: str = "") -> Response:
    """Render the picker and, if it has a valid selection, the comparison."""
    current, context = authenticate_view(request), context_of(request)
    names, text = list(dict.fromkeys(filter(None, run or ()))), text[:128]
    found = error = None
    with context.store.read() as session:
        now_s, visible = time.time(), current.visible
        if 2 <= len(names) <= MAX_RUNS:
            found = run_comparison.compare(session, now_s, names, visible=visible, prices=context.prices)
            selected = found.runs
        else:
            stored = dict.fromkeys(find_run(session, name, visible) for name in names[:MAX_OFFERED])
            selected = run_list.rows_with_metrics(session, now_s, list(stored))
        analyses = [row for row in selected if row.run_kind.has_estimates]
        category = "" if text else "analysis" if analyses else "training"
        offered = run_list.runs(
            session, now_s, text=text, category=category, limit=MAX_OFFERED, visible=visible, with_metrics=False
        )
    if len(names) > MAX_RUNS:
        error = InputError(
            f"the selection has {formatting.plural(len(names), 'run')}, but at most {MAX_RUNS} can be compared"
        )
    results = _results(context, analyses, visible) if found and analyses else {}
    numbers = {row.number for row in selected}
    return render(
        request,
        "compare.html",
        current,
        status=status_of(error) if error else 200,
        error=error,
        compared=found,
        estimates=analysis_tables.side_by_side(results) if results else None,
        has_rounds=any(row.run_kind.has_rounds for row in selected),
        selected=selected,
        offered=[row for row in offered.items if row.number not in numbers],
        has_more=offered.next is not None,
        text=text,
        **(_tables_and_charts(found) if found else {}),
    )


def _results(context: Context, runs: Sequence[RunRow], visible: Visible) -> dict[str, Mapping[str, Any]]:
    """Return the results of the completed analyses by heading. A run's own page explains an unreadable result."""
    results = {}
    with context.store.read() as session:
        for row in (row for row in runs if row.state == "completed"):
            with contextlib.suppress(FLError):
                answer = run_results.query_result(session, context.home, find_run(session, row.name, visible), visible)
                results[f"#{row.number} {row.title}"] = answer.result
    return results


def _tables_and_charts(found: Compared) -> dict[str, object]:
    main = run_metrics.key_metrics(
        [key for key, by_run in found.curves.items() if row.name in by_run] for row in found.runs
    )
    keys = sorted(found.curves, key=lambda key: (key not in main, run_metrics.display_order(key)))
    return {
        "differences": [_setting(key, found) for key in found.differences or ()],
        "settings": [_setting(key, found) for key in found.all_settings],
        "metrics": [
            _metric(key, value, found.runs)
            for key in keys
            for value in (("last",) if run_metrics.name_of(key) == "epsilon" else ("last", "best"))
        ],
        "charts": [_chart(key, found) for key in keys[:MAX_CHARTS]],
    }


def _setting(key: str, found: Compared) -> Row:
    """Return a setting's row, in which the values that differ from the first run's are marked."""
    values = found.all_settings[key]
    # A Flower app's stored run config has only its overrides.
    apps = {row.title for row, value in zip(found.runs, values, strict=True) if value and row.is_app}
    cells = [
        _value(value) if value else "default" if row.title in apps and row.is_app else formatting.NOTHING
        for row, value in zip(found.runs, values, strict=True)
    ]
    if len(set(cells)) < len(set(values)):  # such as the number 1 and the text "1"
        cells = [_shorten(value) or cell for value, cell in zip(values, cells, strict=True)]
    return Row(
        key,
        "",
        cells,
        [value != values[0] and cell != formatting.NOTHING for value, cell in zip(values, cells, strict=True)],
    )


def _value(stored: str) -> str:
    value = json.loads(stored)
    if isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        return _shorten(formatting.names(value))
    return _shorten(value if isinstance(value, str) and value else json.dumps(value, ensure_ascii=False))


def _shorten(text: str) -> str:
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"


def _metric(key: str, value: str, runs: Sequence[RunRow]) -> Row:
    """Return the row of a metric's ``last`` or ``best`` values, in which the best run is marked."""
    found = [row.metrics.get(key) for row in runs]
    numbers = [each and (each.best if value == "best" else each.last) for each in found]
    finite = {number for number in numbers if isinstance(number, float)}
    directions = {each.direction for each in found if each and each.direction}
    winner = None
    if len(finite) > 1 and len(directions) == 1:
        winner = max(finite) if directions == {"higher"} else min(finite)
    cells = [each.text(key, value) if each else formatting.NOTHING for each in found]
    marked = [winner is not None and number == winner for number in numbers]
    return Row(run_metrics.name_of(key), f"{value}, {_place(key)}", cells, marked)


def _chart(key: str, found: Compared) -> charts.Chart:
    name = run_metrics.name_of(key)
    curves = {run: _downsampled(points) for run, points in found.curves[key].items()}
    columns = sorted({at for points in curves.values() for at in points})
    series = [
        charts.Series(f"run{position}", f"#{row.number} {row.title}", [curves[row.name].get(at) for at in columns])
        for position, row in enumerate(found.runs)
        if row.name in curves
    ]
    chart = charts.lines(f"{name}, {_place(key)}", columns, series, lambda value: formatting.metric(name, value))
    if any(len(points) > MAX_POINTS for points in found.curves[key].values()):
        return dataclasses.replace(chart, note="long runs are downsampled; the results use every round")
    return chart


def _downsampled(points: Curve) -> dict[int, float | None]:
    """Return values by round, always with the last. Strides are powers of two, so that runs keep common rounds."""
    stride = 1 << ((len(points) - 1) // MAX_POINTS).bit_length()
    return {int(at or 0): value for at, value in (*points[::stride], points[-1])}


def _place(key: str) -> str:
    place = key.partition("/")[0]
    return str(formatting.PLACES.get(place, place))  # type: ignore[call-overload]
