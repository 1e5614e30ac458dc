"""Journal overhead: a round's time without aggregation, relative to writing the same bytes once."""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np

from benchmarks.support.report import Row
from fl.arrays import ArrayFile, Layout, write_arrays
from fl.journal import checkpoint, spool
from fl.journal.checkpoint import StreamingAggregator
from fl.journal.event_log import Journal
from fl.protocol.port import Reply, Request
from fl.runfile import RunConfig
from fl.strategies import registry
from fl.workflows.training import Engine

SITES = 8
LAYERS = 10
WRITE_BYTES = 4 << 20


class _ReadySites:
    """Fake sites with updates already in memory, so that only the server's work is timed."""

    def __init__(self, arrays: dict[str, np.ndarray]) -> None:
        self._arrays = arrays
        self._asked: list[tuple[str, Request]] = []

    def online(self) -> Sequence[str]:
        return [f"site-{i}" for i in range(SITES)]

    def ask(self, sites: Sequence[str], request: Request, model: ArrayFile | None, payloads: object = None) -> None:
        self._asked += [(site, request) for site in sites]

    def replies(self, timeout_s: float) -> Iterable[Reply]:
        while self._asked:
            site, request = self._asked.pop(0)
            yield Reply(site=site, request=request, num_examples=10, arrays=self._arrays)


def journal_overhead(quick: bool) -> list[Row]:
    """Time a round with 8 sites and a 100 MB model, minus aggregation, relative to a plain write."""
    logging.getLogger("fl").setLevel(logging.ERROR)
    model_mb, repeats = (20, 3) if quick else (100, 9)
    layout = Layout(tuple((f"layer-{i}", (model_mb * 250_000 // LAYERS,)) for i in range(LAYERS)))
    rng = np.random.default_rng(3)
    arrays = {name: rng.standard_normal(shape, np.float32) for name, shape in layout.entries}
    writes, overheads = [], []
    for attempt in range(repeats + 1):
        with (
            tempfile.TemporaryDirectory(prefix="fedfleet-bench-", dir=Path.cwd()) as name,
            _initialised_engine(Path(name), layout, arrays) as engine,
        ):
            write_s = _write_once(Path(name), arrays, SITES + 1)
            overhead_s = _round_without_aggregation(engine, layout)
        if attempt:  # the first attempt warms up the page cache
            writes.append(write_s)
            overheads.append(overhead_s)
    # Use the best times, because a virtual machine is twice as slow while its host allocates page cache.
    write_s = min(writes)
    ratio = min(overheads) / write_s
    size_mb = (SITES + 1) * model_mb
    return [
        Row(
            "journal_overhead",
            ratio,
            "× the plain write and sync of the same bytes",
            f"write {size_mb} MB once: {write_s:.2f} s ({size_mb / write_s:.0f} MB/s)",
            "1 (the disk)",
            "≤ 1.5",
            ratio <= 1.5,
        )
    ]


def _write_once(home: Path, arrays: dict[str, np.ndarray], files: int) -> float:
    started = time.perf_counter()
    for number in range(files):
        with (home / f"plain-{number}").open("wb", buffering=0) as file:
            for array in arrays.values():
                view = memoryview(array).cast("B")
                for start in range(0, len(view), WRITE_BYTES):
                    file.write(view[start : start + WRITE_BYTES])
            os.fsync(file.fileno())
    passed_s = time.perf_counter() - started
    for number in range(files):
        (home / f"plain-{number}").unlink()
    return passed_s


@contextlib.contextmanager
def _initialised_engine(home: Path, layout: Layout, arrays: dict[str, np.ndarray]) -> Iterator[Engine]:
    """Yield an engine that has its initial model and is ready for the first round."""
    write_arrays(home / "model.safetensors", layout, arrays.values())
    config = RunConfig.from_dict(
        {
            "run": {"rounds": 1, "initial_model": str(home / "model.safetensors")},
            "task": {"name": "none"},
            "evaluation": {"sites_every": 0},
            "journal": {"keep_updates": True},
        }
    )
    with Journal.create(home / "run", config.to_dict()) as journal:
        engine = Engine(journal, config, _ReadySites(arrays), StreamingAggregator(registry.create("fedavg", {})))
        engine._initialise()
        yield engine


def _round_without_aggregation(engine: Engine, layout: Layout) -> float:
    started = time.perf_counter()
    engine._train(1)
    round_s = time.perf_counter() - started
    journal = engine.journal
    with ArrayFile(checkpoint.model_path(journal.directory, 0)) as model, contextlib.ExitStack() as stack:
        updates = spool.open_updates(journal, 1, spool.survivors(journal, 1), stack)
        started = time.perf_counter()
        blocks = engine.strategy.fold(layout, model.vector_P, updates, {}, round=1)
        for block in blocks:
            del block
        fold_s = time.perf_counter() - started
    return round_s - fold_s
