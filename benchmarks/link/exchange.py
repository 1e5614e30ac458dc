"""Round-trip time of a large model and its updates, as files and through SuperLink."""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path

from benchmarks.link.phases import _wait
from benchmarks.support.report import Row
from server.flower import fab
from server.local import FederationConfig, LocalFederation

APP = Path(__file__).parents[1] / "apps" / "exchange"
SITES = 2
GB = 1e9


def exchange_ratio(quick: bool) -> list[Row]:
    """Time one training step at two sites with a 100 MB model (10 MB when quick), alternating both transfer paths.

    On a busy machine, SuperLink's database can stay locked long enough to fail the run. ``superlink_share`` is an upper
    bound on what a gateway between the ServerApp and SuperLink could save a Flower app.
    """
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        federation = FederationConfig(home=Path(name) / "home", sites=SITES)
        with LocalFederation(federation, say=lambda line: print(line, file=sys.stderr)) as running:
            out = Path(name) / "out.json"
            config = {"out": str(out), "home": str(federation.home), "sites": SITES}
            config |= {"hidden": 5_000 if quick else 48_000, "phases": 1 if quick else 7}
            running.control.start_run(fab.from_directory(APP), config)
            found = _wait(out, running.poll)

    def median(transfer: str, key: str) -> float:
        return statistics.median(phase[key] for phase in found[transfer])

    size = f"{found['bytes'] / 1e6:.0f} MB"
    ours, theirs = median("files", "s"), median("messages", "s")
    work, their_work = median("files", "cpu_s"), median("messages", "cpu_s")
    gateway = median("files", "gateway_cpu_s") / (2 * SITES * found["bytes"] / GB)
    share = 100 * median("messages", "superlink_cpu_s") / their_work
    task_mib, allowed_mib = found["task_bytes"] / 2**20, 3 * found["bytes"] / 2**20 + 250
    return [
        Row("superlink_share", share, "% of the CPU time through SuperLink", "–", "–", "–", True),
        Row(
            "task_peak_mib", task_mib, "MiB", "–", "–", f"≤ {allowed_mib:.0f} (3 models + 250)", task_mib <= allowed_mib
        ),
        Row(
            "exchange_ratio",
            ours / theirs,
            f"of the time, {size}",
            f"{theirs:.1f} s",
            "–",
            "≤ 0.15",
            ours <= 0.15 * theirs,
        ),
        Row(
            "exchange_cpu_ratio",
            work / their_work,
            "of the CPU time",
            f"{their_work:.1f} s",
            "–",
            "≤ 0.3",
            work <= 0.3 * their_work,
        ),
        Row("gateway_cpu_s_per_gb", gateway, "s", "–", "–", "≤ 3", gateway <= 3),
    ]
