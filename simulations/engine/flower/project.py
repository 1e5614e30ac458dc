"""Load a Flower app for simulation: read its ``pyproject.toml`` and run config, and import its modules temporarily."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from flwr.app import UserConfig
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fl.config import unknown
from fl.errors import ConfigError, InputError
from fl.flower.apps.exits import handling_exit
from fl.flower.wire import apps, moved
from fl.flower.wire.apps import Project
from simulations.engine.imports import local_modules


@dataclasses.dataclass(frozen=True, slots=True)
class App:
    """An app that is ready to run.

    Attributes:
        server: Its ServerApp.
        client: Its ClientApp.
        run_config: The flattened run config, with overrides applied.
        directory: The directory that it was loaded from, if any.
        project: Its parsed ``pyproject.toml``, if any.
    """

    server: ServerApp
    client: ClientApp
    run_config: UserConfig
    directory: Path | None = None
    project: Project | None = None


def from_objects(apps: tuple[object, object], run_config: Mapping[str, Any]) -> App:
    """Return an app for a ``(ServerApp, ClientApp)`` pair.

    Raises:
        InputError: If the objects have other types.
    """
    server, client = apps
    if not isinstance(server, ServerApp) or not isinstance(client, ClientApp):
        kinds = f"{type(server).__name__}, {type(client).__name__}"
        raise InputError(f"an app must be a ServerApp and a ClientApp, not {kinds}")
    return App(server, client, dict(run_config))


@contextlib.contextmanager
def loaded(directory: Path, overrides: Mapping[str, Any]) -> Iterator[App]:
    """Load an app, and unload its modules on exit because the next app may use the same module names.

    Args:
        directory: Where its ``pyproject.toml`` is.
        overrides: Overrides for its run config.

    Raises:
        ConfigError: If it isn't a Flower app, has no such key, or can't be loaded.
    """
    directory = directory.resolve()
    project, defaults = read(directory)
    for key, value in overrides.items():
        if key not in defaults:
            raise unknown("key of the app's run config", key, defaults)
        if not isinstance(value, bool | int | float | str):
            raise ConfigError(f"{key} is {value!r}, must be a number, a string, true or false")
    names = {reference.partition(":")[0] for reference in (project.serverapp, project.clientapp)}
    with _modules(directory, own_modules(directory, *names)):
        with handling_exit(is_import=True):
            server = _load(project.serverapp, ServerApp, directory)
            client = _load(project.clientapp, ClientApp, directory)
        yield App(server, client, apps.run_config(directory, overrides), directory, project)


def read(directory: Path) -> tuple[Project, UserConfig]:
    """Return an app's settings and its default run config, without importing it.

    Raises:
        ConfigError: If it isn't a Flower app.
    """
    try:
        return apps.read_project(directory), apps.run_config(directory, {})
    except FileNotFoundError:
        raise ConfigError(f"no pyproject.toml in {directory}", hint="pass a Flower app's directory") from None
    except ValueError as err:
        raise ConfigError(f"cannot use {directory / 'pyproject.toml'}: {err}") from err


def _load(reference: str, kind: type, directory: Path) -> Any:
    try:
        found = apps.load_object(reference, directory)
    except apps.LoadError as err:
        raise ConfigError(f"cannot load {reference} of {directory}: {str(err).split(chr(10))[0]}") from err
    except Exception as err:
        why = moved.explain(err) or f"{type(err).__name__}: {err}"
        raise ConfigError(f"cannot load {reference} of {directory}: {why}") from err
    if not isinstance(found, kind):
        raise ConfigError(f"{reference} of {directory} is of type {type(found).__name__}, not {kind.__name__}")
    return found


@contextlib.contextmanager
def _modules(directory: Path, own: Iterable[str]) -> Iterator[None]:
    """Temporarily import from a directory, shadowing already imported modules of the same names."""
    top_level = {name.partition(".")[0] for name in own}
    shadowed = {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in top_level}
    sys.path.insert(0, str(directory))
    importlib.invalidate_caches()
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            sys.path.remove(str(directory))
        for name in list(sys.modules):
            if name.partition(".")[0] in top_level or _is_below(sys.modules[name], directory):
                del sys.modules[name]
        sys.modules.update(shadowed)


def _is_below(module: object, directory: Path) -> bool:
    """Whether a module that was imported while the app ran is the app's."""
    file = getattr(module, "__file__", None) or ""
    return file.startswith(f"{directory}{os.sep}") and "site-packages" not in file


def own_modules(directory: Path, *names: str) -> dict[str, Path]:
    """Return the named modules and those that they import transitively from a directory, sorted by name.

    Args:
        directory: The app's directory.
        names: The modules to start from. Modules outside the directory are skipped.
    """
    return local_modules(directory, names)
