"""The task: the only module of the project that imports fedfleet."""

import torch
from lesions.config import CONFIG
from lesions.data import training_loader, validation_loader
from lesions.network import build_loss, build_network
from lesions.validation import validate

import fl

task = fl.Task.from_datasets(
    build_network,
    train=lambda site: training_loader(site.data_dir),
    evaluation=lambda site: validation_loader(site.data_dir),
    batch_keys=("image", "label"),
    loss=build_loss(),
    evaluate=validate,
    metric_directions={"dice": "higher"},
    example=torch.zeros(1, *CONFIG["data"]["patch_size"]),
)
