"""Server-side cost of the dashboard's pages, on a store from ``tests/support/seeds.py``."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable
from typing import Any

from benchmarks.control.api import room
from benchmarks.support.report import Row

FLEET_MS, FLEET_KB = 150.0, 200.0
RUN_MS = 250.0
HTML = {"accept": "text/html"}


def fleet_page_ms(quick: bool) -> Iterable[Row]:
    """Time the fleet page with 1,000 and 10,000 sites."""
    for sites, name in ((1000, "fleet_page_ms"), (10_000, "fleet_page_ms_10000")):
        with room(sites, 20 if quick else 200, 100) as (made, client):
            _install(made)
            value, size, none = _took(client, "/", quick)
        target = f"≤ {FLEET_MS:.0f} ms and ≤ {FLEET_KB:.0f} KB with {sites:,} sites"
        met = value <= FLEET_MS and size <= FLEET_KB * 1000
        yield Row(name, value, "ms", none, f"{size / 1000:.0f} KB of HTML", target, met)


def run_page_ms(quick: bool) -> Iterable[Row]:
    """Time the page of a run with 1,000 rounds of 100 sites."""
    with room(200, 100 if quick else 1000, 100) as (made, client):
        _install(made)
        value, size, none = _took(client, "/runs/1", quick)
    yield Row(
        "run_page_ms",
        value,
        "ms",
        none,
        f"{size / 1000:.0f} KB of HTML",
        f"≤ {RUN_MS:.0f} ms with 1,000 rounds × 100 sites",
        value <= RUN_MS,
    )


def _install(made: Any) -> None:
    from server import web

    web.install(made.app)


def _took(client: Any, path: str, quick: bool) -> tuple[float, int, str]:
    """Return a page's median time, its size, and a comparison with an empty page."""
    sizes, times = [], {}
    for asked in (path, "/sites/none"):
        client.get(asked, headers=HTML)
        took = []
        for _ in range(5 if quick else 20):
            begun = time.perf_counter()
            answer = client.get(asked, headers=HTML)
            took.append(1000 * (time.perf_counter() - begun))
        assert answer.status_code == (404 if asked == "/sites/none" else 200), answer.text
        times[asked] = statistics.median(took)
        sizes.append(len(answer.content))
    value, none = times.values()
    return value, sizes[0], f"{value / none:.0f} times an empty page"
