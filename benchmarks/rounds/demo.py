"""Duration of ``make demo`` after installation, and its accuracy compared with centralised training."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time

from benchmarks.support.processes import cpu_s, descendants
from benchmarks.support.report import Row


def demo_seconds(quick: bool) -> list[Row]:
    """Time the demo as a user runs it. ``--quick`` skips it."""
    if quick:
        print("skipped with --quick: demo_seconds takes too long", file=sys.stderr)
        return []
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as home:
        command = [sys.executable, "-m", "fl.cli", "demo", "--json", "--home", home]
        started = time.monotonic()
        work_s = 0.0
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
            # A process that exits without being waited for drops out of the sum, so only increases count.
            before_s = 0.0
            while demo.poll() is None:
                now_s = sum(map(cpu_s, descendants(os.getpid())))
                work_s, before_s = work_s + max(0.0, now_s - before_s), now_s
                time.sleep(0.25)
            printed, _ = demo.communicate()
        passed_s = time.monotonic() - started
    result = json.loads(printed)
    behind = 100 * (result["central_accuracy"] - result["accuracy"])
    central = f"{100 * result['central_accuracy']:.1f} % with all data in one place"
    return [
        Row("demo_seconds", passed_s, "s", "-", "2 cores", "≤ 40", passed_s <= 40),
        Row("demo_cpu_seconds", work_s, "s", "-", "-", "≤ 60", work_s <= 60),
        Row("demo_accuracy_points_behind", behind, "points", central, "0", "≤ 1", behind <= 1),
    ]
