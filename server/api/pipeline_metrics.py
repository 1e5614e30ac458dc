"""The part of ``/metrics`` about pipelines.

A scrape makes a fixed number of queries, and finds each pipeline's latest executions through the index on
``(pipeline, number)``, so that it does not read the whole history.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from typing import Any

from prometheus_client.core import GaugeMetricFamily
from sqlalchemy import ColumnElement, Row, func, select
from sqlalchemy.orm import InstrumentedAttribute, Session

from fl.report.render.view import sorted_metrics
from server.store.pipelines import EXECUTOR, UNFINISHED
from server.store.tables import Execution, Pipeline

MAX_PIPELINES = 1000
"""Number of pipelines that have series; suspended and failing ones first."""
MAX_METRICS = 10
"""Number of model metrics per pipeline."""
RESULTS = ("succeeded", "waiting_for_release", "rejected", "failed")
"""States that count as a result. A skipped or cancelled execution must not resolve the alert for an earlier failure."""

_GAUGES: dict[str, tuple[str, *tuple[str, ...]]] = {
    "suspended": ("1 for each pipeline that the centre or a user has suspended.", "by"),
    "next_timestamp_seconds": ("Unix time of the next scheduled execution.",),
    "last_success_timestamp_seconds": ("Unix time at which an execution last succeeded.",),
    "last_result": ("1 for the result of the latest execution that was not skipped or cancelled.", "kind", "result"),
    "unfinished_seconds": ("Time for which an execution has been running or waiting for its release.", "state"),
    "metric": ("A metric of the model in the latest evaluation by the pipeline's gate.", "metric"),
}
"""Help text and further labels."""

_Sample = tuple[str, tuple[str, ...], float]


def collect(session: Session, now_s: float) -> Iterator[GaugeMetricFamily]:
    """Yield the metric families."""
    families = {
        name: GaugeMetricFamily(f"fedfleet_pipeline_{name}", help_text, labels=["project", "pipeline", *labels])
        for name, (help_text, *labels) in _GAUGES.items()
    }
    names = {}
    for row in _pipelines(session):
        names[row.number] = [row.project, row.name]
        for name, labels, value in _samples(row):
            families[name].add_metric([*names[row.number], *labels], value)
    unfinished = select(
        Execution.pipeline, Execution.state, func.min(Execution.created_s), func.min(Execution.changed_s)
    )
    unfinished = unfinished.where(Execution.state.in_(UNFINISHED)).group_by(Execution.pipeline, Execution.state)
    for pipeline, state, created_s, changed_s in session.execute(unfinished):
        if pipeline in names:
            since_s = created_s if state == "running" else changed_s
            families["unfinished_seconds"].add_metric([*names[pipeline], state], max(0.0, now_s - since_s))
    count = session.scalar(select(func.count()).where(Pipeline.deleted_s.is_(None))) or 0
    yield GaugeMetricFamily("fedfleet_pipelines", "Number of pipelines.", value=count)
    yield from families.values()


def _pipelines(session: Session) -> Sequence[Row[Any]]:
    def latest(column: InstrumentedAttribute[Any], condition: ColumnElement[bool]) -> ColumnElement[Any]:
        found = select(column).where(Execution.pipeline == Pipeline.number, condition)
        return found.order_by(Execution.number.desc()).limit(1).correlate(Pipeline).scalar_subquery()

    return session.execute(
        select(
            *(Pipeline.number, Pipeline.project, Pipeline.name, Pipeline.definition),
            *(Pipeline.suspended_by, Pipeline.next_s),
            latest(Execution.state, Execution.state.in_(RESULTS)).label("result"),
            latest(Execution.finished_s, Execution.state == "succeeded").label("succeeded_s"),
            latest(Execution.metrics, Execution.metrics != "{}").label("metrics"),
        )
        .where(Pipeline.deleted_s.is_(None))
        .order_by(Pipeline.suspended_by == "", Pipeline.failures.desc(), Pipeline.number)
        .limit(MAX_PIPELINES)
    ).all()


def _samples(row: Row[Any]) -> Iterator[_Sample]:
    if row.suspended_by:
        yield "suspended", ("centre" if row.suspended_by == EXECUTOR.who else "user",), 1
    if row.next_s is not None:
        yield "next_timestamp_seconds", (), row.next_s
    if row.succeeded_s is not None:
        yield "last_success_timestamp_seconds", (), row.succeeded_s
    if row.result:
        yield "last_result", ("training" if json.loads(row.definition).get("run") else "monitoring", row.result), 1
    metrics = json.loads(row.metrics or "{}")
    for name in sorted_metrics(metrics)[:MAX_METRICS]:
        if isinstance(metrics[name], int | float) and math.isfinite(metrics[name]):
            yield "metric", (name,), metrics[name]
