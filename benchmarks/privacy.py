"""Cost of privacy: clipped sums, noise, a secure round, a simulated run, accuracy, and the owner's control at a site.

python -m benchmarks.privacy [--quick] [--json] [--tables DIR] [NAME …]

Baselines are the same work without privacy, interleaved in the same run and measured in CPU time.
The first run installs Opacus. With ``--tables``, the measurement ``tables`` compares
the default settings with Opacus on the files that ``benchmarks/privacy_tables.py`` lists.
"""

from __future__ import annotations

import argparse
import copy
import functools
import importlib.util
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import TensorDataset

from benchmarks import egress, privacy_tables
from benchmarks.support.report import Row, main
from fl.privacy import noise
from fl.privacy.cost import Cost
from fl.privacy.quantisation import Quantisation
from fl.runfile import RunConfig
from fl.secagg.ciphers import cipher, fill
from fl.secagg.profiles import AES_SUITE
from fl.tasks import Site, Task
from fl.tasks.builtin.digits import Digits
from fl.tasks.builtin.images import Images
from fl.tasks.per_example.model import trainable_names
from fl.tasks.per_example.records import Records
from fl.tasks.per_example.sums import CLIP_NORM, clipped_sum
from simulations import simulate
from tests.support import peers

TARGETS = {2.0: 0.88, 4.0: 0.915, 8.0: 0.925}
"""Accuracy on the centre's digits, by ε."""


def clipped(quick: bool) -> Iterator[Row]:
    """Time per-example clipping in batches of 64, compared with a plain gradient and with Opacus."""
    digits, labels = Digits().train_data(Site("site-1"))[:1024]
    images = torch.nn.functional.interpolate(digits[:128], 32).repeat(1, 3, 1, 1)
    yield from _clipped("mlp", Digits(network="mlp"), digits, labels, (6.5, 1.4), quick)
    yield from _clipped("cnn", Digits(), digits, labels, (3.2, 1.0), quick)
    yield from _clipped(
        "cnn with GroupNorm", Images(classes=tuple("0123456789")), images, labels[:128], (1.7, 1.0), quick
    )


def _clipped(name: str, task: Task, inputs: Any, targets: Any, most: tuple[float, float], quick: bool) -> Iterator[Row]:
    model, pieces = task.model(), list(zip(inputs.split(64), targets.split(64), strict=True))
    records = Records(TensorDataset(inputs, targets), np.arange(len(inputs)))

    def ours(loss: Any = task.loss) -> Any:
        return clipped_sum(model, loss, records, trainable_names(model), 0.5, torch.device("cpu"))

    def plain() -> None:
        for piece in pieces:
            task.loss(model, *piece).backward()  # type: ignore[no-untyped-call]

    peers.make_importable("opacus")
    others: dict[str, Callable[[], Any]] = {"plain": plain, "Opacus": _opacus(task, copy.deepcopy(model), pieces)}
    np.testing.assert_allclose(ours() * 0.5 / CLIP_NORM, others["Opacus"](), atol=2e-3)
    by_vmap = functools.partial(ours, lambda *given: task.loss(*given))  # as with a custom loss
    ours_s, vmap_s, *others_s = _interleaved(ours, by_vmap, *others.values(), turns=1 if quick else 9)
    for other, other_s, limit in zip(others, others_s, most, strict=False):
        ratio, words = ours_s / other_s, f"{vmap_s / other_s:.2f} through vmap"
        yield Row(f"clipped sums, {name}", ratio, f"× {other}", f"{other_s:.3f} s", words, f"≤ {limit}", ratio <= limit)


def _opacus(task: Task, model: Any, pieces: list[tuple[Any, Any]]) -> Callable[[], Any]:
    """Compute the same sum with the default hooks of ``make_private``, without noise or an optimiser step."""
    wrapped = importlib.import_module("opacus").GradSampleModule(model)
    optimiser = importlib.import_module("opacus.optimizers").DPOptimizer(
        torch.optim.SGD(model.parameters()), noise_multiplier=0, max_grad_norm=0.5, expected_batch_size=64
    )

    def summed() -> Any:
        total: Any = 0
        for piece in pieces:
            optimiser.zero_grad()
            task.loss(wrapped, *piece).backward()  # type: ignore[no-untyped-call]
            optimiser.clip_and_accumulate()
            total += torch.cat([it.summed_grad.flatten() for it in model.parameters()])
        return total.numpy()

    return summed


def drawing(quick: bool) -> Iterator[Row]:
    """Time sampling discrete Gaussian noise, compared with NumPy's rounded normal samples."""
    count, cost = 10**5 if quick else 10**6, Cost.of(4.0, 1e-5, 63)
    grid = Quantisation.of(
        sites=10, elements=count, noise_multiplier=cost.noise_multiplier, beta=cost.beta, noisy_sites=6
    )
    vector, generator = np.zeros(count), np.random.default_rng(1)

    def ours() -> None:
        stream = cipher(os.urandom(32), 0, AES_SUITE, length_bytes=noise.keystream_bytes(count))
        noise.encode(vector, grid, functools.partial(fill, stream))

    ours_s, numpy_s = _interleaved(ours, lambda: np.rint(generator.normal(0, grid.sigma, count)), turns=5)
    ratio = ours_s / numpy_s
    yield Row("noise", ratio, "× NumPy's normal", f"{1e9 * numpy_s / count:.0f} ns each", "", "≤ 8", ratio <= 8)


def rounds(quick: bool) -> Iterator[Row]:
    """Secure rounds at 10 sites with and without privacy."""
    number = 2 if quick else 5
    private_s, plain_s = _interleaved(lambda: _run(number, 4.0), lambda: _run(number, None), turns=1 if quick else 2)
    ratio = private_s / plain_s
    yield Row("secure rounds, 10 sites", ratio, "× without", f"{plain_s / number:.2f} s", "", "≤ 1.3", ratio <= 1.3)


def simulated(quick: bool) -> Iterator[Row]:
    """Time 60 private rounds at 10 sites in the batched simulator, excluding the import of torch."""
    (took_s,) = _interleaved(lambda: _run(60, 4.0, exact=False), turns=1 if quick else 3)
    yield Row("a simulated run", took_s, "s", "", "", "≤ 5", took_s <= 5)


def accuracy(quick: bool) -> Iterator[Row]:
    """Measure the mean accuracy of a linear digits model after 60 private rounds in the batched simulator."""
    seeds = range(1, 2 if quick else 6)
    for centred, (epsilon, wanted) in itertools.product((True,) if quick else (True, False), TARGETS.items()):
        began_s = time.process_time()
        found = [_run(60, epsilon, seed, exact=False, centred=centred) for seed in seeds]
        each_s = (time.process_time() - began_s) / len(found)
        mean = float(np.mean(found))
        words = f"± {np.std(found):.3f} over {len(found)} seeds, {each_s:.0f} s of CPU each"
        yield Row(
            f"accuracy at ε = {epsilon:g}, {'centred' if centred else 'raw'} pixels",
            mean,
            "",
            "",
            words,
            f"≥ {wanted}",
            mean >= wanted,
        )


def _run(number: int, epsilon: float | None, seed: int = 1, *, exact: bool = True, centred: bool = True) -> float:
    tables: dict[str, Any] = {
        "task": {"name": "digits", "network": "linear", "centred": centred},
        "run": {"rounds": number, "seed": seed},
        "training": {"learning_rate": 1.0 if epsilon else 0.05, "device": "cpu"},
        "strategy": {"name": "fedavgm", "server_momentum": 0.9},
        "evaluation": {"centre_every": number},
        "secagg": {},
    }
    if epsilon:
        tables["privacy"] = {"epsilon": epsilon, "clip": 0.1}
    with tempfile.TemporaryDirectory() as folder:
        state = simulate(RunConfig.from_dict(tables), Path(folder, "run"), sites=10, exact=exact)
    return state.round(number).evaluated["centre"].metrics["accuracy"]


def _interleaved(*works: Callable[[], object], turns: int) -> list[float]:
    """Run the functions interleaved, and return the minimum CPU time of each."""
    best = [float("inf")] * len(works)
    for _ in range(1 + turns):
        for place, work in enumerate(works):
            began_s = time.process_time()
            work()
            best[place] = min(best[place], time.process_time() - began_s)
    return best


def _main() -> None:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--tables", type=Path)
    options, sys.argv[1:] = parser.parse_known_args()

    def tables(quick: bool) -> Iterator[Row]:
        if options.tables:
            yield from privacy_tables.compare(options.tables, quick)
        else:
            print("skipped: pass --tables DIR", file=sys.stderr)

    torch.set_num_threads(1)
    main(__doc__ or "", [clipped, drawing, rounds, simulated, accuracy, tables, egress.oversight])


if __name__ == "__main__":
    _main()
