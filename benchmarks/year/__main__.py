"""Rounds, restarts and dashboard pages after a year of nightly runs, as multiples of their times on a new federation.

python -m benchmarks.year [--keep DIRECTORY] [--quick] [--json] [NAME …]

A real centre with SQLite and three sites complete one night: a plain run and a secure, private run, of 100 rounds each.
That is the new federation. The aged one has a copy of that night for each of 365 days (ageing.py). The model is tiny,
so that training hides no overhead. Both federations run side by side, and take turns. Times are medians.

--keep builds both in DIRECTORY, which takes 2 GB, and reuses them until their certificates expire after a week.
The name "build" does only that. A measurement uses a fresh copy of the new one, and adds runs to the aged one.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

import httpx

from benchmarks.support.report import Row, main
from benchmarks.year import ageing, federation
from benchmarks.year.federation import CENTRE, KINDS, SITES, Federation, say
from fl.system.processes.supervision import Group

T = TypeVar("T")

TARGET = 1.5
PAGES = (
    *("/", "/?range=1y", "/sites/{site}", "/sites/{site}?range=1y"),
    *("/runs", "/runs?sort=sites/accuracy", "/runs/new", "/compare", "/compare?run={plain}&run={private}"),
    *("/runs/{plain}", "/runs/{private}", "/runs/{plain}/usage", "/runs/{plain}/log"),
    *("/runs/{plain}/tags", "/runs/{plain}/delete", "/models", "/models/{model}", "/models/{model}/delete"),
    *("/pipelines", "/audit", "/admin/users", "/admin/projects", "/admin/invitations", "/flwr", "/metrics"),
)


class Comparison:
    """The measurements. They share a new and an aged federation in ``directory``, which stop with ``stack``."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self._directory = directory
        self._stack = stack
        self._running: list[Federation] = []

    def build(self, quick: bool) -> list[Row]:
        """Run the first night and age a copy of it, unless an earlier call has left them."""
        night, aged, part = (self._path(name, quick) for name in ("first-night", "aged", "part"))
        if not night.exists():
            say("running the first night ...")
            shutil.rmtree(part, ignore_errors=True)
            part.mkdir(parents=True)
            federation.create(part)
            with Group(grace_s=15) as group:
                first = Federation(group, part)
                first.start()
                for kind in KINDS:
                    first.run(kind, 5 if quick else 100)
                first.wait_for_superlink()
            part.rename(night)
        if not aged.exists():
            _copy(night, part)
            ageing.age(part, 30 if quick else 365)
            part.rename(aged)
            os.sync()
        return []

    def pages(self, quick: bool) -> Iterator[Row]:
        """Time each page's response over an open TLS connection."""
        new, aged = self._federations(quick)
        names = {kind: next(self._path("first-night", quick).glob(f"{CENTRE}/runs/*-{kind}")).name for kind in KINDS}
        with new.dashboard() as new_client, aged.dashboard() as aged_client:
            clients = {new: new_client, aged: aged_client}
            for page in PAGES:
                request = functools.partial(_request_s, clients, page.format(site=SITES[0], model=1, **names))
                yield _row(page, *self._in_turns(quick, 3 if quick else 21, request))

    def rounds(self, quick: bool) -> Iterator[Row]:
        """Time the rounds of both kinds, except each run's first."""
        for kind in KINDS:
            run = functools.partial(Federation.run, kind=kind, rounds=3 if quick else 12)
            new_s, aged_s = ([each for times_s in runs for each in times_s] for runs in self._in_turns(quick, 2, run))
            yield _row(f"{kind} round", new_s, aged_s)

    def restarts(self, quick: bool) -> Iterator[Row]:
        """Time a start until the overview is served or the site has connected, and until a private run has ended."""
        for part in (CENTRE, SITES[0]):
            new, aged = self._in_turns(quick, 1 if quick else 2, functools.partial(Federation.restart, part=part))
            for index, end in enumerate(("ready", "a private round is complete")):
                yield _row(f"restart of {part} until {end}", [it[index] for it in new], [it[index] for it in aged])

    def _in_turns(self, quick: bool, repeats: int, measure: Callable[[Federation], T]) -> list[list[T]]:
        """Return the results of the new and of the aged federation. The order alternates, to cancel any drift."""
        order = list(self._federations(quick))
        results: dict[Federation, list[T]] = {each: [] for each in order}
        for _ in range(repeats):
            for each in order:
                results[each].append(measure(each))
            order.reverse()
        return list(results.values())

    def _federations(self, quick: bool) -> list[Federation]:
        if not self._running:
            self.build(quick)
            _copy(self._path("first-night", quick), self._path("new", quick))
            for name in ("new", "aged"):
                federation.relocate(self._path(name, quick))
                started = Federation(self._stack.enter_context(Group(grace_s=15)), self._path(name, quick))
                started.start()
                started.run("private", 1)  # so that all processes have finished their imports
                started.wait_for_superlink()  # an interrupted measurement leaves a run, which resumes
                self._running.append(started)
        return self._running

    def _path(self, name: str, quick: bool) -> Path:
        return self._directory / (f"quick-{name}" if quick else name)


def _copy(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)  # copytree fails on sockets


def _request_s(clients: dict[Federation, httpx.Client], path: str, target: Federation) -> float:
    began = time.perf_counter()
    clients[target].get(path).raise_for_status()
    return time.perf_counter() - began


def _row(name: str, new_s: Sequence[float], aged_s: Sequence[float]) -> Row:
    new_ms = 1000 * statistics.median(new_s)
    aged_ms = 1000 * statistics.median(aged_s)
    ratio = aged_ms / new_ms
    say(f"  {name}: {new_ms:,.1f} ms when new, {aged_ms:,.1f} ms when aged")
    return Row(name, ratio, f"× ({aged_ms:,.1f} ms)", f"{new_ms:,.1f} ms when new", "–", f"≤ {TARGET}", ratio <= TARGET)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--keep", type=Path)
    options, sys.argv[1:] = parser.parse_known_args()
    with contextlib.ExitStack() as resources:
        temporary = resources.enter_context(tempfile.TemporaryDirectory(prefix="fedfleet-bench-", dir="/var/tmp"))
        comparison = Comparison(Path(options.keep or temporary).resolve(), resources)
        main(str(__doc__), [comparison.pages, comparison.rounds, comparison.restarts], parts=[comparison.build])
