"""The counters and the histogram of ``/metrics``. Every series exists from the first scrape."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from sqlalchemy.orm import Session

from server.store.totals import BUCKET_LABELS, ERROR_CODES, OUTCOMES, PHASES, STEPS, Totals

COUNTERS: dict[str, tuple[str, dict[str, Sequence[str]]]] = {
    "rounds": ("Committed rounds.", {}),
    "received_bytes": ("Bytes of updates received.", {}),
    "replies": ("Site replies by round phase and outcome.", {"phase": PHASES, "outcome": OUTCOMES}),
    "reply_errors": ("Replies that could not be used.", {"code": ERROR_CODES}),
    "run_failures": ("Times that a run has failed.", {}),
    "link_bytes": ("Bytes that sites uploaded and downloaded.", {"way": ("up", "down")}),
    "link_calls": ("RPCs from sites to the gateway.", {}),
}
"""Help text, and the values of each label."""


def collect(session: Session) -> Iterator[Metric]:
    """Yield the metric families."""
    totals = Totals.load(session)
    for name, (help_text, labels) in COUNTERS.items():
        family = CounterMetricFamily(f"fedfleet_{name}", help_text, labels=list(labels))
        for values in itertools.product(*labels.values()):
            family.add_metric(values, totals.get(name, *values))
        yield family
    steps = HistogramMetricFamily("fedfleet_step_seconds", "Duration of each step of a round.", labels=["step"])
    for step in STEPS:
        counts = itertools.accumulate(totals.get("step_bucket", step, bucket) for bucket in BUCKET_LABELS)
        buckets = list(zip(BUCKET_LABELS, counts, strict=True))
        steps.add_metric([step], buckets, totals.get("step_seconds", step))
    yield steps
