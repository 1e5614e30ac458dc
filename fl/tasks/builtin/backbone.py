"""A pretrained image model with a new linear head, for ``task.base`` of the task ``images``.

The run file names the model's folder, so nothing in it may be executed or cause a download. timm's plain ResNets are
loaded into transformers' ResNet, which has the same architecture. They therefore need neither timm nor torchvision,
and have the same tensor names at sites with and without those packages.

Shape letters: N images, C channels, H height, W width.
"""

from __future__ import annotations

import importlib.util
import inspect
import json
import re
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file
from torch import Tensor, nn

from fl.errors import TaskError
from fl.tasks import hub

_BASIC = {"layer_type": "basic", "hidden_sizes": [64, 128, 256, 512]}
_TIMM_RESNETS: dict[str, dict[str, Any]] = {
    "resnet18": {"depths": [2, 2, 2, 2], **_BASIC},
    "resnet34": {"depths": [3, 4, 6, 3], **_BASIC},
    "resnet50": {"depths": [3, 4, 6, 3]},
    "resnet101": {"depths": [3, 4, 23, 3]},
    "resnet152": {"depths": [3, 8, 36, 3]},
}


class Classifier(nn.Module):
    """Maps grey or colour images with values from -1 to 1 to class logits."""

    mean: Tensor
    std: Tensor

    def __init__(self, folder: Path, classes: int, size: int, *, fine_tune: bool) -> None:
        super().__init__()
        with hub.reading(folder):
            config = json.loads((folder / "config.json").read_bytes())
            if "pretrained_cfg" in config:
                backbone, features = _from_timm(folder, config, size)
                mean, std = config["pretrained_cfg"]["mean"], config["pretrained_cfg"]["std"]
            else:
                backbone, features = _from_transformers(folder, config, size)
                mean, std = _normalisation(folder)
            for name, values in (("mean", mean), ("std", std)):  # part of a frozen base's digest, but never averaged
                self.register_buffer(name, torch.tensor(values).float().view(-1, 1, 1), persistent=not fine_tune)
        self.backbone, self.head = backbone.requires_grad_(fine_tune), nn.Linear(features, classes)
        self._fine_tune, self._options = fine_tune, {}
        if "interpolate_pos_encoding" in inspect.signature(backbone.forward).parameters:
            self._options["interpolate_pos_encoding"] = size != config.get("image_size")
        self.train()

    def train(self, mode: bool = True) -> Classifier:
        """Keep a frozen backbone in evaluation mode."""
        super().train(mode)
        self.backbone.train(mode and self._fine_tune)
        return self

    def forward(self, images_NCHW: Tensor) -> Any:
        """Return the logits. The normalisation broadcasts a grey image to the base's channels."""
        features = self.backbone(((images_NCHW + 1) / 2 - self.mean) / self.std, **self._options)
        return self.head(getattr(features, "logits", features))


def _from_transformers(folder: Path, config: dict[str, Any], size: int) -> tuple[nn.Module, int]:
    from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES

    if config.get("model_type") not in MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
        raise _unusable("is not an image classification model")
    if isinstance(patch := config.get("patch_size"), int) and size < patch:
        raise _unusable(f"has patches of {patch} pixels, but task.size is {size}", "raise task.size")
    options = {"local_files_only": True, "trust_remote_code": False, "use_safetensors": True, "dtype": torch.float32}
    kind = transformers.AutoModelForImageClassification
    model, loaded = kind.from_pretrained(folder, output_loading_info=True, **options)
    if missing := [name for name in loaded["missing_keys"] if not name.startswith("classifier.")]:
        raise _unusable(f"lacks the weights {min(missing)}", "copy the model again")
    return _without_head(model)


def _without_head(model: Any) -> tuple[nn.Module, int]:
    """Make a transformers classifier return its pooled features as ``logits``; also return their number."""
    layers = [layer for layer in getattr(model, "classifier", nn.Identity()).modules() if isinstance(layer, nn.Linear)]
    if len(layers) != 1:
        raise _unusable("does not end in one linear classifier")
    model.classifier = nn.Flatten()
    return model, layers[0].in_features


def _normalisation(folder: Path) -> tuple[Any, Any]:
    """Return the mean and standard deviation of each channel, for values from 0 to 1."""
    file = folder / "preprocessor_config.json"
    config = json.loads(file.read_bytes()) if file.is_file() else {}
    if other := [key for key in ("do_flip_channel_order", "rescale_offset", "include_top") if config.get(key)]:
        raise _unusable(f"needs the unsupported preprocessing {other[0]}")
    if not config.get("do_normalize", True):
        config |= {"image_mean": [0.0] * 3, "image_std": [1.0] * 3}
    if not {"image_mean", "image_std"} <= config.keys():
        raise _unusable(f"has no image_mean and image_std in {file.name}", "save its image processor in that folder")
    white = 255 * (config.get("rescale_factor", 1 / 255) if config.get("do_rescale", True) else 1)
    return [value / white for value in config["image_mean"]], [value / white for value in config["image_std"]]


def _from_timm(folder: Path, config: dict[str, Any], size: int) -> tuple[nn.Module, int]:
    name, described = config["architecture"], config["pretrained_cfg"]
    if config.get("model_args"):  # they could name other files to load
        raise _unusable("changes its timm architecture with model_args")
    weights = load_file(folder / "model.safetensors")
    if name in _TIMM_RESNETS and config.get("global_pool", "avg") == "avg":
        model = transformers.ResNetForImageClassification(transformers.ResNetConfig(**_TIMM_RESNETS[name]))
        model.resnet.load_state_dict({_resnet_key(key): it for key, it in weights.items() if not key.startswith("fc.")})
        return _without_head(model)
    if importlib.util.find_spec("timm") is None:
        raise _unusable("needs timm, which is not installed here", "pip install timm")
    import timm

    if name not in timm.list_models():  # create_model also takes the address of a repository
        raise _unusable("has an architecture that this version of timm lacks", "pip install --upgrade timm")
    if described.get("fixed_input_size") and size != (fixed := int(described["input_size"][-1])):
        raise _unusable(f"takes only images of {fixed} pixels, but task.size is {size}", f"set task.size = {fixed}")
    options = {key: config[key] for key in ("num_classes", "global_pool") if key in config}
    model = timm.create_model(name, pretrained=False, **options)
    model.load_state_dict(weights)
    model.reset_classifier(0)
    with torch.no_grad():
        return model, model.eval()(torch.zeros(1, 3, size, size)).shape[1]


def _resnet_key(key: str) -> str:
    """Translate the name of a ResNet's tensor from timm to transformers."""
    kind = "convolution" if re.search(r"conv|downsample\.0", key) else "normalization"
    block = "embedder.embedder"
    if found := re.match(r"layer(\d)\.(\d+)\.(?:conv|bn|downsample)(\d)?", key):
        layer = f"layer.{int(found[3]) - 1}" if found[3] else "shortcut"
        block = f"encoder.stages.{int(found[1]) - 1}.layers.{found[2]}.{layer}"
    return f"{block}.{kind}.{key.rpartition('.')[2]}"


def _unusable(problem: str, hint: str = "use another model, such as microsoft/resnet-50") -> TaskError:
    return TaskError(f"task.base {problem}", hint=hint, public=True)
