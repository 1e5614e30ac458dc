"""Formats pipelines for the dashboard: the states of executions and their stages, and the gate's metrics over time."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

from fl.report import formatting
from fl.report.render import charts
from fl.report.render.view import sorted_metrics
from server.store.pipelines import EXECUTOR, STAGES
from server.views.pipelines import ExecutionRow, PipelineRow, StageRunRow
from server.web.history import with_time_ticks
from server.web.page import when

STATES = {
    "running": ("good", "running"),
    "waiting_for_release": ("warn", "waiting for release"),
    "succeeded": ("good", "succeeded"),
    "rejected": ("warn", "rejected"),
    "skipped": ("idle", "skipped"),
    "failed": ("bad", "failed"),
    "cancelled": ("idle", "cancelled"),
}
"""Severity level and label of each execution state."""

MAX_CHARTS = 6


@dataclasses.dataclass(frozen=True, slots=True)
class Stage:
    """A stage of a definition, with its status in one execution."""

    title: str
    level: str
    label: str
    runs: Sequence[StageRunRow]


def status(row: PipelineRow) -> tuple[str, str]:
    """Return a pipeline's severity level and label."""
    if row.is_suspended:
        return "bad" if row.suspended_by == EXECUTOR.who else "idle", "suspended"
    return STATES[row.last.state] if row.last else ("idle", "no execution yet")


def stages(names: Sequence[str], row: ExecutionRow) -> list[Stage]:
    """Return the status of an execution's stages. ``names`` are the stages of its definition."""
    reached = STAGES.index(row.stage) if row.stage else -1
    found = []
    for position, name in enumerate(STAGES):
        runs = [run for run in row.runs if run.stage == name]
        if name not in names and not runs:
            continue
        if position < reached or row.state == "succeeded":
            level, label = "good", "passed" if name in ("data_check", "gate") else "done"
        elif position == reached:
            level, label = STATES[row.state]
            label = label.removesuffix(" for release")
        else:
            level, label = "idle", "not run" if row.finished_s else "pending"
        found.append(Stage(name.replace("_", " "), level, label, runs))
    return found


def metric_charts(executions: Sequence[ExecutionRow], gate: Mapping[str, Any]) -> list[charts.Chart]:
    """Return a chart over time for each metric that the gate has evaluated, with the gate's current thresholds."""
    rows = sorted((row for row in executions if row.metrics), key=lambda row: row.created_s)
    names = sorted_metrics(name for row in rows for name in row.metrics)
    names.sort(key=lambda name: name not in gate.get("sites", {}))
    times_s = [row.created_s for row in rows]
    heads = {row.created_s: f"execution {row.number}, model {row.model}, {when(row.created_s)}" for row in rows}
    axis = charts.XAxis("time", heads.__getitem__, lambda at_s: f"in {heads[at_s]}", str)
    found = []
    for name in names[:MAX_CHARTS]:
        values = [math.nan if (value := row.metrics.get(name)) is None else value for row in rows]
        series = [
            charts.Series("failed", f"threshold: {end.replace('_', ' ')}", [bound] * len(rows))
            for end, bound in gate.get("sites", {}).get(name, {}).items()
            if bound is not None
        ]
        series.append(charts.Series("sites", "evaluated model", values))
        chart = charts.lines(name, times_s, series, functools.partial(formatting.metric, name), along=axis)
        found.append(with_time_ticks(chart, times_s[0], times_s[-1]))
    return found
