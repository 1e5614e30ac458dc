"""Authorises the files, models and code that a run file names.

The centre reads files and imports modules with its own permissions. Every run that a remote user starts or resumes
therefore passes through ``RunAuthoriser`` before anything that it names is opened or imported:

* A model must belong to a run that the user can see, or be in a path granted to the run's project.
* An uploaded file can only be the initial model of a run of its own project.
* Any other path must be granted to the run's project (``server.settings.projects``). Admins need no grant.
* A strategy named by import path must be built in, Flower's, or granted. Admins need no grant.
* An evaluation or vote may repeat the ``[task]`` settings of the run that trained its model. It must do so for a custom
  task, because the centre does not import such a task and cannot know which of its options are paths.

A refusal never reveals whether a file that the user may not use exists.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import re
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import ConfigError, RefusedError
from fl.journal.app_run import FILES, REPLAY
from fl.journal.checkpoint import MODEL
from fl.projects import plugins
from fl.runfile import RunConfig, options
from fl.strategies.registry import STRATEGIES
from fl.system.files import state_directory
from fl.tasks import registry
from fl.tasks.weights import sent_base
from server.actions.path_settings import PathSetting, map_paths, setting_types
from server.actions.users import person
from server.home import Home
from server.settings.projects import ProjectConfig, grants_of
from server.settings.server import ServerConfig
from server.store.tables import Model, Run, User
from server.store.uploaded_files import project_of
from server.views.page import Visible

log = logging.getLogger(__name__)

_BUNDLED_STRATEGY = re.compile(r"(fl\.strategies|flwr\.serverapp\.strategy)(\.[a-z]\w*)?:\w+")
_REGISTRY_FILE = re.compile(r"([1-9][0-9]{0,8})\.safetensors")


class MissingPermissionError(RefusedError):
    """The user lacks a permission that an admin can grant."""


@dataclasses.dataclass(frozen=True, slots=True)
class Permissions:
    """A remote user's role, visible projects and permission to upload code."""

    is_admin: bool
    visible: Visible
    may_submit_code: bool = False


def permissions_of(session: Session, user_name: str) -> Permissions | None:
    """A user's current permissions; ``None`` if the name is not a user's, like that of the local operator."""
    user = session.scalar(select(User).where(User.name == user_name))
    return None if user is None else Permissions(user.role == "admin", person(user).projects, user.may_submit_code)


def run_of_model(session: Session, home: Home, model: Path) -> Run | None:
    """The run that produced a model file, given its resolved path; the file need not exist."""
    runs = home.runs.resolve()
    if model.parent == home.models.resolve() and (match := _REGISTRY_FILE.fullmatch(model.name)):
        return session.scalar(select(Run).join(Model, Model.run == Run.number).where(Model.number == int(match[1])))
    if runs not in model.parents:
        return None
    name, *inside = model.relative_to(runs).parts
    run = session.scalar(select(Run).where(Run.name == name))
    if run is None or _is_replay(home, model):
        return None
    # A journal also holds the updates of single sites, which a warm start would make downloadable.
    return run if model.name == MODEL or (run.is_app and inside[:1] == [FILES]) else None


def _is_replay(home: Home, path: Path) -> bool:
    """Whether a resolved path is among a Flower app's secret seed and recorded replies, which no user may name."""
    runs = home.runs.resolve()
    return path.is_relative_to(runs) and path.relative_to(runs).parts[1:2] == (REPLAY,)


def resolve(home: Home, path: str | Path) -> Path | None:
    """The file that a path refers to, following symbolic links; ``None`` if the text cannot be a path."""
    try:
        return Path(os.path.realpath(_absolute(home, path)))
    except (ValueError, RecursionError):  # a null byte, a lone surrogate, or an app's long chain of links
        return None


class RunAuthoriser:
    """Checks one run file of one remote user.

    Args:
        session: A read transaction.
        home: The server's state directory.
        project: The run's project.
        permissions: The user's permissions.
        require_models: Whether model files must exist. A resumed run no longer needs its initial model.
    """

    def __init__(
        self, session: Session, home: Home, project: str, permissions: Permissions, *, require_models: bool = True
    ) -> None:
        self._session, self._home, self._project = session, home, project
        self._permissions, self._require_models = permissions, require_models

    def authorise(self, config: RunConfig) -> RunConfig:
        """Return the configuration with the absolute, normalised paths that were checked.

        Raises:
            ConfigError: If it names something that the user or the project may not use.
        """
        tables, hints = config.to_dict(), setting_types(RunConfig)
        for name in [name for name in tables if name not in ("task", "strategy")]:
            is_typed = dataclasses.is_dataclass(getattr(config, name))
            tables[name] = map_paths(hints[name], tables[name], name, self._check, trust_types=is_typed)
        tables["task"] = self._check_task(tables["task"], self._trained_task(config))
        tables["strategy"] = self._check_strategy(tables["strategy"])
        return RunConfig.from_dict(tables)

    def _check_task(self, table: dict[str, Any], trained: Mapping[str, Any]) -> Any:
        name = table["name"]
        if ":" in name:
            # Without a model the task must be uploaded, and then runs confined to the project's paths.
            if trained and table != trained and not self._permissions.is_admin:
                raise ConfigError(
                    "[task] differs from that of the run that trained the model, which a custom task does not allow",
                    hint="fl model evaluate MODEL uses the model's own [task] table",
                    code="task_differs",
                )
            return table
        cls = type(registry.create(name, options(table)))
        inherited: set[PathSetting] = set()

        def inherit(setting: PathSetting) -> str:
            inherited.add(setting)
            return setting.value

        if trained.get("name") == name:
            map_paths(cls, trained, "task", inherit)
        return map_paths(
            cls,
            table,
            "task",
            lambda path_setting: path_setting.value if path_setting in inherited else self._check(path_setting),
        )

    def _trained_task(self, config: RunConfig) -> Mapping[str, Any]:
        """The ``[task]`` table of the run whose model is evaluated or voted on; empty for any other run."""
        model = resolve(self._home, config.measure.models[0]) if config.measure and config.measure.models else None
        run = self._visible_run(model) if model else None
        task: Mapping[str, Any] = run.run_file.get("task", {}) if run else {}
        return state_directory.expand(task, self._home.root)

    def _check_strategy(self, table: dict[str, Any]) -> Any:
        name = table["name"]
        if ":" not in name:
            return map_paths(STRATEGIES.get(name), table, "strategy", self._check)
        if self._permissions.is_admin:
            return table
        if not _BUNDLED_STRATEGY.fullmatch(name) and name not in self._grants.strategies:
            raise ConfigError(
                f"strategy.name: project {self._project} may not use {name[:200]!r}",
                hint="a strategy cannot be uploaded; an admin can install it at the centre, "
                f"and add it to projects.{self._project}.strategies in server.toml",
                code="not_permitted",
                key="strategy.name",
            )
        cls = getattr(plugins.import_module(name, "strategy", None, ConfigError), name.partition(":")[2], None)
        return map_paths(cls, table, "strategy", self._check, trust_types=False)

    def accepts(self, setting: PathSetting) -> bool:
        try:
            self._check(setting)
        except ConfigError as err:
            if err.key != setting.key:  # server.toml is invalid
                raise
            return False
        return True

    def _check(self, setting: PathSetting) -> str:
        if setting.key == "task.base" and sent_base.is_reference(setting.value):  # see ``submission_checks``
            return setting.value
        path = resolve(self._home, setting.value)
        if path is None:
            raise ConfigError(
                f"{setting.key} is {setting.value[:200]!r}, which is not a valid path",
                code="invalid_value",
                key=setting.key,
            )
        if _is_replay(self._home, path):
            raise ConfigError(
                f"{setting.key}: no such file: {setting.value[:200]}",
                hint="fl model list",
                code="no_such_file",
                key=setting.key,
            )
        if setting.is_model:
            self._check_model(setting, path)
        elif not self._permissions.is_admin and not self._is_granted(path):
            raise ConfigError(
                f"{setting.key}: project {self._project} may not use {setting.value[:200]!r}",
                hint=f"remove {setting.key} if the run does not need it, "
                f"or ask an admin to add the path to projects.{self._project}.paths in server.toml",
                code="not_permitted",
                key=setting.key,
            )
        return _absolute(self._home, setting.value)

    def _check_model(self, setting: PathSetting, path: Path) -> None:
        is_in_home = any(path.is_relative_to(folder.resolve()) for folder in (self._home.models, self._home.runs))
        is_visible = is_in_home and (self._permissions.visible is None or self._visible_run(path) is not None)
        is_allowed = is_visible or self._is_granted(path)
        if owner := project_of(self._home.models, path):
            is_allowed = owner == self._project and setting.key == "run.initial_model"
        if is_allowed and (os.path.isfile(path) or not self._require_models):
            return
        if is_allowed or is_in_home:
            raise ConfigError(
                f"{setting.key}: no such file: {setting.value[:200]}",
                hint="fl model list shows your models; a run keeps its last journal.keep_models checkpoints",
                code="no_such_file",
                key=setting.key,
            )
        raise ConfigError(
            f"{setting.key}: {setting.value[:200]} is not in models/ or runs/ of the centre's state directory",
            hint=f"fl model list shows your models; an admin can add others to projects.{self._project}.paths",
            code="outside_state_directory",
            key=setting.key,
        )

    def _visible_run(self, model: Path) -> Run | None:
        run, visible = run_of_model(self._session, self._home, model), self._permissions.visible
        return run if run is not None and (visible is None or run.project in (self._project, *visible)) else None

    def _is_granted(self, path: Path) -> bool:
        """Whether a resolved path lies within a grant.

        A grant of a directory that contains the state directory, ``runs/`` or ``models/`` does not extend to them,
        because they hold the centre's keys and every project's results.
        """
        shared = [folder.resolve() for folder in (self._home.path, self._home.runs, self._home.models)]
        overlapping = [folder for folder in shared if path.is_relative_to(folder) or folder.is_relative_to(path)]
        roots = (resolve(self._home, granted) for granted in self._grants.paths)
        return any(
            root and path.is_relative_to(root) and not any(folder.is_relative_to(root) for folder in overlapping)
            for root in roots
        )

    @cached_property
    def _grants(self) -> ProjectConfig:
        """Read for each request, so that a grant or its removal needs no restart."""
        return grants_of(server_config(self._home).projects, self._project)


def server_config(home: Home) -> ServerConfig:
    """Read the current ``server.toml`` for a user's request.

    Raises:
        ConfigError: If it is invalid. The cause is only logged, because it may name other projects and their paths.
    """
    try:
        return home.config()
    except ConfigError as err:
        log.error("cannot read server.toml: %s", err.message)
        raise ConfigError(
            "the centre's server.toml is invalid", hint="an admin can find the cause in the control plane's log"
        ) from None


def _absolute(home: Home, path: str | Path) -> str:
    """Remove ``..`` lexically, so that no directory outside the checked path is ever visited."""
    return os.path.normpath(home.path.resolve() / state_directory.expand(str(path), home.root))
