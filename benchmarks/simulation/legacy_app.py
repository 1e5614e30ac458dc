"""Time ``examples/legacy_app``: ``python -m benchmarks.simulation.legacy_app BACKEND SITES ROUNDS``.

The working directory receives the app's ``final_model.pt``, and ``seconds.json`` with the time of the whole
simulation and of each round. The built-in backend also records a journal, as ``fl sim run`` does.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import sys
import time
from pathlib import Path

from simulations.app import Backend, simulate_app

APP = Path(__file__).parents[2] / "examples" / "legacy_app"


class RoundTimes(logging.Handler):
    """Notes when Flower's legacy server logs the start of a round, and the end of the last one."""

    def __init__(self) -> None:
        super().__init__()
        self.times: list[float] = []

    def emit(self, record: logging.LogRecord) -> None:
        if str(record.msg).startswith(("[ROUND", "[SUMMARY]")):
            self.times.append(time.perf_counter())


def measure(backend: Backend, sites: int, rounds: int) -> None:
    rounds_log = RoundTimes()
    logging.getLogger("flwr").addHandler(rounds_log)
    result = simulate_app(
        APP,
        sites=sites,
        run_config={"rounds": rounds},
        workers=len(os.sched_getaffinity(0)),
        backend=backend,
        journal=None if backend == "ray" else "journal",
    )
    rounds_s = [end - start for start, end in itertools.pairwise(rounds_log.times)]
    Path("seconds.json").write_text(json.dumps({"run": result.seconds, "rounds": rounds_s}))


if __name__ == "__main__":
    measure("ray" if sys.argv[1] == "ray" else "in-process", int(sys.argv[2]), int(sys.argv[3]))
