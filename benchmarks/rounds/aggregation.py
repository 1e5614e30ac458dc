"""Aggregation speed as a fraction of the machine's memory copy bandwidth, and its peak memory.

Updates are memory-mapped files in the page cache, as at the end of a round; the aggregated blocks are read but not
written. Aggregating N updates counts as N times their bytes, and the limit is ``np.copyto`` of as many bytes on as
many threads. The baseline is Flower's aggregation of the same updates: the mean of records, and NumPy's median and
trimmed mean on stacked arrays. Aggregation and copying are interleaved and the best time of each counts, so that
machine load affects both equally.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy.fedtrimmedavg import trim_mean
from flwr.serverapp.strategy.strategy_utils import aggregate_arrayrecords

from benchmarks.support.memory import resident_bytes
from benchmarks.support.report import Row
from fl.arrays import F32, ArrayFile, Layout, write_arrays
from fl.strategies import Update, aggregate, create
from fl.strategies.blockwise import default_threads

SITES = 8
TARGETS = {"fedavg": 0.60, "median": 0.10, "trimmed_mean": 0.10}
FLOWER_ELEMENTS = 2_500_000
"""Flower is slow, so it is timed on this many elements, which still exceed the CPU cache."""


def fold_bandwidth_share(quick: bool) -> list[Row]:
    """Measure aggregation bandwidth relative to copy bandwidth for FedAvg, median and trimmed mean."""
    size, repetitions = 25_000_000, 3 if quick else 9
    model_P, target_P = np.ones(size, np.float32), np.ones(size, np.float32)
    rows = []
    with _files(size, SITES) as paths, _updates(paths, SITES) as updates:
        for name, target in TARGETS.items():
            copy_s, fold_s = [], []
            for _ in range(repetitions):
                copy_s.append(_seconds(lambda: _copy(model_P, target_P)))
                fold_s.append(_seconds(functools.partial(_aggregate, name, model_P, updates)))
            copy_rate = 4 * size * SITES / min(copy_s) / 1e9
            share = 4 * size * SITES / min(fold_s) / 1e9 / copy_rate
            flower_share = _flower_rate(name, updates) / copy_rate
            rows.append(
                Row(
                    "fold_bandwidth_share" if name == "fedavg" else f"fold_bandwidth_share_{name}",
                    share,
                    f"of the copy bandwidth, {SITES} updates of {4 * size // 10**6} MB",
                    f"flwr: {flower_share:.3f}",
                    f"1 ({copy_rate:.1f} GB/s on {default_threads()} threads)",
                    f"≥ {target:.2f}",
                    share >= target,
                )
            )
    return rows


def fold_memory_models(quick: bool) -> list[Row]:
    """Measure the additional peak memory of aggregation, including mapped files, for growing numbers of sites."""
    size, counts = 25_000_000, (2, 32) if quick else (2, 8, 32, 128)
    peaks: dict[int, float] = {}
    fresh = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1)
    with _files(size, SITES) as paths, fresh:
        for count in counts:
            used = [
                fresh.submit(_peak_bytes, name, size, paths, count).result() for name in ("fedavg", "fedadam", "median")
            ]
            peaks[count] = max(used) / (4 * size)
    value = max(peaks.values())
    return [
        Row(
            "fold_memory_models",
            value,
            f"models of {4 * size // 10**6} MB, maximum over {', '.join(map(str, counts))} sites",
            "one per site, if mapped and never released",
            "0",
            "≤ 1.5, the largest not with the most sites",
            value <= 1.5 and peaks[max(counts)] <= 1,
        )
    ]


def _peak_bytes(name: str, size: int, paths: list[Path], num_sites: int) -> int:
    """Return the increase in peak resident memory during aggregation. Runs in a new process."""
    model_P = np.ones(size, np.float32)
    with _updates(paths, num_sites) as updates:
        idle_bytes = resident_bytes("VmRSS")
        Path("/proc/self/clear_refs").write_text("5")  # reset the peak
        _aggregate(name, model_P, updates)
        return resident_bytes("VmHWM") - idle_bytes


@contextlib.contextmanager
def _files(size: int, count: int) -> Iterator[list[Path]]:
    """Yield files of random updates that are still in the page cache."""
    with tempfile.TemporaryDirectory() as folder:
        paths = [Path(folder) / f"{i}.safetensors" for i in range(count)]
        for i, path in enumerate(paths):
            vector_P = np.random.default_rng(i).standard_normal(size, dtype=np.float32)
            write_arrays(path, Layout((("weight", (size,)),)), [vector_P], durable=False)
        yield paths


@contextlib.contextmanager
def _updates(paths: list[Path], num_sites: int) -> Iterator[list[Update]]:
    """Yield memory-mapped updates. Sites may share a file, but each has its own mapping."""
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(ArrayFile(paths[i % len(paths)])) for i in range(num_sites)]
        yield [
            Update(site=f"site-{i:03}", num_examples=100 + i, vector_P=file.vector_P, release=file.release)
            for i, file in enumerate(files)
        ]


def _aggregate(name: str, model_P: F32, updates: list[Update]) -> None:
    for block in aggregate(create(name, {}), model_P, updates, {}, round=1):
        assert np.isfinite(block.model[0])


def _copy(source_P: F32, target_P: F32) -> None:
    """Copy the vector as often as there are updates."""
    threads = default_threads()
    pieces = zip(np.array_split(target_P, threads), np.array_split(source_P, threads), strict=True)

    def copy_piece(piece: tuple[F32, F32]) -> None:
        for _ in range(SITES):
            np.copyto(*piece)

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(copy_piece, pieces))


def _flower_rate(name: str, updates: list[Update]) -> float:
    """Return the throughput of Flower's aggregation in GB/s."""
    parts = [update.vector_P[:FLOWER_ELEMENTS].copy() for update in updates]
    records = [
        RecordDict({"arrays": ArrayRecord({"w": Array(part)}), "metrics": MetricRecord({"num-examples": 1})})
        for part in parts
    ]
    methods: dict[str, Callable[[], object]] = {
        "fedavg": lambda: aggregate_arrayrecords(records, "num-examples"),
        "median": lambda: np.median(np.stack(parts), axis=0),
        "trimmed_mean": lambda: trim_mean(np.stack(parts), 0.2),
    }
    return len(updates) * parts[0].nbytes / min(_seconds(methods[name]) for _ in range(3)) / 1e9


def _seconds(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start
