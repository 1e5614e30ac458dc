"""The ``[projects.NAME]`` tables of ``server.toml``: the files and code that each project's runs may use."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config import load, names
from fl.errors import ConfigError

ALL_PROJECTS = "*"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ProjectConfig:
    """One ``[projects.NAME]`` table."""

    paths: tuple[Path, ...] = ()
    """Files and directories that the project's run files may name, such as held-out data or a pretrained model. A
    relative path starts at the centre's state directory. A path that only sites read need not exist at the centre."""

    strategies: tuple[str, ...] = ()
    """Import paths (``package.module:Class``) of installed strategies that the project may use, in addition to the
    built-in strategies and those of Flower."""


def load_projects(tables: Mapping[str, Any]) -> dict[str, ProjectConfig]:
    """Validate the ``[projects]`` table.

    Raises:
        ConfigError: If a project name, key or value is invalid.
    """
    projects = {}
    for name, table in tables.items():
        if not isinstance(table, Mapping):
            raise ConfigError(f"projects.{name} must be a table", hint='[projects.xray]\npaths = ["/srv/data/xray"]')
        if name != ALL_PROJECTS:
            names.PROJECT.check(name)
        projects[name] = load(ProjectConfig, table, table=f"projects.{name}")
    return projects


def grants_of(tables: Mapping[str, Any], project: str) -> ProjectConfig:
    """Return a project's own grants together with those of ``[projects."*"]``."""
    found = [config for name, config in load_projects(tables).items() if name in (project, ALL_PROJECTS)]
    return ProjectConfig(
        paths=tuple(path for config in found for path in config.paths),
        strategies=tuple(strategy for config in found for strategy in config.strategies),
    )
