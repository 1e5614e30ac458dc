"""Reads a Flower app's ``pyproject.toml`` and loads its ServerApp and ClientApp, for the runner and simulations."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flwr.app import UserConfig
from flwr.common.config import get_fused_config_from_dir, get_project_config
from flwr.supercore.object_ref import load_app


class LoadError(Exception):
    """A component that ``pyproject.toml`` names does not exist."""


@dataclasses.dataclass(frozen=True, slots=True)
class Project:
    """The settings in an app's ``pyproject.toml``.

    Attributes:
        name: ``publisher/name``.
        version: The app's version.
        serverapp: The ServerApp's location, ``module:attribute``.
        clientapp: The ClientApp's location, ``module:attribute``.
    """

    name: str
    version: str
    serverapp: str
    clientapp: str


def read_project(directory: Path) -> Project:
    """Read the app's ``pyproject.toml``.

    Raises:
        FileNotFoundError: If there is none.
        ValueError: If it isn't that of a Flower app, or isn't TOML.
    """
    try:
        config = get_project_config(directory)
    except ValueError as err:
        raise ValueError(reasons(err)) from err
    app = config["tool"]["flwr"]["app"]
    try:
        serverapp, clientapp = app["components"]["serverapp"], app["components"]["clientapp"]
    except KeyError as err:
        raise ValueError(f"no {err.args[0]} among [tool.flwr.app.components]") from None
    return Project(
        f"{app['publisher']}/{config['project']['name']}", config["project"]["version"], serverapp, clientapp
    )


def reasons(err: ValueError) -> str:
    """Return Flower's list of ``pyproject.toml`` validation errors as one line."""
    lines = [line.removeprefix("- ").strip().rstrip(".") for line in str(err).splitlines()]
    return "; ".join(filter(None, lines[1:] if len(lines) > 1 else lines))


def clientapp_of(directory: Path) -> str:
    """Return the location of the app's ClientApp, ``module:attribute``, which is all that a site needs.

    Raises:
        OSError, ValueError, KeyError: If ``pyproject.toml`` is unreadable or names no ClientApp.
    """
    return str(get_project_config(directory)["tool"]["flwr"]["app"]["components"]["clientapp"])


def run_config(directory: Path, overrides: Mapping[str, Any]) -> UserConfig:
    """Return the app's flat run config, with overrides applied.

    Raises:
        ValueError: If an override names an unknown key.
    """
    return get_fused_config_from_dir(directory, dict(overrides))


def load_object(reference: str, directory: Path) -> Any:
    """Import ``module:attribute``, with the app's directory on the path.

    Raises:
        LoadError: If the module has no such attribute. The module's own exceptions propagate.
    """
    return load_app(reference, LoadError, directory)
