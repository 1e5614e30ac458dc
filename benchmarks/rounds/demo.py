"""Duration of ``make demo`` after installation, and its accuracy compared with centralised training."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.support.processes import cpu_s, descendants
from benchmarks.support.report import Row
from fl.journal.event_log import read
from fl.journal.events import RoundCommitted, RoundOpened


def demo_seconds(quick: bool) -> list[Row]:
    """Time the demo as a user runs it. ``--quick`` skips it."""
    if quick:
        print("skipped with --quick: demo_seconds takes too long", file=sys.stderr)
        return []
    import_s = min(_import_s() for _ in range(3))  # which also warms the caches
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
        passed_s, result = time.monotonic() - started, json.loads(printed)
        rounds = [it for it in read(Path(result["journal"])) if isinstance(it.event, RoundOpened | RoundCommitted)]
    training_s = rounds[-1].clock_s - rounds[0].clock_s
    most_s = 4 * import_s + training_s
    parts = f"{import_s:.1f} s to import torch and flwr, {training_s:.1f} s of training"
    behind = 100 * (result["central_accuracy"] - result["accuracy"])
    central = f"{100 * result['central_accuracy']:.1f} % with all data in one place"
    return [
        Row("demo_seconds", passed_s, "s", parts, "-", f"≤ {most_s:.1f}: 4 imports + training", passed_s <= most_s),
        Row("demo_cpu_seconds", work_s, "s", "-", "-", "≤ 60", work_s <= 60),
        Row("demo_accuracy_points_behind", behind, "points", central, "0", "≤ 1", behind <= 1),
    ]


def _import_s() -> float:
    began = time.monotonic()
    subprocess.run([sys.executable, "-c", "import torch, flwr"], check=True)
    return time.monotonic() - began
