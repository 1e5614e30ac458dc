"""LoRA fine-tuning of MiniLM at three non-IID sites (``examples/text``), compared with centralised training.

The model is fetched from Hugging Face once, into its cache.
"""

from __future__ import annotations

import dataclasses
import runpy
import tempfile
import tomllib
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from benchmarks.support.report import Row
from fl.journal.checkpoint import model_path
from fl.journal.spool import update_path
from fl.journal.state import RunState
from fl.tasks import hub
from fl.tasks.builtin.text import Text
from simulations import Scenario, simulate

EXAMPLE = Path(__file__).parents[2] / "examples" / "text"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
FACTORS = (("B", 0.02), ("both", 0.002), ("both", 0.005))
"""The trained factors and learning rates that ``lora_factors`` compares."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class HeadOnly(Text):
    def model(self):
        model = super().model()
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(parameter.requires_grad and ".lora_" not in name)
        return model


def scenario_tables(root: Path, quick: bool) -> dict:
    """Write the example's data to ``root``, and return the tables of its scenario."""
    tables = tomllib.loads((EXAMPLE / "scenario.toml").read_text())
    tables["run"]["rounds"] = tables["evaluation"]["centre_every"] = 1 if quick else tables["run"]["rounds"]
    tables["training"] |= {"max_batches": 2} if quick else {}
    runpy.run_path(str(EXAMPLE / "make_table.py"))["main"](root)
    tables["task"] |= {key: str(root / tables["task"][key]) for key in ("path", "centre")}
    tables["task"]["base"] = str(hub.download(MODEL))
    return tables


def adapters(quick: bool) -> list[Row]:
    """Measure the update size and held-out accuracy; all variants use the same epochs and learning rates."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        tables = scenario_tables(root, quick)
        base, rounds = Path(tables["task"]["base"]), tables["run"]["rounds"]

        def accuracy(name: str, **other: object) -> float:
            state = simulate(Scenario.from_dict(tables | {"engine": {"mode": "sequential"}} | other), root / name)
            return 100 * state.round(rounds).evaluated["centre"].metrics["accuracy"]

        federated = accuracy("federated")
        central = accuracy("central", population={"sites": 1}, split={"kind": "iid"}, round={"min_online": 1})
        frozen = accuracy("frozen", task=tables["task"] | {"name": f"{__name__}:HeadOnly"})
        sent_mib = model_path(root / "federated", rounds).stat().st_size / 2**20  # an update has the model's layout
    whole_mib = (base / "model.safetensors").stat().st_size / 2**20
    return [
        Row("lora_bytes", sent_mib, "MiB each way", f"{whole_mib:.1f} MiB: the model", "-", "≤ 0.3", sent_mib <= 0.3),
        Row(
            "lora_accuracy",
            federated,
            "%",
            f"{frozen:.1f} %: a head on the frozen model",
            f"{central:.1f} %: all examples at one site",
            "≥ limit − 2",
            federated >= central - 2,
        ),
    ]


def lora_factors(quick: bool) -> list[Row]:
    """Measure the error of averaging both LoRA factors separately, and the held-out accuracy."""
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        tables = scenario_tables(Path(directory), quick)
        rounds = tables["run"]["rounds"]
        tables |= {"engine": {"mode": "sequential"}, "journal": {"keep_updates": True, "keep_models": rounds + 1}}
        for factors, rate in FACTORS:
            tables["task"]["lora_factors"], tables["training"]["learning_rate"] = factors, rate
            run = Path(directory, f"{factors}-{rate}")
            state = simulate(Scenario.from_dict(tables), run)
            accuracy = 100 * state.round(rounds).evaluated["centre"].metrics["accuracy"]
            rows.append(Row(f"lora_{factors}_{rate}_accuracy", accuracy, "%", "-", "-", "-", True))
            if factors == "both":
                errors = [100 * _aggregation_error(run, state, number) for number in range(1, rounds + 1)]
                unit = f"% in the worst round; by round {', '.join(f'{error:.1f}' for error in errors)}"
                rows.append(Row(f"lora_both_{rate}_error", max(errors), unit, "0: only B is trained", "-", "-", True))
    return rows


def _aggregation_error(run: Path, state: RunState, number: int) -> float:
    """Return ``|mean(B) mean(A) - mean(BA)|`` relative to the exact change of ``BA`` in a round, over all adapters."""
    landed = state.round(number).landed
    before, after = (load_file(model_path(run, at)) for at in (number - 1, number))
    updates = [load_file(update_path(run, number, site)) for site in landed]
    weights = [update.num_examples for update in landed.values()]
    error = change = 0.0
    for a in (name for name in before if ".lora_A." in name):
        b = a.replace(".lora_A.", ".lora_B.")
        exact = np.average([(before[b] + it[b]) @ (before[a] + it[a]) for it in updates], axis=0, weights=weights)
        error += np.square(after[b] @ after[a] - exact).sum()
        change += np.square(exact - before[b] @ before[a]).sum()
    return float(np.sqrt(error / change))
