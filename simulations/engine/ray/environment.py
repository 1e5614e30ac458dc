"""What a Ray worker must have in common with the driver: package versions, the user's modules and the data.

Modules are copied to the worker. Data is not, because it can be of any size: each node must have it at the driver's
path, which the worker checks before it accepts work.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import importlib.machinery
import importlib.metadata
import importlib.util
import itertools
import os
import platform
import socket
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import fl
from fl.errors import ConfigError
from fl.journal.event_log import EVENTS
from fl.projects import imports, manifest, plugins
from fl.runfile import RunConfig
from fl.tasks.registry.naming import MEMORY

PACKAGES = ("torch", "numpy")
"""The packages that determine the bits of a result, besides fedfleet."""

OWN_PACKAGES = ("fl", "server", "edge", "simulations")

MAX_MODULES_BYTES = 32 << 20

MAX_COMPARED_FILES, MAX_COMPARED_BYTES = 10_000, 256 << 20
"""Per data path, the number of files whose names and sizes are compared, and the bytes whose content is compared."""


@dataclasses.dataclass(frozen=True, slots=True)
class Environment:
    """The driver's environment.

    Attributes:
        versions: By package.
        directory: The working directory.
        module_root: The directory that contains the user's modules, if there are any.
        is_search_path: Whether that is the run file's directory, and not a directory on ``sys.path``.
        modules: Their source files and the files of ``[code]``, by path relative to ``module_root``.
        data: The fingerprint of each data path.
    """

    versions: Mapping[str, str]
    directory: Path
    module_root: Path | None
    is_search_path: bool
    modules: Mapping[str, bytes] = dataclasses.field(repr=False)
    data: Mapping[Path, str]

    @classmethod
    def capture(
        cls, plugin_names: Iterable[str], search_path: Path | None, settings: object, *, runs: Iterable[RunConfig] = ()
    ) -> Environment:
        """Describe this process.

        Args:
            plugin_names: The names of the tasks and strategies that workers create.
            search_path: The run file's directory.
            settings: Tasks, tables and lists of them, in which every existing path counts as data.
            runs: The run files, whose ``[code]`` tables add files.

        Raises:
            ConfigError: If a class is not defined in an importable module, or the modules are too large.
        """
        packages = sorted({name.partition(":")[0].partition(".")[0] for name in plugin_names if ":" in name})
        if "__main__" in packages or MEMORY in packages:
            raise ConfigError(
                "Ray workers cannot import a class that is defined in the main script or a notebook",
                hint="move it to a file, and name it as my_module:MyClass",
            )
        root = next(filter(None, (_module_root(package, search_path) for package in packages)), None)
        projects = _project_files(runs, search_path) if search_path else {}
        if search_path and projects:
            root = search_path.resolve()
        modules = imported_files(packages, root) | projects if root else {}
        if (size_bytes := sum(map(len, modules.values()))) > MAX_MODULES_BYTES:
            raise ConfigError(
                f"the modules in {root} have {size_bytes >> 20} MiB, but at most {MAX_MODULES_BYTES >> 20} MiB are "
                "copied to Ray workers",
                hint="install them as a package on every node",
            )
        copied = {root / name for name in projects} if root else set()
        data = {path: fingerprint(path) for path in sorted(set(_paths(settings)) - copied)}
        is_search_path = search_path is not None and root == search_path.resolve()
        return cls(_versions(), Path.cwd(), root, is_search_path, modules, data)

    def reproduce(self, scratch: Path) -> Path | None:
        """Check this node, and make the user's modules importable. Runs in a worker.

        Args:
            scratch: An empty directory for copies of the modules.

        Returns:
            The directory that replaces the driver's search path on this node, if any.

        Raises:
            ConfigError: If a version or the data differs from the driver's.
        """
        node = f"Ray node {socket.gethostname()}"
        for package, version in _versions().items():
            if version != self.versions[package]:
                raise ConfigError(
                    f"{node} has {package} {version}, but this computer has {self.versions[package]}",
                    hint="install the same versions on every node",
                )
        for path, expected in self.data.items():
            if not os.path.exists(path) or fingerprint(path) != expected:
                raise ConfigError(
                    f"{path} {'has other content' if os.path.exists(path) else 'does not exist'} on {node}",
                    hint="data is not copied to Ray workers: mount or copy it to the same path on every node",
                )
        with contextlib.suppress(OSError):  # a relative path that a task opens itself then fails with its name
            os.chdir(self.directory)
        root = self.module_root
        if root is None:
            return None
        if any(_read(root / name) != content for name, content in self.modules.items()):
            plugins.write_files(self.modules, scratch)
            _link_missing(root, scratch)
            # Ray puts the driver's working directory on the path, where this node may have older modules.
            moved = {root / name: str(scratch / name) for name in ("", manifest.SOURCE_DIRECTORY)}
            sys.path[:] = [moved.get(Path(entry).resolve(), entry) for entry in sys.path]
            has_resources = not all(name.endswith((".py", plugins.SIGNATURE_SUFFIX)) for name in self.modules)
            if has_resources and self.directory == root:
                os.chdir(scratch)
            root = scratch
        if self.is_search_path:
            return root
        sys.path.insert(0, str(root))
        return None


def imported_files(packages: Iterable[str], root: Path) -> dict[str, bytes]:
    """Read top-level modules or packages in a directory, and the others there that they import, even lazily."""
    files: dict[str, bytes] = {}
    todo, seen = set(packages), {*OWN_PACKAGES, *sys.stdlib_module_names}
    while todo := todo - seen:
        seen.add(package := todo.pop())
        if not (root / f"{package}.py").is_file() and not (root / package / "__init__.py").is_file():
            spec = _find_spec(package)
            if spec and spec.origin:  # an installed package has precedence over a directory without ``__init__.py``
                continue
        found = plugins.local_module_files(f"{package}:", root)
        files |= found
        for name, source in found.items():
            if name.endswith(".py"):
                todo.update(entry.name.partition(".")[0] for entry in imports.find(source))
    return files


def _project_files(runs: Iterable[RunConfig], directory: Path) -> dict[str, bytes]:
    files: dict[str, bytes] = {}
    for task, code in {(run.task["name"], run.code) for run in runs if ":" in run.task["name"]}:
        files |= plugins.read_project(task, directory, code, is_sent=False)
    if not manifest.of_directory(directory):  # the runs of a sweep may have different ones
        files.pop(manifest.FILE, None)
    return files


def fingerprint(path: Path) -> str:
    """Return a digest of a file or directory, within ``MAX_COMPARED_FILES`` and ``MAX_COMPARED_BYTES``."""
    digest, left_bytes = hashlib.sha256(), MAX_COMPARED_BYTES
    for file in itertools.islice(_files(path), MAX_COMPARED_FILES):
        with contextlib.suppress(OSError):  # the task reports a file that it needs and cannot read
            digest.update(os.fsencode(f"{file.relative_to(path)}\0{file.stat().st_size}\0"))
            with file.open("rb") as stream:
                while left_bytes and (block := stream.read(min(left_bytes, 1 << 20))):
                    digest.update(block)
                    left_bytes -= len(block)
    return digest.hexdigest()


def processor_type() -> str:
    """Return what selects torch's CPU kernels. Results differ in their last digits between types."""
    import torch

    return f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}"


def _versions() -> dict[str, str]:
    """Builds of one release, such as ``2.13.0+cpu`` on a head node and ``2.13.0+cu130`` on workers, count as equal."""
    versions = {"fedfleet": fl.__version__}
    for package in PACKAGES:
        try:
            versions[package] = importlib.metadata.version(package).partition("+")[0]
        except importlib.metadata.PackageNotFoundError:
            versions[package] = "(not installed)"
    return versions


def _find_spec(package: str) -> importlib.machinery.ModuleSpec | None:
    try:
        return importlib.util.find_spec(package)
    except (ImportError, ValueError):
        return None


def _module_root(package: str, search_path: Path | None) -> Path | None:
    """Return the directory that contains a user's module; ``None`` for an installed one."""
    if package in OWN_PACKAGES:
        return None
    if search_path and plugins.local_module_files(f"{package}:", search_path):
        return search_path.resolve()
    spec = _find_spec(package)
    location = spec and next(iter(spec.submodule_search_locations or ()), spec.origin)
    if not location or {"site-packages", "dist-packages"} & set(Path(location).parts):
        return None
    return Path(location).resolve().parent


def _paths(value: object) -> Iterator[Path]:
    """Yield the existing paths in settings. A string counts only if it contains a slash and a name."""
    if isinstance(value, Path) or (isinstance(value, str) and "/" in value and value.strip("/. ")):
        if os.path.exists(value):
            yield Path(value).absolute()
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        yield from _paths([getattr(value, field.name) for field in dataclasses.fields(value) if field.init])
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _paths(item)


def _files(path: Path) -> Iterator[Path]:
    """Yield a path's regular files in a fixed order, without hidden files, journals and Python's own files."""
    if path.is_file():
        yield path
    seen = set()
    for directory, children, names in os.walk(path, followlinks=True):
        if EVENTS in names or (real := os.path.realpath(directory)) in seen:
            children.clear()
            continue
        seen.add(real)
        children[:] = sorted(name for name in children if not name.startswith((".", "__pycache__")))
        files = (Path(directory, name) for name in sorted(names) if name[0] != "." and not name.endswith(".py"))
        yield from filter(os.path.isfile, files)


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None


def _link_missing(original: Path, copy: Path) -> None:
    """Link what this node has next to the driver's modules, so that paths relative to a module still work."""
    with contextlib.suppress(OSError):
        for entry in original.iterdir():
            if (copy / entry.name).is_dir():
                _link_missing(entry, copy / entry.name)
            elif not (copy / entry.name).exists() and entry.name != "__pycache__":
                (copy / entry.name).symlink_to(entry)
