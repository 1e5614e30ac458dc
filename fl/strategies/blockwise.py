"""Blockwise aggregation: one multithreaded pass over a round's updates that yields the next model in blocks.

``fl.journal.checkpoint`` calls it and writes each block to disk. Terms:

* A *block* is the slice of the parameter vector that one thread processes.
* A *tile* is a slice of a block, short enough that its scratch memory fits in the CPU cache.
* A *scan* is an extra pass over all updates before aggregation, such as for Krum's pairwise distances.
* *Running statistics* are the means and variances of batch normalisation, which bypass the server optimiser.

The result is deterministic: updates are aggregated in site order, not arrival order; elements are independent, so
threading has no effect; and scans are summed in block order. Memory use is independent of the number of sites and
parameters: a few result blocks with their scratch memory, plus the memory-mapped pages of one tile per thread, or up to
``MAX_MAPPED_BYTES`` if there are few updates.

Shape letters: P parameters, B elements of a block, T elements of a tile, R rows of scratch memory.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar

import numpy as np

from fl.arrays import F32, F64
from fl.errors import RunError
from fl.strategies.base import Strategy, Tiles, Update
from fl.strategies.statistics import RunningStatistic, next_running_statistics
from fl.system.machine.portable import cpu_count

V = TypeVar("V")

BLOCK_ELEMENTS = 1 << 20
"""B, the number of elements (4 MiB) that one thread processes and that are yielded at a time."""

TILE_ELEMENTS = 1 << 19
"""The largest T (2 MiB, what a kernel maps at once): with shorter tiles, mapping costs more than the cache saves."""

TILE_STEP = 1 << 10
"""The smallest T; every T is a multiple of it."""

SCRATCH_BYTES = 4 << 20
"""Scratch memory of one thread, which should stay in the processor's cache."""

MAX_MAPPED_BYTES = 64 << 20
"""If one block of all updates, for each thread, fits in this size, pages stay mapped until the block ends."""

SPARE_SLOTS = 2
"""Buffers in addition to one per thread: one for the block that the caller holds, and one for the next block."""

MAX_THREADS = 8
"""More threads do not help, because memory bandwidth is the bottleneck."""


@dataclasses.dataclass(frozen=True, slots=True)
class AggregatedBlock:
    """A block of the next model and of the strategy's next state; valid until the next block is requested."""

    start: int
    """The block's offset in the vector."""

    model: F32
    """float32, shape ``(B,)``, the last block shorter."""

    state: dict[str, F32]
    """The same block of each state vector, by name."""


def aggregate(
    strategy: Strategy,
    model_P: F32,
    updates: Sequence[Update],
    state: Mapping[str, F32],
    *,
    round: int,
    threads: int | None = None,
    statistics: Sequence[RunningStatistic] = (),
) -> Iterator[AggregatedBlock]:
    """Aggregate the updates of a round into the next model.

    Args:
        strategy: The aggregation rule and server step.
        model_P: The current global model, float32, shape ``(P,)``. Not modified.
        updates: The survivors' updates, in any order.
        state: The strategy's state vectors, each ``(P,)``; empty in the first round.
        round: The round's number, from 1.
        threads: The number of threads; by default one per available CPU, up to eight.
        statistics: Running statistics, which bypass the server step: the aggregated update is added directly.

    Returns:
        Consecutive blocks that cover the vector. The next ones are computed while the caller processes the current one.

    Raises:
        RunError: If there are fewer updates than the strategy needs, or no site has an example.
        ValueError: If a vector's length or dtype differs from the model's, or a site occurs twice. Both errors are
            raised by the call itself, before iteration.

    Guarantees:
        The result is bit-identical for any order of ``updates`` and any ``threads``.
    """
    updates = sorted(updates, key=lambda update: update.site)
    if strategy.site_weighting == "uniform":
        updates = [dataclasses.replace(update, num_examples=1) for update in updates]
    _check(strategy, model_P, updates, state)
    threads = threads or default_threads()
    rule = strategy.rule(updates, partial(_scan, updates, threads))

    def work(where: slice, outputs_B: F32, scratch: F32) -> AggregatedBlock:
        next_B, *state_B = outputs_B[:, : where.stop - where.start]
        block = AggregatedBlock(where.start, next_B, dict(zip(strategy.state_names, state_B, strict=True)))
        for name, vector_B in block.state.items():
            np.copyto(vector_B, state[name][where] if state else np.float32(strategy.initial_state(name)))
        for tiles, scratch_RT in _tiles(updates, where, scratch, threads):
            in_block = slice(tiles.where.start - where.start, tiles.where.stop - where.start)
            rule(tiles, next_B[in_block], scratch_RT)
            state_T = {name: vector_B[in_block] for name, vector_B in block.state.items()}
            next_T, model_T = next_B[in_block], model_P[tiles.where]
            statistic_values = list(next_running_statistics(statistics, tiles.where, model_T, next_T))
            strategy.step(next_T, model_T, state_T, scratch_RT, round)
            for where_T, values in statistic_values:
                next_T[where_T] = values
        return block

    slots = threads + SPARE_SLOTS
    outputs = np.empty((slots, 1 + len(strategy.state_names), min(BLOCK_ELEMENTS, model_P.size)), np.float32)
    scratch = _scratch(slots, max(rule.scratch_rows, strategy.STEP_SCRATCH_ROWS))
    return _in_order(work, model_P.size, zip(outputs, scratch, strict=True), threads)


def _scan(updates: Sequence[Update], threads: int, measure: Callable[[Tiles, F32], F64], *, scratch_rows: int) -> F64:
    """See ``fl.strategies.base.Scan``."""

    def work(where: slice, scratch: F32) -> F64:
        # A malicious update may hold huge finite values; its distances then become inf, without a warning.
        with np.errstate(over="ignore", invalid="ignore"):
            return _sum(measure(*tile) for tile in _tiles(updates, where, scratch, threads))

    scratch = _scratch(threads + SPARE_SLOTS, scratch_rows)
    return _sum(_in_order(work, updates[0].vector_P.size, ((rows,) for rows in scratch), threads))


def _scratch(slots: int, rows: int) -> F32:
    """Allocate scratch memory of shape ``(slots, R, T)``, with the largest T for which the rows fit in the cache."""
    fitting = SCRATCH_BYTES // 4 // max(rows, 1)
    return np.empty((slots, rows, max(TILE_STEP, min(TILE_ELEMENTS, fitting) // TILE_STEP * TILE_STEP)), np.float32)


def _tiles(updates: Sequence[Update], block: slice, scratch_RT: F32, threads: int) -> Iterator[tuple[Tiles, F32]]:
    """Yield each tile of a block, with contiguous scratch memory of the same length."""
    rows, length = scratch_RT.shape
    keep_mapped = 4 * len(updates) * (block.stop - block.start) <= MAX_MAPPED_BYTES // threads
    for where in _spans(block.start, block.stop, length):
        size = where.stop - where.start
        tiles = Tiles(updates, where, releases_pages=where.stop == block.stop or not keep_mapped)
        yield tiles, scratch_RT.reshape(-1)[: rows * size].reshape(rows, size)


def _in_order(work: Callable[..., V], size: int, slots: Iterable[tuple[F32, ...]], threads: int) -> Iterator[V]:
    """Yield ``work(block, *slot)`` for every block of the vector, in order.

    A slot is a set of buffers that one block owns until the following result is requested.
    """
    buffers = collections.deque(slots)
    if size <= BLOCK_ELEMENTS:  # not worth a thread pool
        yield work(slice(0, size), *buffers[0])
        return
    prefetch = len(buffers) - 1
    with ThreadPoolExecutor(threads, "aggregate") as pool:
        submissions = (
            pool.submit(work, block, *slot)
            for block, slot in zip(_spans(0, size, BLOCK_ELEMENTS), itertools.cycle(buffers), strict=False)
        )
        futures = collections.deque(itertools.islice(submissions, prefetch))
        while futures:
            result = futures.popleft().result()
            futures.extend(itertools.islice(submissions, 1))
            yield result


def _sum(parts: Iterable[F64]) -> F64:
    """Sum from left to right."""
    return sum(parts, np.zeros(()))


def _spans(start: int, stop: int, length: int) -> Iterator[slice]:
    """Yield consecutive ranges that cover ``start`` to ``stop``, the last one shorter."""
    return (slice(begin, min(begin + length, stop)) for begin in range(start, stop, length))


def _check(strategy: Strategy, model_P: F32, updates: Sequence[Update], state: Mapping[str, F32]) -> None:
    needed = strategy.minimum_updates()
    if len(updates) < needed:
        raise RunError(
            f"strategy {strategy.name} with these options needs {needed} updates, {len(updates)} arrived",
            hint=f"set a quorum of {needed} sites, or change the [strategy] table",
        )
    named = [("model", model_P), *((u.site, u.vector_P) for u in updates), *state.items()]
    for name, vector in named:
        if vector.shape != (model_P.size,) or vector.dtype != np.float32:
            raise ValueError(f"{name} is {vector.dtype} {vector.shape}, expected float32 ({model_P.size},)")
    for first, second in itertools.pairwise(updates):
        if first.site == second.site:
            raise ValueError(f"two updates of site {first.site}")
    if state and set(state) != set(strategy.state_names):
        raise ValueError(f"state is {sorted(state)}, {strategy.name} has {sorted(strategy.state_names)}")


def default_threads() -> int:
    """Return the default number of threads: one per available CPU, up to ``MAX_THREADS``."""
    return min(cpu_count(), MAX_THREADS)
