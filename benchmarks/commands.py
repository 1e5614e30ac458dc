"""Start-up latency: ``fl --help``, the demo's first line, and the second message of an unmodified Flower app.

python -m benchmarks.commands [--quick] [--json] [NAME …]
"""

from __future__ import annotations

import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.link.runner import FL, _group, _up
from benchmarks.support.report import Row, main

APP = Path(__file__).parents[1] / "examples" / "flower_app"


def first_words(quick: bool) -> list[Row]:
    """Measure the median time to the first line of output, compared with a bare Python."""

    def median_s(*argv: str) -> float:
        return statistics.median(_first_line_s(argv) for _ in range(3 if quick else 7))

    limit = f"{median_s(sys.executable, '-c', 'print()'):.3f} s: Python alone"
    help_s, demo_s = median_s(*FL, "--help"), median_s(*FL, "demo")
    return [
        Row("help_seconds", help_s, "s", "-", limit, "≤ 0.4", help_s <= 0.4),
        Row("first_line_seconds", demo_s, "s", "-", limit, "≤ 0.5", demo_s <= 0.5),
    ]


def second_message(quick: bool) -> list[Row]:
    """Time a message from claim to reply at the slower of two real sites.

    The result is the median of messages 2 to 6, and includes waiting for the ServerApp's upload.
    """
    from fl.simulation import simulate_app

    with _group() as (group, directory):
        home = directory / "home"
        _up(group, home, 2)
        argv = [*FL, "run", "start", str(APP), "-c", "rounds=6", "--home", str(home)]
        subprocess.run(argv, check=True, capture_output=True, timeout=300)
        logs = (re.findall(r"([\d.]+) s in all", log.read_text()) for log in (home / "sites").rglob("runner.log"))
        second_s = max(statistics.median(map(float, times[1:])) for times in logs)
    _, warm = (simulate_app(APP, sites=2, run_config={"rounds": 2}, workers=1) for _ in range(2))
    work_s = warm.seconds / warm.answered
    more_s, limit = second_s - work_s, f"{work_s:.2f} s: the same work in one process"
    return [Row("second_message_seconds", more_s, "s more", "-", limit, "≤ 0.5", more_s <= 0.5)]


def _first_line_s(argv: tuple[str, ...]) -> float:
    with tempfile.TemporaryDirectory() as directory:
        began = time.perf_counter()
        with subprocess.Popen(argv, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            process.stdout.readline()
            passed_s = time.perf_counter() - began
            process.terminate()
            process.communicate()
    return passed_s


if __name__ == "__main__":
    main(str(__doc__), [first_words, second_message])
