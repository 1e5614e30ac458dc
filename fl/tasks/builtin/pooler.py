"""Saves a classifier's generated pooler with its PEFT adapter.

A masked language model has no pooler, so ``lora`` draws one, which stays frozen. It cannot be among peft's
``modules_to_save`` during training, because that renames its tensors, and so changes the base of stored adapters.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import peft
import torch
from safetensors.torch import load, save_file


class ClassifierWithPooler(peft.PeftModelForSequenceClassification):  # type: ignore[misc]
    """A classifier whose base model's files lack the pooler. Its saved adapter needs only peft to load."""

    def save_pretrained(self, save_directory: str, safe_serialization: bool = True, *args: Any, **kwargs: Any) -> None:
        """Save the adapter as peft does, and add the pooler."""
        super().save_pretrained(save_directory, safe_serialization, *args, **kwargs)
        if not kwargs.get("is_main_process", True):
            return
        tensors = {name: tensor for name, tensor in self.state_dict().items() if ".pooler." in name}
        pooler = {name: tensor for name, tensor in tensors.items() if ".lora_" not in name}
        if safe_serialization:
            path = Path(save_directory, peft.utils.SAFETENSORS_WEIGHTS_NAME)
            save_file(load(path.read_bytes()) | pooler, path, {"format": "pt"})
        else:
            path = Path(save_directory, peft.utils.WEIGHTS_NAME)
            torch.save(torch.load(path, weights_only=True) | pooler, path)
        # peft would drop the adapter of a module to save. It loads an adapted layer's ``base_layer`` without an entry.
        if pooler.keys() == tensors.keys():
            path = Path(save_directory, peft.utils.CONFIG_NAME)
            config = json.loads(path.read_bytes())
            config["modules_to_save"].append("pooler")
            path.write_text(json.dumps(config, indent=2), encoding="utf-8")
