"""A custom task that a remote user uploads with a run: its limits, its wire format, and its file in the journal.

An upload is untrusted code. The journal therefore stores it as one JSON file and not as modules, so that no process
can import it by accident. It is unpacked only into the bundle for the sites, and by ``fl.workflows.confined``.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.errors import ConfigError, JournalError
from fl.projects import limits, manifest, script
from fl.projects.plugins import SIGNATURE_SUFFIX
from fl.system.files import write_atomic

FILE = "upload.json"
"""The journal's copy of the upload."""

MAX_FILES, MAX_BYTES, MAX_DEPTH, MAX_PATH_CHARS = 200, 1024 * 1024, 8, 200
RESERVED_MODULES = limits.RESERVED_MODULES
"""Modules that a task needs, and so cannot replace."""

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_TASK = re.compile(rf"({_NAME})(\.{_NAME})*:{_NAME}")
_PATH_PART = r"[A-Za-z0-9_][A-Za-z0-9_-]*"


def check(task: str, files: Mapping[str, bytes]) -> None:
    """Check that the files are a task's project, or its top-level module or package, and within the limits.

    Raises:
        ConfigError: If they are not.
    """
    match = _TASK.fullmatch(task) or script.NAME.fullmatch(task)
    if not match:
        raise ConfigError(f"task.name is {task[:200]!r}, but an upload needs the form my_module:MyTask")
    package = match[1]
    if package in sys.stdlib_module_names or package in RESERVED_MODULES:
        raise ConfigError(f"the task's module has the name of the library {package}", hint="rename it")
    if manifest.FILE in files:
        limits.check(task.partition(":")[0], files)
        return
    size_bytes = sum(map(len, files.values()))
    if len(files) > MAX_FILES or size_bytes > MAX_BYTES:
        raise ConfigError(
            f"the task has {len(files):,} files of {size_bytes:,} bytes, "
            f"and the limits of an upload are {MAX_FILES} files and {MAX_BYTES:,} bytes",
            hint="install large libraries at the sites, and keep data out of the module",
        )
    modules = files.keys() - {package + SIGNATURE_SUFFIX}
    if not modules:
        raise ConfigError(f"the upload has no {package}.py, which task.name needs")
    if modules == {f"{package}.py"} and len(package) < MAX_PATH_CHARS - len(SIGNATURE_SUFFIX):
        return
    member = re.compile(rf"{package}(/{_PATH_PART}){{1,{MAX_DEPTH - 1}}}\.py")
    for name in sorted(modules):
        if len(name) > MAX_PATH_CHARS or not member.fullmatch(name):
            raise ConfigError(
                f"the upload cannot contain {name[:MAX_PATH_CHARS]!r}",
                hint=f"it is either {package}.py or .py files in {package}/, with paths of letters, digits, _ and -, "
                f"of up to {MAX_DEPTH} levels and {MAX_PATH_CHARS} characters",
            )


def encode(files: Mapping[str, bytes]) -> dict[str, str]:
    """Encode each file as Base64, which preserves its bytes and therefore its signature."""
    return {name: base64.b64encode(content).decode() for name, content in sorted(files.items())}


def decode(encoded: Mapping[str, str]) -> dict[str, bytes]:
    """Invert ``encode``.

    Raises:
        ConfigError: If a file is not valid Base64.
    """
    files = {}
    for name, text in encoded.items():
        try:
            files[name] = base64.b64decode(text, validate=True)
        except ValueError as err:
            raise ConfigError(f"the uploaded file {name[:MAX_PATH_CHARS]!r} is not valid Base64") from err
    return files


def digest(files: Mapping[str, bytes]) -> str:
    """Return the SHA-256 of the upload's file in the journal."""
    return hashlib.sha256(_serialised(files)).hexdigest()


def save(files: Mapping[str, bytes], journal: Path) -> None:
    """Store an upload in a journal."""
    write_atomic(journal / FILE, _serialised(files))


def load(journal: Path) -> dict[str, bytes]:
    """Return a journal's upload; empty if its task was not uploaded.

    Raises:
        JournalError: If the file cannot be read.
    """
    try:
        files = decode(json.loads((journal / FILE).read_bytes()))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError, ConfigError) as err:
        raise JournalError(f"cannot read {journal / FILE}: {err}", hint="submit the run again") from err
    if not files:
        raise JournalError(f"{journal / FILE} contains no module", hint="submit the run again")
    return files


def file_digests(encoded: Mapping[str, str]) -> dict[str, str]:
    """Replace each encoded file with its SHA-256, unless it already is one."""
    files = decode({name: text for name, text in encoded.items() if not text.startswith("sha256:")})
    return {**encoded, **{name: f"sha256:{hashlib.sha256(content).hexdigest()}" for name, content in files.items()}}


def with_code_digests(definition: str) -> dict[str, Any]:
    """Parse a pipeline's stored definition, with digests in place of its ``code``, which the centre never returns."""
    tables: dict[str, Any] = json.loads(definition)
    return tables | ({"code": file_digests(tables["code"])} if "code" in tables else {})


def _serialised(files: Mapping[str, bytes]) -> bytes:
    return json.dumps(encode(files)).encode()
