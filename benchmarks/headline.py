"""The headline benchmarks, in about 12 minutes once the peers are installed. Needs root, for network namespaces.

python -m benchmarks.headline [--write]

A federation stays idle while the other benchmarks run one after another, and is measured last. A benchmark that fails
does not stop the others, but nothing is written then.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from benchmarks import idle
from benchmarks.support.report import Row, describe_machine
from tests.support import peers
from tests.support.link import netns

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "performance.md"
TABLE = re.compile(r"(?<=<!-- headline -->\n).*?(?=<!-- /headline -->)", re.DOTALL)
PEERS = ("simulators",)
MEASUREMENTS = (
    "idle centre_ready",
    "rounds demo_seconds",
    "control large_fleet_ms",
    "network default_buffers download_cpu",
    "simulation small_models",
)
LABELS = {
    "idle_site_mib": "an idle site's memory",
    "idle_site_cpu_s_per_minute": "its CPU time",
    "idle_centre_mib": "an idle centre's memory, with three sites",
    "idle_centre_cpu_s_per_minute": "its CPU time",
    "idle_centre_written_kib_per_minute": "its disk writes",
    "first_task_delay": "`fl run start` of one round of the digits after standby, until the run has ended",
    "centre_ready": "`fl server up` until it is ready",
    "demo_seconds": "`fl demo`",
    "default_buffers_download": "the first 500 MB at 150 ms and 1 Gbit/s with Linux's default buffers, down",
    "default_buffers_upload": "the same, up",
    "download_cpu_ratio": "CPU time of a download, at both ends",
    "w1_vs_flower": "a simulated round of a small MLP",
    "w1_vs_pfl": "the same",
    "w2_vs_flower": "a simulated round of a small CNN",
    "w2_vs_pfl": "the same",
    "large_fleet_ms": "the dashboard's overview with 10,000 sites and 5,000 runs, in its slowest time range",
}


def table(rows: Iterable[Row]) -> str:
    """Return the rows that have a label as a Markdown table."""
    by_name = {row.row: row for row in rows}
    lines = ["| measurement | fedfleet | baseline | ratio |", "|---|---|---|---|"]
    for name, label in LABELS.items():
        if row := by_name.get(name):
            ours, baseline, ratio = row.comparison or (f"{row.value:.3g} {row.unit}", row.baseline, "")
            lines.append(f"| {label} | {ours} | {baseline} | {ratio} |")
    return "\n".join(lines) + "\n"


def main() -> int:
    """Measure and print the table, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help=f"replace the table in {PAGE.name}")
    writes = parser.parse_args().write
    if reason := netns.why_not():
        parser.exit(1, f"this benchmark {reason}\n")
    try:
        for peer in PEERS:
            peers.python(peer)
    except peers.MissingPeerError as err:
        parser.exit(1, f"{err}\n")
    began, rows, failed = time.monotonic(), list[Row](), list[str]()
    with idle.federation(quick=False) as federation:
        federation.start_centre()
        federation.train()
        for words in MEASUREMENTS:
            argv = [sys.executable, "-m", *f"benchmarks.{words} --json".split()]
            done = subprocess.run(argv, stdout=subprocess.PIPE, text=True, check=False)
            found = [] if done.returncode else [Row(**row) for row in json.loads(done.stdout)]
            print(f"after {time.monotonic() - began:.0f} s:", *found, sep="\n  ", file=sys.stderr, flush=True)
            rows += found
            failed += [words] if done.returncode else []
        rows += federation.rows()
    print(table(rows), f"took {(time.monotonic() - began) / 60:.1f} minutes", sep="\n")
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    elif writes:
        text = f"Measured with {describe_machine()}.\n\n{table(rows)}"
        PAGE.write_text(TABLE.sub(lambda _: text, PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
