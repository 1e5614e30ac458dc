"""The model server's Prometheus metrics. Requests only update plain counters; a scrape converts them."""

from __future__ import annotations

import bisect
import collections
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from fl.serving.inference import Engine
from fl.serving.protocol import Response
from fl.serving.repository import Repository

if TYPE_CHECKING:
    from prometheus_client import Metric

PREFIX = "fedfleet_serving_"
DURATION_BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
VERSION_COUNTERS = {
    "server_errors": "Valid requests on which the model raised an error.",
    "non_finite": "Valid requests with a non-finite output.",
    "shadow_requests": "Copies of requests scored in shadow mode.",
    "shadow_errors": "Shadow requests with an error or a non-finite output.",
    "shadow_rows": "Rows compared with the active version.",
    "shadow_disagreed": "Compared rows with a different prediction.",
    "shadow_dropped": "Shadow requests dropped under load.",
}
"""Help texts of the exported fields of ``status.Counters``."""


class Metrics:
    """Counts inference requests. Only the event loop calls it."""

    def __init__(
        self, repository: Repository, engine: Engine, *, problems: Callable[[], Mapping[str, str]] = dict
    ) -> None:
        self._repository, self._engine, self._problems = repository, engine, problems
        self._requests = collections.Counter[tuple[str, int, int]]()
        self._rows = collections.Counter[tuple[str, int]]()
        self._total_s: dict[tuple[str, int], float] = collections.defaultdict(float)
        self._buckets: dict[tuple[str, int], list[int]] = collections.defaultdict(
            lambda: [0] * (len(DURATION_BOUNDS_S) + 1)
        )

    def record(self, name: str, version: int, code: int, rows: int, duration_s: float) -> None:
        """Count a request. Unknown names share one label, so that clients cannot create time series."""
        key = (name if version or name in self._repository.models else "", version)
        self._requests[*key, code] += 1
        if code == 200:
            self._rows[key] += rows
            self._total_s[key] += duration_s
            self._buckets[key][bisect.bisect_left(DURATION_BOUNDS_S, duration_s)] += 1

    def render(self) -> Response:
        """Return the response to a scrape."""
        import prometheus_client  # on first use, to shorten the start-up

        body = prometheus_client.generate_latest(self)
        return Response(body, content_type=b"text/plain; version=0.0.4; charset=utf-8")

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families."""
        from prometheus_client import PROCESS_COLLECTOR
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

        labels = ["model", "version"]
        requests = CounterMetricFamily(f"{PREFIX}requests", "Inference requests.", labels=[*labels, "code"])
        for (name, number, code), count in self._requests.items():
            requests.add_metric([name, str(number or ""), str(code)], count)
        rows = CounterMetricFamily(f"{PREFIX}rows", "Rows scored.", labels=labels)
        durations = HistogramMetricFamily(
            f"{PREFIX}request_duration_seconds", "Duration of successful requests, with the queue.", labels=labels
        )
        for (name, number), counts in self._buckets.items():
            rows.add_metric([name, str(number)], self._rows[name, number])
            buckets = zip([*map(str, DURATION_BOUNDS_S), "+Inf"], itertools.accumulate(counts), strict=True)
            durations.add_metric([name, str(number)], list(buckets), self._total_s[name, number])
        loaded = GaugeMetricFamily(f"{PREFIX}model_loaded", "Whether a version is in memory.", labels=labels)
        active = GaugeMetricFamily(f"{PREFIX}model_active", "Whether a version answers requests.", labels=labels)
        counters = {key: CounterMetricFamily(PREFIX + key, doc, labels=labels) for key, doc in VERSION_COUNTERS.items()}
        unknown = CounterMetricFamily(
            f"{PREFIX}unknown_categories", "Rows whose category counted as other.", labels=[*labels, "input"]
        )
        for model in self._repository.models.values():
            for version in model.versions:
                values = [model.name, str(version.number)]
                loaded.add_metric(values, version.predictor is not None)
                active.add_metric(values, version is model.serving)
                for name, count in version.unknown_categories.items():
                    unknown.add_metric([*values, name], count)
                for key, family in counters.items():
                    family.add_metric(values, getattr(version.counters, key))
        yield from (requests, rows, durations, loaded, active, unknown, *counters.values())
        yield GaugeMetricFamily(f"{PREFIX}queue_length", "Requests that wait or run.", self._engine.queue_length)
        unusable = GaugeMetricFamily(
            f"{PREFIX}file_error", "Whether a file of the server is unusable.", labels=["file"]
        )
        for what, problem in self._problems().items():
            unusable.add_metric([what], bool(problem))
        yield unusable
        yield from PROCESS_COLLECTOR.collect()
