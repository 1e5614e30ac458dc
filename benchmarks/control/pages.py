"""Server-side cost of the dashboard's pages, on a store from ``tests/support/seeds.py``."""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Iterable, Iterator
from typing import Any

from benchmarks.control.api import control_plane
from benchmarks.support.report import Row

FLEET_MS, FLEET_KB = 150.0, 200.0
PAGE_MS = 250.0
SAMPLE_MS, HISTORY_MB = 150.0, 100.0
"""A sample may take 1 % of its interval."""
HTML = {"accept": "text/html"}


def fleet_page_ms(quick: bool) -> Iterable[Row]:
    """Time the fleet page with 1,000 and 10,000 sites, and a year of history."""
    for sites, name in ((1000, "fleet_page_ms"), (10_000, "fleet_page_ms_10000")):
        with _dashboard(sites, 20 if quick else 200, 100) as plane:
            _add_history(plane, quick)
            yield _page(plane, name, "/", quick, f"{sites:,} sites", FLEET_MS, FLEET_KB)


def run_page_ms(quick: bool) -> Iterable[Row]:
    """Time the page of a run with 1,000 rounds of 100 sites, including its bands and its site × round grid."""
    from tests.support import seeded_details

    with _dashboard(200, 100 if quick else 1000, 100) as plane:
        seeded_details.add(plane.store, plane.actions.home, time.time())
        yield _page(plane, "run_page_ms", "/runs/1", quick, "1,000 rounds × 100 sites")


def large_centre_ms(quick: bool) -> Iterable[Row]:
    """Time every page of a centre with 10,000 sites, 5,000 runs, 500 users and a year of history."""
    sites, runs = (1000, 500) if quick else (10_000, 5000)
    with _dashboard(sites, 20, 10, runs) as plane:
        size = f"{sites:,} sites and {runs:,} runs"
        for name, path in _populate(plane, quick).items():
            limits = (FLEET_MS, FLEET_KB) if name.startswith("fleet") else ()
            yield _page(plane, f"{name}_ms", path, quick, size, *limits)
        yield from _history_cost(plane, sites)


def large_fleet_ms(quick: bool) -> Iterable[Row]:
    """Time only the fleet page of that centre, and return its slowest time range."""
    sites, runs = (1000, 500) if quick else (10_000, 5000)
    with _dashboard(sites, 20, 10, runs) as plane:
        paths = [path for name, path in _populate(plane, quick).items() if name.startswith("fleet")]
        rows = [_page(plane, "large_fleet_ms", path, quick, f"{sites:,} sites", FLEET_MS, FLEET_KB) for path in paths]
    return [max(rows, key=lambda row: row.value)]


def _populate(plane: Any, quick: bool) -> dict[str, str]:
    """Add the data that only some pages need, and return the path of each page."""
    from benchmarks.control import seed
    from tests.support import seeded_details

    _add_history(plane, quick)
    seeded_details.add(plane.store, plane.actions.home, time.time())
    seed.shorten_queue(plane)
    seed.add_users(plane)
    model = seed.add_models(plane)
    return {
        **{f"fleet_{preset}": f"/?range={preset}" for preset in ("6h", "24h", "1y")},
        "history_api_1y": "/api/v1/history?range=1y",
        "site_1y": "/sites/clinic-0006?range=1y",
        "runs": "/runs",
        "runs_by_metric": "/runs?sort=sites/accuracy",
        "runs_by_best_and_tag": "/runs?sort=sites/loss&value=best&tag=baseline",
        "runs_api_by_metric": "/api/v1/runs?sort=sites/accuracy",
        "queries": "/runs?category=query",
        "compare_10": "/compare?" + "&".join(f"run={number}" for number in range(3, 33, 3)),
        "run": "/runs/1",
        "evaluation": f"/runs/{seeded_details.EVALUATION}",
        "vote": f"/runs/{seeded_details.VOTE}",
        "models": "/models",
        "model_card": "/models/2",
        "model_card_with_lineage": f"/models/{model}",
        **{f"admin_{name}": f"/admin/{name}" for name in ("users", "projects", "invitations")},
    }


def _history_cost(plane: Any, sites: int) -> Iterator[Row]:
    """Measure one availability sample, and the size of the history."""
    from sqlalchemy import func, select

    from server.store import buckets
    from server.store.tables import AvailabilityBucket, GatewayHeartbeat
    from server.views.site.history_recorder import INTERVAL_S, Recorder

    def measure(column: Any) -> int:
        with plane.store.read() as session:
            return int(session.scalar(select(func.sum(column))))

    now_s, recorder, took_ms = time.time(), Recorder(plane.store), []
    with plane.store.write() as session:
        session.merge(GatewayHeartbeat(number=1, started_s=0.0, at_s=now_s))
        buckets.prune(session, now_s)
    before_s = measure(AvailabilityBucket.observed_s)
    for _ in range(10):
        began_s = time.process_time()
        recorder.sample(now_s)
        took_ms.append(1000 * (time.process_time() - began_s))
    assert measure(AvailabilityBucket.observed_s) > before_s
    value, first = statistics.median(took_ms), f"{took_ms[0]:.0f} ms when it also counts the GPUs"
    target = f"≤ {SAMPLE_MS:.0f} ms with {sites:,} sites"
    yield Row("history_sample_ms", value, "CPU-ms", first, f"one sample in {INTERVAL_S} s", target, value <= SAMPLE_MS)
    size_mb = measure(func.length(AvailabilityBucket.by_site)) / 1e6
    target = f"≤ {HISTORY_MB:.0f} MB with {sites:,} sites"
    yield Row("history_mb", size_mb, "MB", "", "the sites' availability", target, size_mb <= HISTORY_MB)


@contextlib.contextmanager
def _dashboard(*size: int) -> Iterator[Any]:
    from fl.system.machine import memory
    from server import web

    memory.raise_gc_threshold()  # as the control plane does
    with control_plane(*size) as (plane, _):
        web.install(plane.app)
        yield plane


def _add_history(plane: Any, quick: bool) -> None:
    from benchmarks.control.seed import PROJECTS
    from tests.support import history_seeds

    history_seeds.fill(plane.store, time.time(), days=2 if quick else 365, projects=PROJECTS)


def _page(
    plane: Any, name: str, path: str, quick: bool, size: str, most_ms: float = PAGE_MS, most_kb: float | None = None
) -> Row:
    """Measure a page's median time, and compare it with an empty page."""
    empty_ms, _, _, _ = _measure(plane, "/sites/none", 404, quick)
    value, cpu_ms, queries, size_kb = _measure(plane, path, 200, quick)
    return Row(
        name,
        value,
        "ms",
        f"{value / empty_ms:.0f} times an empty page",
        f"{cpu_ms:.0f} CPU-ms, {queries} queries, {size_kb:.0f} KB",
        f"≤ {most_ms:.0f} ms{f' and ≤ {most_kb:.0f} KB' if most_kb else ''} with {size}",
        value <= most_ms and size_kb <= (most_kb or size_kb),
        comparison=(f"{value:.0f} ms", "an empty page", f"{value / empty_ms:.0f} times as long"),
    )


def _measure(plane: Any, path: str, status: int, quick: bool) -> tuple[float, float, int, float]:
    """Return the median wall and CPU time of a request in ms, its number of SQL statements, and its size in KB."""
    from sqlalchemy import event

    client, wall_ms, cpu_ms = plane.client(), [], []
    statements: list[None] = []

    def count(*_: object) -> None:
        statements.append(None)

    event.listen(plane.store.engine, "before_cursor_execute", count)
    client.get(path, headers=HTML)
    event.remove(plane.store.engine, "before_cursor_execute", count)
    for _ in range(5 if quick else 20):
        wall_s, cpu_s = time.perf_counter(), time.process_time()
        answer = client.get(path, headers=HTML)
        wall_ms.append(1000 * (time.perf_counter() - wall_s))
        cpu_ms.append(1000 * (time.process_time() - cpu_s))
        assert answer.status_code == status, answer.text
    return statistics.median(wall_ms), statistics.median(cpu_ms), len(statements), len(answer.content) / 1000
