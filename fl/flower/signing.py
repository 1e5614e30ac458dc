"""Publishers' signatures of Flower apps and custom tasks, which are sent as a file inside the app bundle (FAB).

Flower's own app verification signs a bundle's digest and stores the signature in Flower Hub. That needs the internet,
and cannot cover a custom task, whose bundle the centre generates. A signature here covers the name and SHA-256 of every
file in the bundle. An app's signature also covers the parsed ``pyproject.toml``, because Flower rewrites that file. A
custom task's does not; instead, its bundle must name fedfleet's ClientApp, and exactly the dependencies of its
project's signed manifest: none, if it has no manifest.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from fl.config.toml import parse_toml
from fl.errors import ConfigError
from fl.projects import manifest as project_manifest
from fl.projects import plugins
from fl.projects.section import CodeSection
from fl.secagg.errors import SignatureError
from fl.secagg.identity import Identity, verify
from fl.system.files import write_atomic

PYPROJECT, APP_SIGNATURE = "pyproject.toml", "fedfleet-app.signature.json"
MAX_FILES, MAX_UNPACKED_BYTES = 2000, 64 << 20
MAX_SIGNATURES = 16

_RUN_FILE_APP = "fl.flower.client_app:app"
TASK_PYPROJECT = """\
[build-system]
requires = ["setuptools"]
build-backend = "setuptools.build_meta"

[project]
name = "fedfleet-run"
version = "1.0.0"
description = "A run of fedfleet"
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "fedfleet"

[tool.flwr.app.components]
serverapp = "fl.flower.server_app:app"
clientapp = "fl.flower.client_app:app"

[tool.flwr.app.config]
journal = ""
secagg = ""
"""


def task_bundle(files: Mapping[str, bytes]) -> bytes:
    """Build the bundle of a run file from its task's files. Without ``[code]``, Flower leaves some out, such as tests.

    Raises:
        ValueError: If Flower refuses the files.
    """
    from fl.flower.wire import bundles

    described = project_manifest.of_files(files)
    if described is None:
        return bundles.pack({**files, PYPROJECT: TASK_PYPROJECT.encode()})
    project = parse_toml(TASK_PYPROJECT, PYPROJECT)
    project["project"]["dependencies"] = list(described.requirements)
    return bundles.pack_every_file({**files, PYPROJECT: tomli_w.dumps(project).encode()})


def read_bundle(bundle: bytes) -> dict[str, bytes]:
    """Return the files that unpacking a bundle creates, by path.

    Raises:
        ConfigError: If the bundle is damaged or too large, or if a path is ambiguous, so that the unpacked files might
            differ from the result.
    """
    files: dict[str, bytes] = {}
    try:
        with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
            members = archive.infolist()
            if len(members) > MAX_FILES or sum(member.file_size for member in members) > MAX_UNPACKED_BYTES:
                raise ConfigError(f"the app exceeds {MAX_FILES:,} files or {MAX_UNPACKED_BYTES >> 20} MiB")
            for member in members:
                name = member.filename
                if name in files or "\\" in name or {"", ".", ".."} & set(name.split("/")):
                    raise ConfigError(f"the app's bundle has the duplicate or invalid path {name[:80]!a}")
                with archive.open(member) as file:
                    files[name] = file.read(member.file_size)
    except (zipfile.BadZipFile, zlib.error, OSError, EOFError, RuntimeError, ValueError) as err:
        raise ConfigError("the app's bundle is not a valid ZIP archive") from err
    return {name: content for name, content in files.items() if not name.startswith(".info/")}  # Flower deletes it


def project_of(files: Mapping[str, bytes]) -> dict[str, Any]:
    """Parse a bundle's ``pyproject.toml``.

    Raises:
        ConfigError: If it is not TOML.
    """
    return parse_toml(files.get(PYPROJECT, b"").decode(errors="replace"), f"the app's {PYPROJECT}")


def package_of(task: str) -> str:
    """Return the top-level module of a custom task's import path."""
    return task.partition(":")[0].partition(".")[0]


def signers(files: Mapping[str, bytes], task: str | None) -> list[str]:
    """Return the public keys, in hexadecimal, that have signed exactly these files.

    Args:
        files: The result of ``read_bundle``.
        task: The task that the centre asks for, if the ClientApp is fedfleet's; ``None`` for any other Flower app.
    """
    with contextlib.suppress(ConfigError, LookupError, TypeError, AttributeError):
        if task is None:
            return list(_valid_signatures(files, APP_SIGNATURE))
        project = project_of(files)
        clientapp = project["tool"]["flwr"]["app"]["components"]["clientapp"]
        described = project_manifest.of_files(files)
        signed_requirements = list(described.requirements) if described else []
        dependencies = project["project"].get("dependencies") or []
        if clientapp == _RUN_FILE_APP and dependencies == signed_requirements:
            return list(_valid_signatures(files, package_of(task) + plugins.SIGNATURE_SUFFIX))
    return []


def sign_app(directory: Path, publisher: Identity) -> tuple[Path, list[str]]:
    """Sign a Flower app, and return the signature file and the paths that it covers.

    Raises:
        ConfigError: If the directory is not a Flower app, or its settings keep the signature out of the bundle.
    """
    from fl.flower.wire import bundles

    try:
        signed = _sign(read_bundle(bundles.pack_directory(directory)), directory / APP_SIGNATURE, publisher)
        is_bundled = APP_SIGNATURE in read_bundle(bundles.pack_directory(directory))
    except ValueError as err:
        raise ConfigError(f"cannot build the Flower app in {directory}: {err}") from err
    if not is_bundled:
        raise ConfigError(
            f"{directory / APP_SIGNATURE} is excluded from the app's bundle",
            hint="check .gitignore, and fab-include and fab-exclude in pyproject.toml; then sign again",
        )
    return signed


def sign_task(
    task: str, directory: Path, publisher: Identity, *, code: CodeSection | None = None
) -> tuple[Path, list[str]]:
    """Sign a custom task, or with ``code`` its project, and return the signature file and the paths that it covers.

    Raises:
        ConfigError: If the module is not in the directory, or cannot be bundled.
    """
    try:
        bundle = task_bundle(plugins.module_files(task, directory, code=code))
    except ValueError as err:
        raise ConfigError(f"the task {task} cannot be bundled: {err}") from err
    return _sign(read_bundle(bundle), directory / (package_of(task) + plugins.SIGNATURE_SUFFIX), publisher)


def _sign(files: Mapping[str, bytes], path: Path, publisher: Identity) -> tuple[Path, list[str]]:
    """Write a signature file, keeping other publishers' signatures that are still valid."""
    label, manifest = _manifest(files, path.name)
    signatures = _valid_signatures(files, path.name)
    signatures[publisher.public.hex()] = publisher.sign(label, json.dumps(manifest, sort_keys=True)).hex()
    if len(signatures) > MAX_SIGNATURES:
        raise ConfigError(f"{path} already has {MAX_SIGNATURES} signatures", hint="delete it, and sign again")
    write_atomic(path, json.dumps({"signatures": signatures}, indent=2, sort_keys=True) + "\n")
    return path, sorted(manifest)


def _manifest(files: Mapping[str, bytes], signature_file: str) -> tuple[str, dict[str, str]]:
    """Return the signature's domain label, and the digest of each file that it covers."""
    covered = {name: content for name, content in files.items() if name not in (signature_file, PYPROJECT)}
    if signature_file == APP_SIGNATURE:
        covered[PYPROJECT] = json.dumps(project_of(files), sort_keys=True, default=repr).encode()
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in covered.items()}
    return f"fedfleet code v1: {signature_file}", digests


def _valid_signatures(files: Mapping[str, bytes], signature_file: str) -> dict[str, str]:
    try:
        signatures = list(json.loads(files[signature_file])["signatures"].items())[:MAX_SIGNATURES]
    except (LookupError, ValueError, TypeError, AttributeError, RecursionError):
        return {}
    label, manifest = _manifest(files, signature_file)
    message, valid = json.dumps(manifest, sort_keys=True), {}
    for key, signature in signatures:
        with contextlib.suppress(SignatureError, ValueError, TypeError):
            verify(bytes.fromhex(key), bytes.fromhex(signature), "a publisher", label, message)
            valid[bytes.fromhex(key).hex()] = signature
    return valid
