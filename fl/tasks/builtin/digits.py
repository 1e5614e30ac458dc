"""The built-in task ``digits``: handwritten digits, real and small enough for a laptop.

1,797 images of 8 × 8 pixels in 17 grey levels, from the test set of the UCI collection "Optical Recognition
of Handwritten Digits" (Alpaydin and Kaynak, 1998), which ships with scikit-learn. A fixed fifth is held out
for the centre; the rest is the *pool* that is partitioned among the sites.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib.util
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fl import seeding
from fl.arrays import F32, I64
from fl.config.bounds import PositiveInt, check_bounds
from fl.data.access import check_inside
from fl.errors import ConfigError, TaskError
from fl.system.installation.extras import require
from fl.tasks import shards
from fl.tasks.base import Site, Task

if TYPE_CHECKING:
    from torch import nn
    from torch.utils.data import Dataset

    from fl.tasks.export.serving import ServingModule


SHARD = "digits.npz"
"""Name of a site's file: ``images`` (n, 8, 8) from 0 to 16, and ``labels`` (n,) from 0 to 9."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Digits(Task):
    """Handwritten digits: 1,797 real images of 8 × 8 pixels, ten classes.

    A site's data is ``digits.npz`` in its data directory; a site without one takes its part of the pool.
    """

    network: Literal["cnn", "mlp", "linear"] = "cnn"
    """The architecture: two convolutions and a hidden layer (``cnn``), a hidden layer (``mlp``), or ``linear``."""

    hidden: PositiveInt = 64
    """Width of the hidden layer."""

    centred: bool = False
    """Whether to subtract each image's own mean. With ``[privacy]``, less of the clipped gradient norm is then spent on
    features that all digits share."""

    normalisation: Literal["batch"] | None = None
    """``batch`` adds batch normalisation before each activation, as FedBN needs. Unset: no normalisation."""

    def __post_init__(self) -> None:
        check_bounds(self, "task.")
        if self.normalisation and self.network == "linear":
            raise ConfigError(
                "task.normalisation is set, but a linear model has no hidden layer", hint='network = "mlp"'
            )

    def model(self) -> nn.Module:
        """Build the model: by default about 38,000 parameters as a CNN, 5,000 as an MLP, or 650 if linear."""
        require("torch")
        from torch import nn

        def activation(norm: type[nn.Module], width: int) -> list[nn.Module]:
            return [norm(width), nn.ReLU()] if self.normalisation else [nn.ReLU()]

        if self.network == "linear":
            return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        if self.network == "mlp":
            return nn.Sequential(
                nn.Flatten(),
                nn.Linear(64, self.hidden),
                *activation(nn.BatchNorm1d, self.hidden),
                nn.Linear(self.hidden, 10),
            )
        return nn.Sequential(
            nn.Conv2d(1, 16, kernel_size=3, padding=1),
            *activation(nn.BatchNorm2d, 16),
            nn.Conv2d(16, 32, kernel_size=3, padding=1),
            *activation(nn.BatchNorm2d, 32),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(32 * 4 * 4, self.hidden),
            *activation(nn.BatchNorm1d, self.hidden),
            nn.Linear(self.hidden, 10),
        )

    def train_data(self, site: Site) -> Dataset[Any]:
        """Return four fifths of the site's digits."""
        return _dataset(*_at_site(site, part="training"), self.centred)

    def evaluation_data(self, site: Site) -> Dataset[Any]:
        """Return the other fifth of the site's digits."""
        return _dataset(*_at_site(site, part="evaluation"), self.centred)

    def source_rows(self, site: Site, part: shards.Part) -> I64:
        """Return the index of each digit in ``part`` among the site's digits."""
        return shards.divide(len(_of_site(site)[1]), site, part)

    def used_columns(self) -> tuple[str, ...]:
        """Return no column, because the digits are not a table."""
        return ()

    def centre_data(self) -> Dataset[Any]:
        """Return the 359 digits that no site has."""
        held_out, _ = _division()
        images, labels = _all()
        return _dataset(images[held_out], labels[held_out], self.centred)

    def serving_module(self, model: nn.Module) -> ServingModule:
        """Take ``images`` of shape ``(N, 8, 8)`` with values from 0 to 16, as in a site's file."""
        from fl.tasks.builtin import image_serving

        return image_serving.for_digits(self, model, SHARD, centred=self.centred)

    def labels(self, source: Path | None) -> I64:
        """Return the labels of the pool; ``source`` must be ``None``."""
        return _pool(source)[1]

    def write_shard(self, source: Path | None, indices: I64, directory: Path) -> None:
        """Write digits of the pool as a site's ``digits.npz``."""
        images, labels = _pool(source)
        with (directory / SHARD).open("wb") as file:
            np.savez(file, images=images[indices].astype(np.uint8), labels=labels[indices].astype(np.uint8))


@functools.cache
def _all() -> tuple[F32, I64]:
    require("torch", "sklearn")
    # scikit-learn's own loader would import all of it first, which takes longer than some simulations.
    package = Path(importlib.util.find_spec("sklearn").origin).parent  # type: ignore[union-attr, arg-type]
    table = np.loadtxt(package / "datasets" / "data" / "digits.csv.gz", delimiter=",", dtype=np.uint8)
    return table[:, :-1].reshape(-1, 8, 8).astype(np.float32), table[:, -1].astype(np.int64)


def _division() -> tuple[I64, I64]:
    """Return the indices of the centre's digits and of the pool. They do not depend on the run's seed."""
    order = seeding.generator(0, "digits", "held out").permutation(len(_all()[1]))
    held_out = len(order) // 5
    return order[:held_out], order[held_out:]


def _pool(source: Path | None) -> tuple[F32, I64]:
    if source is not None:
        raise TaskError(
            f"the task digits has built-in data and cannot read {source}",
            public="the task digits has built-in data and cannot read another dataset",
        )
    _, pool = _division()
    images, labels = _all()
    return images[pool], labels[pool]


def _at_site(site: Site, *, part: shards.Part) -> tuple[F32, I64]:
    images, labels = _of_site(site)
    chosen = shards.divide(len(labels), site, part)
    return images[chosen], labels[chosen]


def _of_site(site: Site) -> tuple[F32, I64]:
    if site.data_dir is None:
        images, labels = _pool(None)
        site_indices = shards.partition(len(labels), site)
        return images[site_indices], labels[site_indices]
    path = site.data_dir if site.data_dir.is_file() else site.data_dir / SHARD
    if site.access.is_confined:
        check_inside(site.data_dir, path)
    return _read(site, path)


def _read(site: Site, path: Path) -> tuple[F32, I64]:
    try:
        with np.load(path, allow_pickle=False) as file:
            images, labels = np.asarray(file["images"]), np.asarray(file["labels"])
    except FileNotFoundError as err:
        raise TaskError(
            f"site {site.id} has no {path}",
            hint=f"give the directory that holds {SHARD}",
            public=f"site {site.id} has no {SHARD} in its data directory",
        ) from err
    except Exception as err:  # what NumPy raises for a damaged file is not documented
        raise TaskError(f"cannot read {path}: {err}", public=f"{SHARD} cannot be read") from err
    if images.ndim != 3 or images.shape[1:] != (8, 8) or labels.shape != images.shape[:1]:
        raise TaskError(
            f"{path} holds images {list(images.shape)} and labels {list(labels.shape)}, must be [n, 8, 8] and [n]",
            public=f"{SHARD} holds images and labels whose shapes are not [n, 8, 8] and [n]",
        )
    if images.dtype.kind not in "uif" or labels.dtype.kind not in "ui":
        raise TaskError(
            f"{path} holds images of type {images.dtype} and labels of type {labels.dtype}, must be numbers",
            public=f"{SHARD} holds images or labels that are not numbers",
        )
    if labels.size and not 0 <= labels.min() <= labels.max() <= 9:
        raise TaskError(
            f"{path} holds the labels {labels.min()} to {labels.max()}, must be 0 to 9",
            public=f"{SHARD} holds labels that are not 0 to 9",
        )
    return images.astype(np.float32), labels.astype(np.int64)


def _dataset(images: F32, labels: I64, centred: bool) -> Dataset[Any]:
    import torch
    from torch.utils.data import TensorDataset

    if centred:
        images = images - images.mean((1, 2), keepdims=True)
    return TensorDataset(torch.from_numpy(images[:, None] / 16), torch.from_numpy(labels))
