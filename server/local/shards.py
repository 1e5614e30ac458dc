"""Partition a dataset among the sites of a local federation, and write each shard to its site's data directory.

Only ``fl up`` does this. In a real federation, each site already has its own data.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.config.bounds import NonNegativeInt, check_bounds
from fl.data.holdout import Holdout
from fl.data.partitioning import SplitConfig
from fl.errors import TaskError
from fl.system.text import counted
from fl.tasks.interface.site import Site

if TYPE_CHECKING:
    from fl.tasks.data.shared_dataset import SharedDataset


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ShardsConfig:
    """The dataset of a local federation, and how it is partitioned."""

    task: str
    """Name of a built-in task, or ``package.module:Class``. The task reads the dataset and writes the shards."""

    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The task's own options."""

    search_path: Path | None = None
    """Directory that is searched first for a custom task's module."""

    source: Path | None = None
    """Path of the dataset. Defaults to the task's built-in dataset."""

    split: SplitConfig = dataclasses.field(default_factory=SplitConfig)
    """The partitioning scheme, IID or non-IID."""

    seed: NonNegativeInt = 1
    """Seed of the partitioning."""

    site_column: str | None = None
    """A column that holds each example's site. The sites are named after its values, and ``split`` does not apply."""

    holdout: Holdout | None = None
    """The test set that runs will use. The shards keep its column, file or folder."""

    sites: tuple[Site, ...] = ()
    """Sites whose examples or directories are already chosen. They replace ``split`` and ``site_column``."""

    def __post_init__(self) -> None:
        check_bounds(self)


def site_names(config: ShardsConfig) -> list[str]:
    """Return the sorted names of the sites in ``config.site_column``.

    Raises:
        TaskError, ConfigError: If the column cannot name sites.
    """
    assert config.site_column is not None
    return list(shared_dataset(config).partition_by(config.site_column))


def write(config: ShardsConfig, directories: Sequence[Path]) -> list[int]:
    """Partition the dataset and write one shard to each directory.

    Args:
        config: The dataset and the partitioning scheme.
        directories: One existing directory per site; with a site column, in the order of ``site_names``.

    Returns:
        The number of examples in each shard.

    Raises:
        TaskError: If the data cannot be read, or the task cannot partition it.
        ConfigError: If the task does not exist, or the split does not fit the data.
    """
    dataset = shared_dataset(config)
    if config.sites:
        parts = [site.examples for site in config.sites if site.examples is not None]
    elif config.site_column is not None:
        parts = list(dataset.partition_by(config.site_column).values())
    elif len(labels := dataset.labels()) < len(directories):
        raise TaskError(f"{counted(len(labels), 'example')} cannot be divided among {len(directories)} sites")
    else:
        parts = config.split.split(labels, len(directories), config.seed, groups=dataset.groups())
    for part, directory in zip(parts, directories, strict=True):
        dataset.write_shard(part, directory)
    return [len(part) for part in parts]


def shared_dataset(config: ShardsConfig) -> SharedDataset:
    from fl.tasks import registry
    from fl.tasks.data.shared_dataset import SharedDataset
    from fl.tasks.registry.naming import check_deployable

    task = registry.create(config.task, config.options, search_path=config.search_path)
    check_deployable(task)
    return SharedDataset(task, config.source, config.holdout or Holdout())
