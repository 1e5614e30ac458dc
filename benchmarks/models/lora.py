"""LoRA fine-tuning of MiniLM at three non-IID sites (``examples/text``), compared with centralised training.

The model is fetched from Hugging Face once, into its cache.
"""

from __future__ import annotations

import dataclasses
import runpy
import tempfile
import tomllib
from pathlib import Path

from benchmarks.support.report import Row
from fl.journal.checkpoint import model_path
from fl.tasks.builtin.text import Text
from simulations import Scenario, simulate

EXAMPLE = Path(__file__).parents[2] / "examples" / "text"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
FILES = ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")


@dataclasses.dataclass(frozen=True, kw_only=True)
class HeadOnly(Text):
    def model(self):
        model = super().model()
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(parameter.requires_grad and ".lora_" not in name)
        return model


def adapters(quick: bool) -> list[Row]:
    """Measure the update size and held-out accuracy; all variants use the same epochs and learning rates."""
    from huggingface_hub import hf_hub_download

    (base,) = {Path(hf_hub_download(MODEL, name)).parent for name in FILES}
    tables = tomllib.loads((EXAMPLE / "scenario.toml").read_text())
    rounds = tables["run"]["rounds"] = tables["evaluation"]["centre_every"] = 1 if quick else tables["run"]["rounds"]
    tables["training"] |= {"max_batches": 2} if quick else {}
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        runpy.run_path(str(EXAMPLE / "make_table.py"))["main"](root)
        tables["task"] |= {"base": str(base)} | {key: str(root / tables["task"][key]) for key in ("path", "centre")}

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
