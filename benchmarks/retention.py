"""A year of daily runs with the retention policy off and on: disk use by month, and page times at the end.

python -m benchmarks.retention [--quick] [--json]

One run of ``examples/digits`` is trained by a real federation of three sites. Each simulated day copies its journal
and its rows in SuperLink's database, and runs the real importer and retention code. Every 30th model is promoted.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from benchmarks.support.report import Row, main
from tests.support.real_centre import RealCentre
from tests.support.retention import Centre, Template

RUN_FILE = Path(__file__).parents[1] / "examples/digits/run.toml"
KEPT_DAYS = 30
PAGES = {"fleet": "/", "runs": "/runs", "run": "/runs/{last}", "models": "/models", "metrics": "/metrics"}
PAGE_MS = 250.0
MAX_GROWTH = 0.1
"""Once the policy deletes a run a day, the centre may grow at most this fraction as fast as without it."""
MB = 1e6


def year(quick: bool) -> Iterable[Row]:
    """Simulate 360 days twice; 90 with ``--quick``."""
    months = 3 if quick else 12
    with tempfile.TemporaryDirectory() as name:
        template = _real_run(Path(name, "real"))
        off, off_ms = _simulate(Path(name, "off"), template, months)
        on, on_ms = _simulate(Path(name, "on"), template, months, max_age_days=KEPT_DAYS, model_max_age_days=KEPT_DAYS)
    for month, (kept, everything) in enumerate(zip(on, off, strict=True), 1):
        is_smaller = month == 1 or sum(kept.values()) < sum(everything.values())
        total = f"{sum(everything.values()) / MB:.1f} without the policy"
        parts = ", ".join(f"{part} {size / MB:.2f}" for part, size in kept.items())
        yield Row(
            f"disk_mb_month_{month}", sum(kept.values()) / MB, "MB", total, parts, "below the baseline", is_smaller
        )
    on_kb, off_kb = (
        (sum(sizes[-1].values()) - sum(sizes[1].values())) / (30 * (months - 2)) / 1e3 for sizes in (on, off)
    )
    baseline = f"{off_kb:.0f} without the policy"
    yield Row(
        "growth_kb_day", on_kb, "kB", baseline, "", f"{MAX_GROWTH:.0%} of the baseline", on_kb < MAX_GROWTH * off_kb
    )
    for page, ms in on_ms.items():
        baseline = f"{off_ms[page]:.0f} without the policy"
        yield Row(f"{page}_page_ms", ms, "ms", baseline, "", f"both < {PAGE_MS:.0f}", max(ms, off_ms[page]) < PAGE_MS)


def _real_run(folder: Path) -> Template:
    from fl.flower.wire.leftovers import stored_runs

    folder.mkdir()
    centre = RealCentre(folder, sites=3)
    try:
        with centre.client() as client:
            name = client.start_run(file=f"secagg = false\n{RUN_FILE.read_text()}")
            centre.wait(lambda: client.run_state(name).state == "completed", "the run")
        centre.wait(
            lambda: all(run.is_finished for run in stored_runs(centre.home.superlink_database)), "its Flower run"
        )
    finally:
        centre.end()
    return Template(centre.home.runs / name, centre.home.superlink_database)


def _simulate(folder: Path, template: Template, months: int, **policy: float) -> tuple[list[Any], dict[str, float]]:
    """Return the sizes after each month, and the median time of each page at the end."""
    folder.mkdir()
    with contextlib.closing(Centre(folder, template)) as centre:
        centre.now_s -= 30 * months * 86_400
        centre.set_policy(**policy)
        sizes = []
        for day in range(1, 30 * months + 1):
            centre.pass_day(day)
            if day % 30 == 0:
                sizes.append(centre.sizes())
                print(f"day {day}: {sizes[-1]}", file=sys.stderr, flush=True)
        client = centre.control_plane.client()
        return sizes, {page: _median_ms(client, path.format(last=30 * months)) for page, path in PAGES.items()}


def _median_ms(client: Any, path: str) -> float:
    times = []
    for _ in range(11):
        start = time.perf_counter()
        client.get(path, headers={"accept": "text/html"}).raise_for_status()
        times.append(1e3 * (time.perf_counter() - start))
    return statistics.median(times[1:])


if __name__ == "__main__":
    main(str(__doc__), [year])
