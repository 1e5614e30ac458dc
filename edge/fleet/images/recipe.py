"""The inputs of an image: its build arguments, and a build context from a checkout or an installed package."""

from __future__ import annotations

import dataclasses
import fnmatch
import hashlib
import os
import platform
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from edge.fleet.images.environments import Environment
from fl import __version__
from fl.config.toml import read_toml
from fl.errors import InputError
from fl.system.installation import resources

NAMES = ("server", "site", "site-torch", "site-cuda", "site-cuda12", "site-jetson", "serving")
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
DEFAULT_BASE = "docker.io/library/python:3.11-slim-bookworm"
JETSON_BASE = "nvcr.io/nvidia/pytorch:25.06-py3-igpu"
OWN_BASE = "own"
"""Stands for the image that images/base.sh builds."""
EPOCH = 1767225600
BUILD_FILES = ("Containerfile", ".dockerignore", "pyproject.toml", "constraints.txt", "README.md", "LICENSE", "images")
PACKAGES = ("fl", "server", "edge", "simulations")


def native_architecture() -> str:
    """Return the OCI name of this computer's architecture."""
    machine = platform.machine().lower()
    return next((name for name, known in MACHINES.items() if known == machine), machine)


def select_base(name: str, base: str | None) -> str:
    """Return the base that was given, or else the one in the environment, or else the image's default."""
    default = JETSON_BASE if name == "site-jetson" else DEFAULT_BASE
    return base or os.environ.get("FEDFLEET_BASE_IMAGE") or default


def root() -> Path:
    """Return the directory with the Containerfile: the checkout, or the copy in an installed package."""
    return resources.folder("helm").parent


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """One image to build."""

    name: str
    architecture: str
    base: str
    extras: tuple[str, ...] = ()
    requirements: Path | None = None
    environments: tuple[Environment, ...] = ()
    epoch: int = EPOCH
    """The timestamp of the image's files. A fixed one lets releases share the layer of their dependencies."""
    host_pip: Path | None = None
    """The directory of a pip package, for a base without one. Docker cannot mount it."""

    def __post_init__(self) -> None:
        if self.name not in NAMES:
            raise InputError(f"there is no image {self.name!r}", hint=f"choose from {', '.join(NAMES)}")
        if self.architecture not in MACHINES:
            raise InputError(f"the architecture is {self.architecture!r}, must be amd64 or arm64")
        if not re.fullmatch(r"\w\S*", self.base):
            raise InputError(f"the base {self.base!r} is not an image reference", hint=f"for example {DEFAULT_BASE}")
        if self.requirements and not self.requirements.is_file():
            raise InputError(f"no such file: {self.requirements}, the image's requirements")
        if self.environments and not self.name.startswith("site"):
            raise InputError(
                f"--environment is for task images, and not for {self.name}", hint="build that one separately"
            )
        known = read_toml(root() / "pyproject.toml")["project"]["optional-dependencies"].keys() - {"dev"}
        for extra in self.extras:
            if extra not in known:
                raise InputError(f"there is no extra {extra!r}", hint=f"choose from {', '.join(sorted(known))}")

    @property
    def reference(self) -> str:
        """The name that the charts have by default."""
        return f"localhost/fl-{self.name}:{__version__}"

    @property
    def suffix(self) -> str:
        """Distinguishes the local names of another architecture's images."""
        return "" if self.architecture == native_architecture() else f"-{self.architecture}"

    def arguments(self) -> dict[str, str]:
        """Return the build arguments of the Containerfile."""
        return {
            "BASE": f"localhost/debian:bookworm-python{self.suffix}" if self.base == OWN_BASE else self.base,
            "IMAGE": self.name,
            "EXTRAS": ",".join(sorted(set(self.extras))),
            "REQUIREMENTS": "requirements.txt",
            "SOURCE_DATE_EPOCH": str(self.epoch),
        }

    def read_context(self) -> dict[str, bytes]:
        """Return the build context by path. It is read once, so that the build matches its digest."""
        lines = (root() / ".dockerignore").read_text(encoding="utf-8").splitlines()
        ignored = ["carried_folders", *(line.removeprefix("**/") for line in lines if line.startswith("**/"))]
        requirements = self.requirements or root() / "images/requirements.txt"
        context = {"requirements.txt": requirements.read_bytes()}
        for parent, names in ((root(), BUILD_FILES), (resources.HERE.parent, PACKAGES)):
            for name in names:
                for path in _files(parent / name, ignored):
                    context[path.relative_to(parent).as_posix()] = path.read_bytes()
        for environment in self.environments:
            context["Containerfile"] += environment.steps().encode()
        return context


def context_digest(context: dict[str, bytes]) -> str:
    """Return a digest of the paths and contents."""
    digest = hashlib.sha256()
    for name, content in sorted(context.items()):
        digest.update(os.fsencode(name) + b"\0" + hashlib.sha256(content).digest())
    return f"sha256:{digest.hexdigest()}"


def write_context(context: dict[str, bytes], directory: Path) -> None:
    """Write the files with fixed modes, so that all copies of the same sources share cached layers.

    Their times are not fixed, because BuildKit does not transfer a file again if its size and time are unchanged.
    """
    for name, content in context.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    for path in directory.rglob("*"):
        path.chmod(0o755 if path.is_dir() else 0o644)


def _files(path: Path, ignored: Sequence[str]) -> Iterator[Path]:
    if any(fnmatch.fnmatchcase(path.name, pattern) for pattern in ignored):
        return
    if path.is_dir():
        for child in path.iterdir():
            yield from _files(child, ignored)
    elif path.is_file():
        yield path
