"""Benchmarks of the link and the gateway: latency, throughput and idle cost.

python -m benchmarks.link [--quick] [--json] [NAME …]
"""

from __future__ import annotations

from benchmarks.link.exchange import large_exchange
from benchmarks.link.gateway import idle_1000_sites
from benchmarks.link.join import join_seconds
from benchmarks.link.liveness import dead_connection_seconds, slow_link_disconnects
from benchmarks.link.phases import phase_seconds
from benchmarks.link.runner import task_seconds
from benchmarks.link.superlink import superlink_patches
from benchmarks.support.report import main

if __name__ == "__main__":
    main(
        str(__doc__),
        [
            phase_seconds,
            large_exchange,
            idle_1000_sites,
            task_seconds,
            join_seconds,
            superlink_patches,
            dead_connection_seconds,
            slow_link_disconnects,
        ],
    )
