"""Cost of the control plane's API, event hub, metrics and ingestion, on a store from ``tests/support/seeds.py``."""

from __future__ import annotations

import contextlib
import io
import json
import logging
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import httpx
import uvicorn

from benchmarks.support.report import Row

VIEWERS, VIEWERS_CORE = 200, 0.25
METRICS_MS, EVENTS_S, PAGE_RATIO, SHOW_RATIO = {1000: 50.0, 10_000: 300.0}, 5000.0, 1.5, 1.2
AHEAD_S = 1000.0
"""Offset of the store's timestamps into the future, so that sites do not go offline during a measurement."""


@contextlib.contextmanager
def control_plane(sites: int, rounds: int, cohort: int, runs: int = 3) -> Iterator[tuple[Any, Any]]:
    """Yield a control plane with a populated store, and a client for it."""
    from server.views.site import site_status
    from tests.support import control_planes, seeds

    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stderr(open(os.devnull, "w")):
        plane = control_planes.create(Path(name))
        size = seeds.Size(sites=sites, rounds=rounds, cohort=cohort, runs=runs)
        seeds.fill(plane.store, Path(name) / "home/models", time.time() + AHEAD_S, size)
        while site_status.refresh_stale(plane.store, time.time()) is not None:  # as the control plane does continuously
            pass
        yield plane, plane.client()


def sites_page_ratio(quick: bool) -> Iterable[Row]:
    """Compare the CPU time for a page of 100 sites in a large fleet and in a fleet of 1,000."""
    many = 10_000 if quick else 100_000
    with control_plane(1000, 20, 100) as (_, few_client), control_plane(many, 20, 100) as (_, client):
        for query, suffix in (("limit=100", ""), ("limit=100&state=ready", "_filtered")):
            took: dict[Any, list[float]] = {few_client: [], client: []}
            for _ in range(15 if quick else 40):
                for one, times in took.items():
                    begun = time.process_time()
                    answer = one.get(f"/api/v1/sites?{query}")
                    times.append(1000 * (time.process_time() - begun))
                    assert answer.status_code == 200, answer.text
            few, value = (statistics.median(times) for times in took.values())
            yield Row(
                f"sites_page_ratio{suffix}",
                value / few,
                "times",
                f"{few:.1f} ms with 1,000 sites",
                f"{value:.1f} ms with {many:,} sites",
                f"≤ {PAGE_RATIO:g} times with {many:,} sites",
                value / few <= PAGE_RATIO,
            )


def run_show_ratio(quick: bool) -> Iterable[Row]:
    """Compare ``fl run show`` with many runs and with 50, through the API and from the journals alone."""
    many = 500 if quick else 5000
    with control_plane(20, 20, 10, 50) as (_, few), control_plane(20, 20, 10, many) as (_, client):

        def fetch(one: Any, number: int) -> None:
            for path in ("", "/rounds"):
                answer = one.get(f"/api/v1/runs/{number}{path}")
                assert answer.status_code == 200, answer.text

        yield _show_row("", many, lambda: fetch(few, 1), lambda: fetch(client, 1))
    with tempfile.TemporaryDirectory() as name:
        few_home, home = (_with_journals(Path(name) / str(runs), runs) for runs in (50, many))
        yield _show_row("_journals", many, lambda: _show(few_home), lambda: _show(home))


def _with_journals(home: Path, number: int) -> Path:
    """Create a state directory with ``number`` runs of three rounds."""
    from tests.support import journals

    first = journals.journal(home / "runs" / "run-0")
    for copy in range(1, number):
        shutil.copytree(first, home / "runs" / f"run-{copy}", copy_function=os.link)
    return home


def _show(home: Path) -> None:
    from server.commands.run import offline

    with contextlib.redirect_stdout(io.StringIO()):
        offline.show(home, "run-7", as_json=True)


def _show_row(what: str, many: int, of_few: Callable[[], None], of_many: Callable[[], None]) -> Row:
    took: dict[Callable[[], None], list[float]] = {of_few: [], of_many: []}
    for _ in range(40):
        for show, times in took.items():
            begun = time.process_time()
            show()
            times.append(1000 * (time.process_time() - begun))
    few, value = (statistics.median(times) for times in took.values())
    return Row(
        f"run_show_ratio{what}",
        value / few,
        "times",
        f"{few:.1f} ms with 50 runs",
        f"{value:.1f} ms with {many:,} runs",
        f"≤ {SHOW_RATIO:g} times with {many:,} runs",
        value / few <= SHOW_RATIO,
    )


def metrics_ms(quick: bool) -> Iterable[Row]:
    """Time a scrape of ``/metrics`` with 1,000 and 10,000 sites."""
    for sites, most_ms in METRICS_MS.items():
        yield _metrics_ms(quick, sites, most_ms)


def _metrics_ms(quick: bool, sites: int, most_ms: float) -> Row:
    with control_plane(sites, 50 if quick else 500, 100) as (_, client):
        client.get("/metrics")  # the first scrape sums the history
        took = []
        for _ in range(5 if quick else 20):
            begun = time.perf_counter()
            answer = client.get("/metrics")
            took.append(1000 * (time.perf_counter() - begun))
            assert answer.status_code == 200
        empty = []
        for _ in range(10):
            begun = time.perf_counter()
            client.get("/api/v1/me")
            empty.append(1000 * (time.perf_counter() - begun))
    value = statistics.median(took)
    return Row(
        "metrics_ms" if sites == 1000 else f"metrics_ms_{sites}",
        value,
        "ms",
        f"{statistics.median(empty):.1f} ms for a request that reads nothing",
        f"{len(answer.content) / 1024:.0f} KiB of text",
        f"≤ {most_ms:.0f} ms with {sites:,} sites",
        value <= most_ms,
    )


@contextlib.contextmanager
def _serve(plane: Any) -> Iterator[str]:
    """Serve a control plane on a free loopback port; yields its URL."""
    server = uvicorn.Server(uvicorn.Config(plane.app, host="127.0.0.1", port=0, log_level="error", lifespan="off"))
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    while not server.started:
        time.sleep(0.01)
    try:
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        plane.live.close()
        server.should_exit = True
        thread.join(10)


def event_latency_ms(quick: bool) -> Iterable[Row]:
    """Time from publishing a change until ``Client.events`` yields it."""
    from server.client import Client
    from tests.support import control_planes

    latencies_ms = []
    with (
        control_plane(10, 2, 5) as (made, _),
        _serve(made) as address,
        contextlib.closing(Client(address, control_planes.LOCAL_TOKEN).events()) as events,
    ):
        next(events)  # the first keep-alive confirms the subscription
        for number in range(5 if quick else 20):
            began_s = time.perf_counter()
            made.live.publish("round", "benchmark", project="default", round=number, state="committed")
            next(event for event in events if event.topic == "round")
            latencies_ms.append(1000 * (time.perf_counter() - began_s))
    worst_ms, median = max(latencies_ms), f"median {statistics.median(latencies_ms):.0f} ms"
    yield Row("event_latency_ms", worst_ms, "ms at most", median, "", "< 1000", worst_ms < 1000)


def viewers_cpu(quick: bool) -> Iterable[Row]:
    """Measure CPU usage with live viewers and 20 events per second, half of them for the watched run."""
    from tests.support import control_planes

    watch_s = 5.0 if quick else 20.0
    with control_plane(10, 2, 5) as (plane, _), _serve(plane) as address:
        url = f"{address}/api/v1/events"
        headers = {"Authorization": f"Bearer {control_planes.LOCAL_TOKEN}"}
        names = [run["name"] for run in httpx.get(url[:-6] + "runs", headers=headers).json()["items"]]
        argv = [
            sys.executable,
            "-m",
            "benchmarks.control.viewers",
            url,
            control_planes.LOCAL_TOKEN,
            names[0],
            str(VIEWERS),
        ]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as viewers:
            while plane.live.watching < VIEWERS:
                time.sleep(0.05)
            cpu = time.process_time()
            time.sleep(watch_s / 2)
            idle = (time.process_time() - cpu) / (watch_s / 2)
            cpu, begun, number = time.process_time(), time.perf_counter(), 0
            while time.perf_counter() - begun < watch_s:
                plane.live.publish("round", names[number % 2], project="default", round=number, state="closed")
                number += 1
                time.sleep(0.05)
            used = (time.process_time() - cpu) / (time.perf_counter() - begun)
            time.sleep(1.0)
            received = json.loads(viewers.communicate("stop\n")[0])
    assert received == VIEWERS * ((number + 1) // 2), (received, number)  # no viewer missed an event
    yield Row(
        "viewers_cpu",
        used,
        "cores",
        f"{idle:.3f} cores while nothing changes",
        "1 core for the hub's event loop",
        f"≤ {VIEWERS_CORE:g} with {VIEWERS} viewers",
        used <= VIEWERS_CORE,
    )


def ingest_events_s(quick: bool) -> Iterable[Row]:
    """Measure journal ingestion into SQLite, in transactions of up to 2,000 lines."""
    from fl.config import load
    from fl.journal import events
    from fl.journal.event_log import Journal, read
    from fl.runfile import RunConfig
    from server.scheduler.ingest import BATCH_LINES, Ingest
    from server.store import Store
    from server.store.tables import Run
    from tests.support import control_planes
    from tests.support.centre_journals import create_journal

    rounds, cohort = (20 if quick else 200), tuple(f"site-{number:03d}" for number in range(100))
    report = {"device": "cuda", "wall_s": 1.0, "energy_j": 100.0, "samples_per_s": 1e3, "precision": "float32"}
    opened = {"attempt": 1, "seed": 1, "online": 100, "wanted": 100, "quorum": 50, "deadline_s": 60.0}
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        config = load(RunConfig, {"task": {"name": "digits"}, "run": {"name": "bench", "rounds": rounds}})
        directory = create_journal(home / "runs", config)
        with Journal(directory, durable=False) as journal:
            for number in range(1, rounds + 1):
                journal.append(events.RoundOpened(round=number, cohort=cohort, model_digest="0", **opened))
                for site in cohort:
                    update = {"digest": "0", "num_examples": 10, "metrics": {"loss": 0.5}, "report": report}
                    journal.append(
                        events.UpdateLanded(round=number, attempt=1, site=site, size_bytes=1000, waited_s=1.0, **update)
                    )
                closed = {"attempt": 1, "because": "all answered", "survivors": cohort, "missing": ()}
                journal.append(events.RoundClosed(round=number, **closed))
                committed = {"model_digest": "0", "state_digests": {}, "num_examples": 1000, "fold_s": 0.1}
                journal.append(events.RoundCommitted(round=number, metrics={"loss": 0.5}, **committed))
        begun = time.perf_counter()
        count = len(read(directory))
        only_read = count / (time.perf_counter() - begun)
        store = Store(home / "store.db")
        with store.write() as session:
            session.add(control_planes.a_run(directory.name, rounds_done=0))
        ingest, begun = Ingest(1, directory, 0, is_secure=False), time.perf_counter()
        while records := ingest.more()[:BATCH_LINES]:
            with store.write() as session:
                ingest.write(session, records)
            ingest.done(records)
        value = count / (time.perf_counter() - begun)
        with store.read() as session:
            assert session.get_one(Run, 1).lines == count
        store.close()
    yield Row(
        "ingest_events_s",
        value,
        "events/s",
        f"{only_read:,.0f} events/s read from the journal and discarded",
        "reading the journal",
        f"≥ {EVENTS_S:,.0f} events/s",
        value >= EVENTS_S,
    )
