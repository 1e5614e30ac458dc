"""A round of a realistic custom task at three sites, against its local epochs and against two peers.

python -m benchmarks.training [--quick] [--json] [NAME …]

The task is ``apps/training/workload.py``, with one epoch of about 30 s and one evaluation in each round. The limit is
the same work in one plain PyTorch process per site, all at once and with one thread each. NVIDIA FLARE and Flower are
deployed with TLS. The first round does not count. Pods are local processes that run the real agent, behind a local API
server, so they start sooner than a cluster's. The systems take two turns of five rounds each, and a figure is the
median with its quartiles. Each variant takes about 40 minutes, and needs ``unshare`` and ``ip``.
"""

from __future__ import annotations

import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator

import numpy as np

from benchmarks.support.report import Row, Sample, main
from benchmarks.training import baselines
from benchmarks.training.federation import DEDICATED_GPU, SHARED_GPU, federation
from benchmarks.training.photos import Workload, workload

ROUNDS = 6
TURNS = 2
EPOCH_S = 30.0
TARGETS = {"plain": 1.05, "secure": 1.10}


def waiting(quick: bool) -> Iterator[Row]:
    """Measure the variant whose steps wait, as they would for a GPU. Decoding and augmentation are real."""
    batches = 2 if quick else 30
    with workload(batches, ROUNDS, epoch_wait_s=2.0 if quick else EPOCH_S) as work:
        yield from _compare("waiting", work)


def computing(quick: bool) -> Iterator[Row]:
    """Measure the variant that trains on the CPU, with as many images as take 30 s on this machine."""
    batches = 2 if quick else _batches_in_an_epoch()
    with workload(batches, ROUNDS) as work:
        yield from _compare("computing", work)


def peers(quick: bool) -> Iterator[Row]:
    """Measure the waiting variant's plain rounds on a host, in NVIDIA FLARE and in Flower."""
    batches = 2 if quick else 30
    times_s = defaultdict[str, Sample](Sample)
    with workload(batches, ROUNDS, epoch_wait_s=2.0 if quick else EPOCH_S) as work:
        for _ in range(TURNS):
            with federation(work) as running:
                times_s["fedfleet"].extend(running.round_s(is_secure=False))
            times_s["flare"].extend(baselines.on_flare(work).round_s)
            times_s["flower"].extend(baselines.on_flower(work).round_s)
            times_s["limit"].extend(baselines.limit(work).round_s)
    limit_s = times_s.pop("limit")
    for name, round_s in times_s.items():
        yield _ratio(f"peers_{name}", round_s, limit_s)
    ratio = times_s["fedfleet"].median / times_s["flare"].median
    yield Row("peers_against_flare", ratio, "×", f"{times_s['flare']} s", f"{limit_s} s", "< 1", ratio < 1)


def shared_gpu(quick: bool) -> Iterator[Row]:
    """Measure the waiting variant in pods that free their GPU after each task, in one turn."""
    batches = 2 if quick else 30
    with workload(batches, ROUNDS, epoch_wait_s=2.0 if quick else EPOCH_S) as work:
        limit_s = baselines.limit(work).round_s
        with federation(work, SHARED_GPU) as running:
            for kind in TARGETS:
                yield _ratio(f"shared_gpu_{kind}", running.round_s(is_secure=kind == "secure"), limit_s)


def script(quick: bool) -> Iterator[Row]:
    """Compare the waiting variant as a script with the same task, in alternating runs on one federation."""
    batches = 2 if quick else 30
    with workload(batches, ROUNDS, epoch_wait_s=2.0 if quick else EPOCH_S) as work, federation(work) as running:
        for kind in TARGETS:
            times_s = defaultdict[bool, Sample](Sample)
            for is_script in (False, True, True, False):
                times_s[is_script].extend(running.round_s(is_secure=kind == "secure", is_script=is_script))
            script_s = times_s[True].median
            task_s = times_s[False].median
            ratio = script_s / task_s
            yield Row(f"script_{kind}", ratio, f"×: {script_s:.2f} s", f"{task_s:.2f} s", "1", "≤ 1.05", ratio <= 1.05)


def memory(quick: bool) -> Iterator[Row]:
    """Compare a single site's median memory in rounds 96 to 100 with that in rounds 6 to 10, with short epochs."""
    rounds = 15 if quick else 100
    samples = defaultdict[int, list[float]](list)
    with workload(1, rounds, epoch_wait_s=0.1) as work, federation(work, sites=1) as running:
        running.round_s(is_secure=False, on_sample=lambda done: samples[done].append(running.site_mib()))

    def median_before(number: int) -> float:
        return statistics.median(mib for done in range(number - 5, number) for mib in samples[done])

    early_mib = median_before(10)
    late_mib = median_before(rounds)
    ratio = late_mib / early_mib
    yield Row("memory", ratio, f"×: {late_mib:.0f} MiB", f"{early_mib:.0f} MiB", "1", "≤ 1.05", ratio <= 1.05)


def _batches_in_an_epoch() -> int:
    batches = 6
    with workload(batches, 2) as work:
        return round(batches * EPOCH_S / baselines.limit(work).epoch_s)


def _compare(variant: str, work: Workload) -> Iterator[Row]:
    times_s = defaultdict[str, Sample](Sample)

    def add(name: str, round_s: Sample) -> None:
        print(f"{name}: {np.round(round_s, 1)} s", file=sys.stderr, flush=True)
        times_s[name].extend(round_s)

    gpu_pods = 0
    for _ in range(TURNS):
        for place, pod_settings in (("host", None), ("pods", DEDICATED_GPU)):
            with federation(work, pod_settings) as running:
                for kind in TARGETS:
                    add(f"{kind}_{place}", running.round_s(is_secure=kind == "secure"))
                    gpu_pods = max(gpu_pods, running.gpu_pods())
            if place == "host":
                add("limit", baselines.limit(work).round_s)
    limit_s = times_s.pop("limit")
    for name, round_s in times_s.items():
        yield _ratio(f"{variant}_{name}", round_s, limit_s, TARGETS[name.partition("_")[0]])
    yield Row(f"{variant}_gpu_pods", gpu_pods, "per site and run", "–", "1", "1", gpu_pods == 1)


def _ratio(name: str, round_s: Sample, limit_s: Sample, target: float | None = None) -> Row:
    ratio = round_s.median / limit_s.median
    wanted = "–" if target is None else f"≤ {target:.2f}"
    return Row(name, ratio, f"×: {round_s} s", "–", f"{limit_s} s", wanted, target is None or ratio <= target)


if __name__ == "__main__":
    main(str(__doc__), [waiting, computing, peers, shared_gpu, script, memory])
