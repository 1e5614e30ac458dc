"""The ``[projects.NAME]`` tables of ``server.toml``: the files and code that each project's runs may use."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from fl.config import load, names
from fl.config.bounds import Range, check_bounds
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

    cpu_limit_s: Annotated[int, Range(at_least=0, at_most=1_000_000_000)] | None = None
    """CPU time for each start of an uploaded app and each evaluation of an uploaded task, in seconds. Beyond it, the
    run fails. A project's own value overrides that of ``"*"``. Unset or 0 means no limit."""

    upload_limit_gib: Annotated[float | None, Range(at_least=0, at_most=1_000_000)] = None
    """Total size of the pretrained weights that the project's users may upload, in GiB; 0 refuses new uploads. A
    project's own value overrides that of ``"*"``. Unset means 20."""

    def __post_init__(self) -> None:
        check_bounds(self)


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
    projects = load_projects(tables)
    found = [config for name, config in projects.items() if name in (project, ALL_PROJECTS)]
    limits = (projects[name].cpu_limit_s for name in (project, ALL_PROJECTS) if name in projects)
    upload_limits = (projects[name].upload_limit_gib for name in (project, ALL_PROJECTS) if name in projects)
    return ProjectConfig(
        paths=tuple(path for config in found for path in config.paths),
        strategies=tuple(strategy for config in found for strategy in config.strategies),
        cpu_limit_s=next((limit for limit in limits if limit is not None), None),
        upload_limit_gib=next((limit for limit in upload_limits if limit is not None), None),
    )
