"""``WorkerSpec``: a picklable description of a run's task, for processes that do not inherit it through a fork."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.runfile import RunConfig, options
from fl.system import user_packages
from fl.system.current_task import command_line
from fl.tasks import hub, registry
from fl.tasks.base import Site, Task
from fl.tasks.registry.comparison import with_overrides
from simulations.engine import isolation
from simulations.world.attacks import Attackers, PoisonedTask
from simulations.world.pooled import PooledTask


def create_task(config: RunConfig, search_path: Path | None, agreed: Mapping[str, Any] | None = None) -> Task:
    """Create a run's task; ``agreed`` overrides its options with those computed across sites, such as a scaling."""
    if search_path and ":" in config.task["name"]:
        user_packages.add_project(search_path)
    table = hub.with_downloaded_models(config.task, search_path or Path.cwd())
    is_isolated = isolation.is_requested(config)
    if is_isolated and search_path:
        search_path = search_path.absolute()  # the base of the task's paths
    with command_line.hidden(is_isolated):
        return registry.create(table["name"], with_overrides(options(table), agreed or {}), search_path=search_path)


@dataclasses.dataclass(frozen=True, slots=True)
class WorkerSpec:
    """What a process needs to create the task of a run's simulated sites.

    Attributes:
        config: The run's configuration.
        search_path: Where to look for a task that is named by an import path.
        attackers: The hostile sites, whose data may be poisoned.
        agreed: Task options that were computed across sites, such as a scaling.
        pooled: With ``population.pooled``, the sites whose data is merged.
    """

    config: RunConfig
    search_path: Path | None = None
    attackers: Attackers | None = None
    agreed: Mapping[str, Any] | None = None
    pooled: tuple[Site, ...] = ()

    def create_task(self) -> Task:
        """Create the task, wrapped if the sites' data is pooled or poisoned."""
        task = create_task(self.config, self.search_path, self.agreed)
        if self.pooled:
            return PooledTask(task, self.pooled)
        return PoisonedTask(task, self.attackers) if self.attackers and self.attackers.poisons_data else task
