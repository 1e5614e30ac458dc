"""Copies a Python environment of this computer into a task image, for the scripts that select it by name.

It keeps its path, because console scripts and conda's packages contain that path.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
import re
from collections.abc import Sequence
from pathlib import Path

from fl.errors import InputError
from fl.projects import script

REPLACED = ("/data", "/dev", "/opt/fedfleet", "/proc", "/run", "/sys", "/tmp", "/var/lib/fedfleet", "/work")  # noqa: S108
"""The directories that a pod mounts over, or that the image needs for itself."""

_SYSTEM_PREFIXES = ("/", "/usr", "/usr/local")
_SAFE_PATH = re.compile(r"[\w./+@-]+", re.ASCII)
_CREATE = "create it with conda, or with uv's own Python, in a directory such as /opt/environments/NAME"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """An environment, by the name that a run file gives as ``task.environment``."""

    name: str
    directories: tuple[Path, ...]
    """Its own directory, and for a virtual environment also the installation of its Python."""

    @classmethod
    def parse(cls, text: str) -> Environment:
        """Return the environment of ``NAME=DIR``, or raise an ``InputError`` if an image cannot have it."""
        name, _, path = text.partition("=")
        if not path:
            raise InputError(f"--environment is {text!r}, must be NAME=DIR", hint="nnunet=/opt/environments/nnunet")
        script.check_environment_name(name, "--environment")
        directory = Path(os.path.abspath(os.path.expanduser(path)))
        if not (directory / "bin/python").is_file():
            raise InputError(f"{directory} has no bin/python", hint="give the environment's own directory")
        directories = (directory, *_base_installation(directory))
        for copied in directories:
            _check_place(copied)
        return cls(name=name, directories=directories)

    def contexts(self) -> dict[str, Path]:
        """Return the directories by the names of their build contexts."""
        return {f"environment-{self.name}-{index}": path for index, path in enumerate(self.directories)}

    def steps(self) -> str:
        """Return the lines to append to the Containerfile. The last one fails if the image cannot run the Python."""
        python = self.directories[0] / "bin/python"
        parents = sorted({str(parent) for directory in self.directories for parent in directory.parents})
        lines = [
            # The label makes the build's digest, and each engine's cache, depend on the files.
            f"LABEL dev.fedfleet.environment.{self.name}={_listing_digest(self.directories)}",
            "USER 0",
            *(f"COPY --from={context} / {path}" for context, path in self.contexts().items()),
            f"RUN chmod a+x {' '.join(parents)}",
            "USER 10001:10001",
            f"ENV {script.environment_variable(self.name)}={python}",
            f"RUN {python} -I -c 'import ctypes, sys; sys.exit(sys.version_info < (3, 8))'"
            f" || ! echo 'images: error: {python} is older than 3.8, or does not run in the image as user 10001'",
        ]
        return "".join(f"{line}\n" for line in lines)


def parse_all(texts: Sequence[str]) -> tuple[Environment, ...]:
    """Return the environments of the options, in the order of their names; raises ``InputError``."""
    environments = {environment.name: environment for environment in map(Environment.parse, texts)}
    if len(environments) < len(texts):
        raise InputError("--environment has the same name twice", hint="give each environment a name of its own")
    return tuple(environments[name] for name in sorted(environments))


def _base_installation(directory: Path) -> list[Path]:
    """Return the installation that a virtual environment's ``pyvenv.cfg`` names (PEP 405)."""
    settings = directory / "pyvenv.cfg"
    if not settings.is_file():
        return []
    text = settings.read_text(encoding="utf-8", errors="replace")
    homes = re.findall(r"(?m)^home\s*=\s*(/.*?)\s*$", text)
    return [Path(home).parent for home in homes[:1]]


def _check_place(directory: Path) -> None:
    if str(directory) in _SYSTEM_PREFIXES:
        raise InputError(f"the environment uses the Python of {directory}, which cannot be copied", hint=_CREATE)
    if not _SAFE_PATH.fullmatch(str(directory)):
        raise InputError(f"the path {str(directory)!r} has a space or another special character", hint=_CREATE)
    for replaced in map(Path, REPLACED):
        if directory.is_relative_to(replaced) or replaced.is_relative_to(directory):
            raise InputError(f"{directory} overlaps {replaced}, which has other files in a task pod", hint=_CREATE)


def _listing_digest(directories: Sequence[Path]) -> str:
    """Return a digest of the files' metadata. Reading several gigabytes would delay each build."""
    digest = hashlib.sha256()
    for directory in directories:
        for parent, children, files in os.walk(directory):
            children[:] = sorted(child for child in children if child != "__pycache__")
            for name in sorted(files):
                path = os.path.join(parent, name)
                status = os.lstat(path)
                digest.update(ascii((path, status.st_size, status.st_mtime_ns, status.st_mode)).encode())
    return digest.hexdigest()
