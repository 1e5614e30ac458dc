"""Benchmarks of rounds: server memory, aggregation speed, journal overhead and the demo's duration.

python -m benchmarks.rounds [--quick] [--json] [NAME …]
"""

from __future__ import annotations

from benchmarks.rounds.aggregation import fold_bandwidth_share, fold_memory_models
from benchmarks.rounds.demo import demo_seconds
from benchmarks.rounds.journal import journal_overhead
from benchmarks.rounds.server_memory import server_memory_models
from benchmarks.support.report import main

if __name__ == "__main__":
    main(str(__doc__), [fold_bandwidth_share, fold_memory_models, journal_overhead, server_memory_models, demo_seconds])
