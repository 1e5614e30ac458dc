"""Accuracy with thin transfers, against masked float32 updates after the same rounds, in simulations."""

from __future__ import annotations

import dataclasses
import statistics
import tempfile
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from benchmarks.models import lora
from benchmarks.support.report import Row
from fl.tasks.builtin.digits import Digits
from simulations import Scenario, simulate

SEEDS = (1, 2, 3)


class _Residual(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.body = nn.Sequential(*_convolution(width, width), nn.ReLU(), *_convolution(width, width))

    def forward(self, images: Tensor) -> Tensor:
        return (images + self.body(images)).relu()


def _convolution(inputs: int, outputs: int, stride: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False), nn.BatchNorm2d(outputs)]


@dataclasses.dataclass(frozen=True, kw_only=True)
class ResidualDigits(Digits):
    """A residual network with batch normalisation and 29,000 parameters."""

    def model(self) -> nn.Module:
        first = [*_convolution(1, 16), nn.ReLU(), _Residual(16)]
        second = [*_convolution(16, 32, stride=2), nn.ReLU(), _Residual(32)]
        return nn.Sequential(*first, *second, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))


def thin_digits(quick: bool) -> list[Row]:
    """Train an MLP at ten sites with label skew for 20 rounds. One test digit is 0.28 points."""
    return [_compare("digits", _on_digits({"name": "digits", "network": "mlp"}, sites=10), 20, quick)]


def thin_images(quick: bool) -> list[Row]:
    """Train a residual network on the digits at five sites with label skew for 12 rounds."""
    return [_compare("images", _on_digits({"name": f"{__name__}:ResidualDigits"}, sites=5), 12, quick)]


def thin_lora(quick: bool) -> list[Row]:
    """Fine-tune MiniLM as ``examples/text`` does, at three sites for five rounds of three batches."""
    with tempfile.TemporaryDirectory() as directory:
        tables = lora.scenario_tables(Path(directory), quick)
        tables["training"] |= {"max_batches": 3, "learning_rate": 0.01}
        return [_compare("lora", tables, 5, quick)]


def _on_digits(task: dict[str, Any], *, sites: int) -> dict[str, Any]:
    """The rate decays, because with a constant one the accuracy of any encoding swings by points between rounds."""
    return {
        "task": task,
        "training": {"epochs": 1, "learning_rate": 0.1, "schedule": "linear"},
        "population": {"sites": sites},
        "split": {"kind": "dirichlet", "alpha": 0.5},
    }


def _compare(name: str, tables: dict[str, Any], rounds: int, quick: bool) -> Row:
    seeds, rounds = (SEEDS[:1], 2) if quick else (SEEDS, rounds)
    exact = [_accuracy(tables, "standard", seed, rounds) for seed in seeds]
    thin = [_accuracy(tables, "thin", seed, rounds) for seed in seeds]
    lost = statistics.mean(exact) - statistics.mean(thin)
    unit = f"points; by seed {', '.join(f'{a - b:.1f}' for a, b in zip(exact, thin, strict=True))}"
    return Row(
        f"thin_{name}_points_lost", lost, unit, f"float32: {statistics.mean(exact):.1f} %", "0", "≤ 1", lost <= 1
    )


def _accuracy(tables: dict[str, Any], profile: str, seed: int, rounds: int) -> float:
    scenario = tables | {
        "run": {"rounds": rounds, "seed": seed},
        "evaluation": {"sites_every": 0, "centre_every": rounds},
        "secagg": {"profile": profile},
        "engine": {"mode": "sequential"},
    }
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as directory:
        state = simulate(Scenario.from_dict(scenario), Path(directory) / "run")
    rings = [entry.sum.thin.profile for entry in state.rounds.values() if entry.sum and entry.sum.thin]
    if profile == "thin" and set(rings[1:]) != {"thin"}:
        raise RuntimeError(f"the rounds used the rings {rings}, so the result is not that of the one-byte ring")
    return 100 * state.round(rounds).evaluated["centre"].metrics["accuracy"]
