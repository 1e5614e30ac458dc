"""What a project may contain. The submitter and the centre apply the same rules."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from pathlib import PurePosixPath

from fl.errors import ConfigError
from fl.projects import manifest, requirements

MAX_FILES = 1500
MAX_BYTES = 8 << 20
"""With its paths, this fits in Flower's bundle of 10 MiB, and as Base64 in a request of 16 MiB."""
MAX_PATH_BYTES = 200

SIGNATURE_SUFFIX = ".signature.json"
RESERVED_MODULES = frozenset({"fl", "server", "edge", "simulations", "flwr", "numpy", "torch"})

_PICKLES = (".pt", ".pth", ".ckpt", ".pkl", ".pickle", ".joblib")
_PICKLE_CONTENT = re.compile(rb"PK\x03\x04.{26,300}/data\.pkl|\x80\x02\x8a\x0a|\x80[\x02-\x05][^\0].*\.\Z", re.DOTALL)
"""The two formats of ``torch.save``, and a plain pickle, under names such as ``model.bin`` or ``best.pth.tar``."""
_COMPILED = (".pyc", ".pyo", ".pyd", ".so", ".dylib", ".dll", ".whl", ".egg")
_SMALLER = "send weights with run.initial_model and libraries with code.requirements, and leave data out of code.files"


def check(module: str, files: Mapping[str, bytes]) -> None:
    """Check that the files are exactly those of their manifest, contain a task's module, and can reach a site.

    Raises:
        ConfigError: If not.
    """
    described = manifest.of_files(files)
    assert described is not None
    generated = {manifest.FILE, module.partition(".")[0] + SIGNATURE_SUFFIX}
    check_size({path: len(content) for path, content in files.items()})
    if differing := (files.keys() - generated) ^ set(described.files):
        raise ConfigError(
            f"the project's files differ from its {manifest.FILE} in {min(differing)!r:.200}",
            hint="submit it with fl run start",
        )
    for path in described.files:
        check_path(path)
        if _PICKLE_CONTENT.match(files[path]):
            raise _pickle_error(path)
        if not _is_task_named_server(path, module, files):
            _check_module_name(path)
        if described.uses_src and path.startswith(f"{manifest.SOURCE_DIRECTORY}/"):
            _check_module_name(path.removeprefix(f"{manifest.SOURCE_DIRECTORY}/"))
    directories = {str(parent) for path in files for parent in PurePosixPath(path).parents}
    if both := directories & files.keys():
        raise ConfigError(f"the project has both a file and a directory {min(both)}", hint="rename one")
    stem = module.replace(".", "/")
    stems = [stem, f"{manifest.SOURCE_DIRECTORY}/{stem}"] if described.uses_src else [stem]
    if not any(f"{it}.py" in files or f"{it}/__init__.py" in files for it in stems):
        raise ConfigError(f"the project has no {stem}.py, which task.name needs")
    requirements.validated(described.requirements, "code.requirements")


def check_size(sizes: Mapping[str, int]) -> None:
    """Raise a ``ConfigError`` if files of these sizes, by path, exceed a limit."""
    if len(sizes) > MAX_FILES:
        raise ConfigError(f"the project has more than {MAX_FILES:,} files, such as {max(sizes)!r:.200}", hint=_SMALLER)
    size_bytes = sum(sizes.values())
    if size_bytes > MAX_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        raise ConfigError(
            f"the project has {size_bytes:,} bytes, and the limit is {MAX_BYTES >> 20} MiB; "
            f"its largest file is {largest!r:.200}",
            hint=_SMALLER,
        )


def check_path(path: str) -> None:
    """Raise a ``ConfigError`` if a file cannot be sent under this path."""
    refused = f"cannot send {path[:MAX_PATH_BYTES]!r}"
    top_level = path.partition("/")[0]
    # Flower's list of a bundle's files is separated by commas, and its lines are stripped.
    if not manifest.is_plain_path(path) or "," in path or path != path.strip():
        raise ConfigError(
            f"{refused}: its path has a comma, a backslash, an unprintable character or an outer space",
            hint="rename it",
        )
    if len(path.encode()) > MAX_PATH_BYTES:
        raise ConfigError(f"{refused}: its path has more than {MAX_PATH_BYTES} bytes", hint="rename it")
    if top_level in ("pyproject.toml", ".info", manifest.FILE):
        raise ConfigError(
            f"{refused}: the bundle has its own {top_level}",
            hint='leave it out of code.files; code.requirements = "pyproject.toml" sends its dependencies',
        )
    if path.lower().endswith(_PICKLES):
        raise _pickle_error(path)
    if path.lower().endswith(_COMPILED):
        raise ConfigError(
            f"{refused}: an owner cannot review compiled code", hint="declare its library in code.requirements"
        )


def _pickle_error(path: str) -> ConfigError:
    return ConfigError(
        f"cannot send {path!r}: a pickle can run code that an owner cannot review",
        hint="name weights in run.initial_model, and save other values as safetensors, .npy or JSON",
    )


def _is_task_named_server(path: str, module: str, files: Mapping[str, bytes]) -> bool:
    """Sites do not import fedfleet's ``server``, so a task may replace it. ``uploads.check`` refuses that remotely."""
    if module.partition(".")[0] != "server":
        return False
    return path == "server.py" or (path.startswith("server/") and "server/__init__.py" in files)


def _check_module_name(path: str) -> None:
    """Refuse a module that would replace a library. A directory without ``__init__.py`` replaces none."""
    if not path.endswith(".py"):
        return
    name = path.partition("/")[0].removesuffix(".py")
    replaces_standard = name in sys.stdlib_module_names and path in (f"{name}.py", f"{name}/__init__.py")
    if name in RESERVED_MODULES or replaces_standard:
        raise ConfigError(f"cannot send {path}: the sites need their own module {name}", hint=f"rename {name}")
