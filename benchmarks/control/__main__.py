"""Benchmarks of the control plane: pages, metrics, journal ingestion, live views and disaster recovery.

python -m benchmarks.control [--quick] [--json] [NAME …]
"""

from __future__ import annotations

from benchmarks.control.api import (
    event_latency_ms,
    ingest_events_s,
    metrics_ms,
    run_show_ratio,
    sites_page_ratio,
    viewers_cpu,
)
from benchmarks.control.centre import change_seen_s, refusals
from benchmarks.control.pages import fleet_page_ms, large_centre_ms, large_fleet_ms, run_page_ms
from benchmarks.control.recovery import restore_s
from benchmarks.support.report import main

if __name__ == "__main__":
    main(
        str(__doc__),
        [
            refusals,  # first: a child's peak memory includes that of its parent
            change_seen_s,
            fleet_page_ms,
            run_page_ms,
            large_centre_ms,
            sites_page_ratio,
            run_show_ratio,
            ingest_events_s,
            viewers_cpu,
            event_latency_ms,
            metrics_ms,
            restore_s,
        ],
        parts=[large_fleet_ms],
    )
