"""Benchmarks of rounds over distant connections and with many sites: round trips, the centre's CPU, and transfers.

python -m benchmarks.network [--quick] [--json] [NAME …]
"""

from __future__ import annotations

from benchmarks.link.runner import round_ratio
from benchmarks.network.large_app import large_flower_app
from benchmarks.network.rounds import centre_cpu, round_trips
from benchmarks.network.scale import sites_10, sites_100, sites_250, sites_1000
from benchmarks.network.transfers import (
    default_buffers,
    download_cpu,
    first_transfer,
    socket_buffers,
    transfer_cpu,
    upload_memory,
)
from benchmarks.support.report import main

if __name__ == "__main__":
    main(
        str(__doc__),
        [
            round_trips,
            centre_cpu,
            round_ratio,
            first_transfer,
            transfer_cpu,
            upload_memory,
            default_buffers,
            socket_buffers,
            large_flower_app,
            sites_10,
            sites_100,
            sites_250,
            sites_1000,
        ],
        parts=[download_cpu],
    )
