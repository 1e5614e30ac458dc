"""The number of workers that fit into the limits of the site's owner and of the container. Ranks share them equally."""

from __future__ import annotations

from fl.system.current_task import task_process
from fl.system.machine import cgroup, portable
from fl.system.machine.cgroup import MIB
from fl.tasks.trainer import rank_processes

MAX_AUTOMATIC = 8

WORKER_BYTES = 32 * MIB
"""An estimate of the pages that a worker does not share with the training process, apart from its batches."""

MEMORY_SHARE = 0.5
"""The workers' share of the free memory. Gradients, activations and the optimiser's state are not allocated yet."""


def within_cpus(wanted: int) -> int:
    """Return one worker for each allowed CPU at most. The number of cores is no limit, because workers may wait."""
    limits = filter(None, [task_process.current().cpus, cgroup.cpu_limit()])
    return min([wanted, *(max(1, cpus // _num_ranks()) for cpus in limits)])


def automatic() -> int:
    """Return the number of workers for a built-in dataset. One CPU is left to the thread that drives the GPU."""
    cpus = within_cpus(max(1, portable.cpu_count() // _num_ranks()))
    return min(MAX_AUTOMATIC, cpus - 1)


def free_bytes() -> int | None:
    """Return the memory that this rank may still allocate; ``None`` without a limit."""
    amounts = []
    if memory_mib := task_process.current().memory_mib:
        usage = cgroup.read_counters(portable.process_directory() / "smaps_rollup")
        used_bytes = usage.get("Pss", 0) - usage.get("Pss_File", 0)
        amounts.append(memory_mib * MIB // _num_ranks() - used_bytes)
    if container := cgroup.memory_limit():
        amounts.append((container.free_bytes() - container.margin_bytes) // _num_ranks())
    return min(amounts, default=None)


def within_memory(room_bytes: int, batch_bytes: int, prefetch_factor: int) -> int:
    """Return how many workers fit. Each holds its examples and their batch, besides the batches that it has sent."""
    worker_bytes = WORKER_BYTES + (2 + prefetch_factor) * batch_bytes
    return max(0, int(room_bytes * MEMORY_SHARE) // worker_bytes)


def _num_ranks() -> int:
    ranks = rank_processes.current()
    return ranks.size if ranks else 1
