"""Build Flower App Bundles (FABs) for SuperLink from a directory or generated files, and validate uploaded ones."""

from __future__ import annotations

import hashlib
import importlib.util
import io
import math
import re
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from fl.config import unknown
from fl.config.names import printable
from fl.config.overrides import flattened as flattened
from fl.config.toml import parse_toml, read_toml
from fl.errors import ConfigError
from fl.flower import app_settings

SECAGG_KEY = "secagg"
"""Run config key that holds the directory of the server's secure aggregation state."""

EXAMPLE = "a Flower app needs a pyproject.toml with [tool.flwr.app] and its components; flwr new creates one"

MAX_BYTES = 10 * 1024 * 1024
"""Limit of an uploaded bundle, which is also the limit of ``flwr build``."""
MAX_UNPACKED_BYTES, MAX_FILES, MAX_PATH_BYTES = 64 * 1024 * 1024, 2000, 255
MAX_RUN_CONFIG_CHARS = 64 * 1024
"""Limit of an uploaded app's run config, keys and values together."""

_MANIFEST = ".info/CONTENT"
_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+!-]{0,63}")
"""A publisher, name or version. Flower joins them into a directory name without checking them."""
_REFERENCE = re.compile(r"(\w+)(\.\w+)*:\w+(\.\w+)*")
_REBUILD = "build it again with flwr build"


def from_directory(directory: Path) -> bytes:
    """Build the bundle of a Flower app, like ``flwr build``.

    Raises:
        ConfigError: If the directory is not a Flower app. The message names what is missing.
    """
    from fl.flower.wire import apps, bundles

    if not directory.is_dir():
        raise ConfigError(f"no such directory: {directory}")
    if not (directory / "pyproject.toml").is_file():
        raise ConfigError(f"{directory} is not a Flower app: it has no pyproject.toml", hint=EXAMPLE)
    project = read_toml(directory / "pyproject.toml")  # reports TOML syntax errors with their location
    try:
        bundle = bundles.pack_directory(directory)
        app_settings.keep_loaded(project)
    except ValueError as err:
        try:
            apps.read_project(directory)
        except ValueError:
            raise ConfigError(f"{directory} is not a Flower app: {err}", hint=EXAMPLE) from err
        raise ConfigError(f"cannot build the Flower app in {directory}: {err}") from err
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
    content = from_directory(directory)
    overrides = _overrides(flattened(run_config(directory)), changes, secagg)
    project = read_toml(directory / "pyproject.toml")
    return content, f"{project['tool']['flwr']['app']['publisher']}/{project['project']['name']}", overrides


def uploaded(
    bundle: bytes, changes: Mapping[str, bool | int | float | str], *, secagg: Path | None = None
) -> tuple[bytes, str, dict[str, bool | int | float | str]]:
    """Validate an untrusted bundle in memory, without importing it. Arguments and result are those of ``prepared``.

    Raises:
        ConfigError: If the bundle is invalid or over a limit, or an override is.
    """
    from fl.flower.wire import bundles

    files = _read_files(bundle)
    _check_manifest(files)
    for home in (path.removesuffix("federation.json") for path in files if path.endswith("federation.json")):
        if f"{home}server/control.json" in files:
            raise ConfigError(
                f"the app's bundle contains {home or './'}, the state directory of fl up, with its access token",
                hint="add that directory to the app's .gitignore, or move it with fl up --home",
            )
    try:
        project = parse_toml(files.get("pyproject.toml", b"").decode(), "the app's pyproject.toml")
        bundles.validate(bundle)
        app = project["tool"]["flwr"]["app"]
        labels = {"publisher": app["publisher"], **{key: project["project"][key] for key in ("name", "version")}}
        components, declared = dict(app["components"]), flattened(app.get("config", {}))
    except (ValueError, KeyError, TypeError, AttributeError) as err:  # Flower does not check the types of tables
        raise ConfigError(f"the bundle is not a Flower app: {printable(str(err)[:300])}", hint=EXAMPLE) from err
    for key, label in labels.items():
        if not (isinstance(label, str) and _LABEL.fullmatch(label)):
            raise ConfigError(
                f"the app's {key} is {label!r:.80}", hint="use up to 64 letters, digits, dots, hyphens and underscores"
            )
    _check_uploaded_components(components, files)
    overrides = _overrides(declared, changes, secagg)
    _check_run_config({**declared, **overrides})
    return bundle, f"{labels['publisher']}/{labels['name']}", overrides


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


def _overrides(
    declared: Mapping[str, object], changes: Mapping[str, bool | int | float | str], secagg: Path | None
) -> dict[str, bool | int | float | str]:
    for key in changes:
        if key not in declared:
            raise unknown("run config key", key, list(declared))
    injected = {SECAGG_KEY: str(secagg.resolve())} if secagg and declared.get(SECAGG_KEY) == "" else {}
    return {**injected, **changes}


def _read_files(bundle: bytes) -> dict[str, bytes]:
    """Return the files of an untrusted bundle by path."""
    smaller = "keep data and models out of the app, with fab-exclude in [tool.flwr.app]"
    if len(bundle) > MAX_BYTES:
        raise ConfigError(f"the app's bundle has {len(bundle):,} bytes, and the limit is {MAX_BYTES:,}", hint=smaller)
    try:
        with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
            members = archive.infolist()
            size_bytes = sum(member.file_size for member in members)
            if len(members) > MAX_FILES or size_bytes > MAX_UNPACKED_BYTES:
                raise ConfigError(
                    f"the app has {len(members):,} files of {size_bytes:,} bytes, "
                    f"and the limits are {MAX_FILES:,} files and {MAX_UNPACKED_BYTES:,} bytes",
                    hint=smaller,
                )
            _check_paths([member.orig_filename for member in members])
            return {member.filename: _read_member(archive, member) for member in members}
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError, OverflowError) as err:
        raise ConfigError(f"the app's bundle is damaged: {printable(str(err)[:200])}", hint=_REBUILD) from err


def _read_member(archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> bytes:
    """Read a file without trusting its declared size, which ``ZipFile.read`` applies only after decompressing."""
    if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise ValueError(f"{member.filename} is not compressed with Deflate")
    with archive.open(member) as file:
        return file.read(member.file_size + 1)


def _check_paths(paths: list[str]) -> None:
    """Require that each path has one meaning, so that Flower unpacks exactly the files that were validated."""
    seen = {str(parent) for path in paths for parent in PurePosixPath(path[:MAX_PATH_BYTES]).parents}
    for path in paths:
        is_plain = path.isprintable() and "\\" not in path and not {"", ".", ".."} & set(path.split("/"))
        if not is_plain or len(path.encode()) > MAX_PATH_BYTES or path in seen:
            raise ConfigError(
                f"the app's bundle cannot contain {path[:MAX_PATH_BYTES]!r}",
                hint=f"paths must be relative, unique and at most {MAX_PATH_BYTES} bytes long",
            )
        seen.add(path)


def _check_manifest(files: Mapping[str, bytes]) -> None:
    """Require a manifest of exactly these files. Flower would open any path in it, even outside the bundle."""
    expected = [
        f"{path},{hashlib.sha256(content).hexdigest()},{len(content) * 8}".encode()
        for path, content in files.items()
        if path != _MANIFEST
    ]
    if comma := next((path for path in files if "," in path), None):
        raise ConfigError(f"Flower cannot install {comma!r}, because its name has a comma", hint="rename the file")
    if sorted(files.get(_MANIFEST, b"").strip().split(b"\n", MAX_FILES)) != sorted(expected):
        raise ConfigError(f"the app's bundle is damaged: its files do not match {_MANIFEST}", hint=_REBUILD)


def _check_uploaded_components(components: Mapping[str, object], files: Mapping[str, bytes]) -> None:
    """Allow only a ServerApp and a ClientApp from the bundle itself.

    SuperLink would start any other component without confinement, and fedfleet's own apps trust their run config.
    """
    if components.keys() != {"serverapp", "clientapp"}:
        raise ConfigError(
            f"the app's components are {printable(', '.join(sorted(components))[:200])}",
            hint="an uploaded app has a serverapp and a clientapp, and no other component",
        )
    for kind, reference in components.items():
        match = _REFERENCE.fullmatch(reference) if isinstance(reference, str) else None
        if match and match[1] == "fl":
            raise ConfigError(f"the app's {kind} is in fl, which is fedfleet's package", hint="rename the package")
        module = str(reference).partition(":")[0].replace(".", "/")
        if not match or not {f"{module}.py", f"{module}/__init__.py"} & files.keys():
            raise ConfigError(
                f"the app's {kind} {reference!r:.200} is not in its bundle",
                hint="name it as module:attribute, and check that .gitignore and fab-exclude keep the module",
            )


def _check_run_config(config: Mapping[str, object]) -> None:
    """Require values that the journal's JSON and Flower's protocol can both hold."""
    for key, value in config.items():
        is_number = (isinstance(value, int) and -(2**63) <= value < 2**63) or (
            isinstance(value, float) and math.isfinite(value)
        )
        if not is_number and not (isinstance(value, str) and not re.search(r"[\ud800-\udfff]", value)):
            raise ConfigError(f"run config key {key[:80]!r} must be text, true, false or a finite 64-bit number")
    if (size := sum(len(key) + len(str(value)) for key, value in config.items())) > MAX_RUN_CONFIG_CHARS:
        raise ConfigError(
            f"the run config has {size:,} characters, and the limit is {MAX_RUN_CONFIG_CHARS:,}",
            hint="put long values in a file of the app",
        )
