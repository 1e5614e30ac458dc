"""Build Flower App Bundles (FABs) for SuperLink, from a user's app directory or from generated files."""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping
from pathlib import Path

from fl.config import unknown
from fl.config.overrides import flattened as flattened
from fl.config.overrides import parse_overrides as parse_overrides
from fl.config.toml import read_toml
from fl.errors import ConfigError

SECAGG_KEY = "secagg"
"""Run config key that holds the directory of the server's secure aggregation state."""

EXAMPLE = "a Flower app needs a pyproject.toml with [tool.flwr.app] and its components; flwr new creates one"


def from_directory(directory: Path) -> bytes:
    """Build the bundle of a Flower app, like ``flwr build``.

    Raises:
        ConfigError: If the directory is not a Flower app. The message names what is missing.
    """
    from fl.flower.wire import bundles

    if not directory.is_dir():
        raise ConfigError(f"no such directory: {directory}")
    if not (directory / "pyproject.toml").is_file():
        raise ConfigError(f"{directory} is not a Flower app: it has no pyproject.toml", hint=EXAMPLE)
    read_toml(directory / "pyproject.toml")  # reports TOML syntax errors with their location
    try:
        bundle = bundles.pack_directory(directory)
    except ValueError as err:
        raise ConfigError(f"{directory} is not a Flower app: {err}", hint=EXAMPLE) from err
    _check_components(directory)
    return bundle


def run_config(directory: Path) -> Mapping[str, object]:
    """Return the run config that a Flower app's ``pyproject.toml`` declares, with its defaults."""
    project = read_toml(directory / "pyproject.toml")
    declared: Mapping[str, object] = project["tool"]["flwr"]["app"].get("config", {})
    return declared


def prepared(
    directory: Path, changes: Mapping[str, bool | int | float | str], *, secagg: Path | None = None
) -> tuple[bytes, str, dict[str, bool | int | float | str]]:
    """Prepare a Flower app for submission to SuperLink.

    Args:
        directory: The app, with its ``pyproject.toml``.
        changes: Overrides of the app's run config.
        secagg: Directory of the server's secure aggregation state. It is passed to an app whose run config declares
            an empty ``secagg``.

    Returns:
        The bundle, the app's ``publisher/name``, and the run config overrides.

    Raises:
        ConfigError: If the directory is not a Flower app, or an override names an undeclared key.
    """
    content, declared = from_directory(directory), flattened(run_config(directory))
    for key in changes:
        if key not in declared:
            raise unknown("run config key", key, list(declared))
    injected = {SECAGG_KEY: str(secagg.resolve())} if secagg and declared.get(SECAGG_KEY) == "" else {}
    project = read_toml(directory / "pyproject.toml")
    title = f"{project['tool']['flwr']['app']['publisher']}/{project['project']['name']}"
    return content, title, {**injected, **changes}


def from_files(files: Mapping[str, bytes]) -> bytes:
    """Build a bundle from a mapping of relative paths to file contents."""
    from fl.flower.wire import bundles

    return bundles.pack(files)


def _check_components(directory: Path) -> None:
    """Check that the app's components exist. Flower itself would only notice when the run fails."""
    project = read_toml(directory / "pyproject.toml")
    for kind, reference in project["tool"]["flwr"]["app"]["components"].items():
        module = reference.partition(":")[0]
        module_path = directory.joinpath(*module.split("."))
        if module_path.with_suffix(".py").is_file() or (module_path / "__init__.py").is_file():
            continue
        top = module.partition(".")[0]
        if (directory / top).is_dir() or importlib.util.find_spec(top) is None:
            raise ConfigError(f"{directory} is not a complete Flower app: its {kind} {reference} was not found")
