"""What a round costs beyond its training, at deployed sites with the task of ``apps/sizes/blocks.py``.

The variants take turns, and the first round of each run does not count. A figure is the median over the rounds, and
its spread the range between the quartiles.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.models.sizes import APP, MB, tls_stream
from benchmarks.network.deployment import HOST, Deployment, commits_of, deployment
from benchmarks.network.relay import relay
from benchmarks.support import flare
from benchmarks.support.processes import Watch, cpu_s, descendants, part_of
from benchmarks.support.report import Row, Sample
from fl.system.network.ports import free_port

SITES = 3
KINDS = ("plain", "secure")
TURNS = 2
TRAINING_S = 3.0
"""Long enough that a site keeps its masked update for a repeated attempt, as after a real training."""
CPU_TARGETS = {"plain": 4.0, "secure": 6.0}
FLARE_TARGETS = {"plain": 0.7, "secure": 1.0}
FLARE_SITES = 2
"""With 1 GB at three sites, FLARE would need about 21 GiB of memory."""
MEMORY_TARGETS = {"ServerApp": 1.0, "task": 3.0}
RTT_S = 0.03
BITS_PER_S = 100e6
THIN_TARGET = 0.33


@dataclasses.dataclass
class Costs:
    """The rounds of one variant."""

    round_s: Sample = dataclasses.field(default_factory=Sample)
    cpu_s: Sample = dataclasses.field(default_factory=Sample)
    part_cpu_s: defaultdict[str, Sample] = dataclasses.field(default_factory=lambda: defaultdict(Sample))


def round_cpu(quick: bool) -> Iterator[Row]:
    """All processes' CPU time for a round of 100 MB, against that of its six transfers over bare TLS."""
    megabytes = 10 if quick else 100
    costs = {kind: Costs() for kind in KINDS}
    bare_s = Sample()
    with _federation() as centre:
        for turn in range(TURNS):
            for kind in KINDS:
                _measure(centre, costs[kind], kind, megabytes, rounds=2 if quick else 5, wait_s=TRAINING_S)
                began_s = time.process_time()
                tls_stream(centre.directory / f"tls-{turn}-{kind}", 2 * SITES * megabytes * MB)
                bare_s.append(time.process_time() - began_s)
    for kind, target in CPU_TARGETS.items():
        cost = costs[kind]
        ratio = cost.cpu_s.median / bare_s.median
        parts = ", ".join(f"{part} {used_s.median:.2f}" for part, used_s in sorted(cost.part_cpu_s.items()))
        unit = f"×: {cost.cpu_s} CPU-s ({parts})"
        yield Row(f"round_cpu_{kind}", ratio, unit, "–", f"{bare_s} CPU-s", f"≤ {target:g}", ratio <= target)
        pause_s = Sample(seconds - TRAINING_S for seconds in cost.round_s)
        yield Row(f"round_pause_{kind}", pause_s.median, f"s between two trainings: {pause_s}", "–", "0", "–", True)


def round_memory(quick: bool) -> Iterator[Row]:
    """The growth of a process's peak memory in secure rounds, from 100 MB to 500 MB, in model sizes."""
    small, large = (20, 100) if quick else (100, 500)
    peaks_mib = {}
    with _federation() as centre:
        for megabytes in (small, large):
            memory = Watch()
            _measure(centre, Costs(), "secure", megabytes, rounds=2, wait_s=megabytes / 50, on_sample=memory.look)
            peaks_mib[megabytes] = memory.peak_mib
    for part, target in MEMORY_TARGETS.items():
        growth = (peaks_mib[large][part] - peaks_mib[small][part]) * 2**20 / ((large - small) * MB)
        unit = f"model sizes: {peaks_mib[small][part]} MiB, then {peaks_mib[large][part]} MiB"
        yield Row(f"round_memory_{part}", growth, unit, "–", "–", f"≤ {target:g}", round(growth, 1) <= target)


def flare_ratio(quick: bool) -> Iterator[Row]:
    """Rounds of 1 GB, against a plain round of NVIDIA FLARE deployed with TLS.

    The plain round has two sites, like FLARE's. The secure round has three, which is its minimum.
    """
    megabytes = 10 if quick else 1000
    costs = {kind: Costs() for kind in KINDS}
    flare_s = Sample()
    memory = Watch()
    flare_memory = Watch()
    for _ in range(TURNS):
        with _federation(FLARE_SITES) as centre:
            _measure(centre, costs["plain"], "plain", megabytes, rounds=3, sites=FLARE_SITES, on_sample=memory.look)
        with _federation() as centre:
            _measure(centre, costs["secure"], "secure", megabytes, rounds=3)
        flare_s.extend(_on_flare(megabytes, 3, flare_memory))
    for kind, target in FLARE_TARGETS.items():
        round_s = costs[kind].round_s
        ratio = round_s.median / flare_s.median
        unit = f"×: {round_s} s"
        yield Row(f"flare_ratio_{kind}", ratio, unit, f"{flare_s} s", "–", f"≤ {target:g}", ratio <= target)
    ratio = memory.all_mib / flare_memory.all_mib
    unit = f"×: {memory.all_mib} MiB in all processes"
    yield Row("flare_memory_ratio", ratio, unit, f"{flare_memory.all_mib} MiB", "–", "< 1", ratio < 1)


def slow_connection(quick: bool) -> Iterator[Row]:
    """A round of 50 MB with 100 Mbit/s and 30 ms for each site, against the time that its bytes need."""
    megabytes = 5 if quick else 50
    costs = {kind: Costs() for kind in KINDS}
    with _distant_federation() as centre:
        for _ in range(TURNS):
            for kind in KINDS:
                _measure(centre, costs[kind], kind, megabytes, rounds=2 if quick else 5)
    limit_s = 2 * 8 * megabytes * MB / BITS_PER_S
    for kind, cost in costs.items():
        ratio = cost.round_s.median / limit_s
        if ratio < 1:
            raise RuntimeError("the rounds were faster than the connection, so the sites have bypassed their relays")
        yield Row(f"slow_connection_{kind}", ratio, f"×: {cost.round_s} s", "–", f"{limit_s:.1f} s", "–", True)


def thin_round(quick: bool) -> Iterator[Row]:
    """A secure round of 100 MB with thin transfers, with 100 Mbit/s and 30 ms for each site, against NVIDIA FLARE.

    FLARE's rounds are unmasked, at as many sites with the same connections. Its quantisers with 8 and 4 bits need CUDA,
    and ``adaquant`` takes longer than no quantiser.
    Neither system's processes are sampled, because that would compete with them for the cores.
    """
    megabytes = 5 if quick else 100
    thin = Costs()
    with _distant_federation() as centre:
        _measure(centre, thin, "thin", megabytes, rounds=2 if quick else 6, counts_cpu=False)
    limit_s = 2 * 2 * megabytes * MB / BITS_PER_S
    yield Row("thin_round", thin.round_s.median, f"s: {thin.round_s}", "–", f"{limit_s:.1f} s", "–", True)
    for quantisation in ("", "float16"):
        flare_s = Sample(_on_flare(megabytes, 3, None, SITES, (RTT_S, BITS_PER_S, quantisation)))
        if not quantisation and flare_s.median < 4 * limit_s:
            raise RuntimeError("FLARE's rounds were faster than the connection, so its sites have bypassed the relays")
        ratio = thin.round_s.median / flare_s.median
        target = "–" if quantisation else f"≤ {THIN_TARGET:g}"
        is_met = bool(quantisation) or ratio <= THIN_TARGET
        yield Row(f"thin_to_flare_{quantisation or 'default'}", ratio, "×", f"{flare_s} s", "–", target, is_met)


@contextlib.contextmanager
def _distant_federation() -> Iterator[Deployment]:
    port = free_port()
    with contextlib.ExitStack() as stack:
        relays = [stack.enter_context(relay(port, rtt_s=RTT_S, bits_per_s=BITS_PER_S)) for _ in range(SITES)]
        addresses = (each.address for each in relays)
        centre = stack.enter_context(deployment(port, f"{HOST}:{port}"))
        centre.start_with_sites(SITES, lambda _: {"threads": 1, "gateways": [next(addresses)]})
        yield centre


@contextlib.contextmanager
def _federation(sites: int = SITES) -> Iterator[Deployment]:
    with deployment() as centre:
        centre.start_with_sites(sites)
        yield centre


def _measure(
    centre: Deployment,
    costs: Costs,
    kind: str,
    megabytes: int,
    *,
    rounds: int,
    sites: int = SITES,
    wait_s: float = 0.0,
    counts_cpu: bool = True,
    on_sample: Callable[[], None] = lambda: None,
) -> None:
    """Add ``rounds`` rounds of one run to ``costs``."""
    shutil.copyfile(APP / "blocks.py", centre.directory / "blocks.py")
    config: dict[str, Any] = {
        "run": {"name": "blocks", "rounds": rounds + 1},
        "task": {"name": "blocks:Blocks", "megabytes": megabytes, "wait_s": wait_s},
        "round": {"min_online": sites},
    }
    if kind != "plain":
        config["secagg"] = {"profile": "thin"} if kind == "thin" else {}
    samples: dict[float, Counter[str]] = {}

    def sample(_: int) -> None:
        samples[time.time()] = _cpu_s_by_part(centre) if counts_cpu else Counter()
        on_sample()

    journal = centre.complete(config, sample)
    commits_s = [record.time.timestamp() for record in commits_of(journal, sites)]
    shutil.rmtree(journal / "rounds")
    costs.round_s.extend(np.diff(commits_s))
    total_s = np.zeros(rounds)
    for part in set().union(*samples.values()):
        used_s = np.diff(np.interp(commits_s, list(samples), [sample[part] for sample in samples.values()]))
        costs.part_cpu_s[part].extend(used_s)
        total_s += used_s
    costs.cpu_s.extend(total_s)
    print(f"{kind}: {np.diff(commits_s).round(1)} s, {total_s.round(1)} CPU-s", file=sys.stderr, flush=True)


def _cpu_s_by_part(centre: Deployment) -> Counter[str]:
    used_s = Counter[str]()
    for child in centre.group.children.values():
        for pid in (child.process.pid, *descendants(child.process.pid)):
            used_s[part_of(pid)] += cpu_s(pid)  # type: ignore[assignment]
    return used_s


def _on_flare(
    megabytes: int, rounds: int, memory: Watch | None, sites: int = FLARE_SITES, connection: Sequence[object] = ()
) -> list[float]:
    """Return the seconds of each round. ``apps/flare/exchange.py`` describes ``connection``."""
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        arguments = (name, megabytes * MB, rounds, sites, *connection)
        with flare.running("exchange.py", "job", *arguments, folder=Path(name)) as process:
            while process.poll() is None:
                if memory:
                    memory.look()
                time.sleep(0.25)
        received_s = np.array([np.loadtxt(path) for path in Path(name).glob("site-*.times")])
    if received_s.shape != (sites, rounds + 1):
        raise RuntimeError(f"FLARE's sites have received {received_s.shape} models")
    round_s = np.diff(received_s.max(axis=0))
    print(f"FLARE: {round_s.round(1)} s", file=sys.stderr, flush=True)
    return round_s.tolist()
