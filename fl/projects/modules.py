"""Follows a task's imports through the run file's directory and its ``src/``.

Nothing is imported, and installed packages are not consulted, so every machine finds the same files.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import sys
from pathlib import Path

from fl.projects import imports, limits, listing, script
from fl.projects.imports import Import, Need
from fl.projects.manifest import SOURCE_DIRECTORY

_SOURCE_PREFIX = f"{SOURCE_DIRECTORY}/"
_FEDFLEET_ROOT = Path(__file__).resolve().parents[2]


@dataclasses.dataclass(frozen=True, slots=True)
class Outside:
    """An import that the project does not provide, and the path of the file that has it."""

    path: str
    found: Import


class Modules:
    """The local modules that some imports need.

    Attributes:
        files: Their content, by path relative to the directory.
        outside: Their imports of other modules, without those of the standard library.
        uses_src: Whether any was found with ``src/`` on the import path.
        imports_supplied: Whether any imports the module that a site supplies to a script.
    """

    def __init__(self, directory: Path) -> None:
        self.imports_supplied = False
        self._is_script = False
        self._roots = ["", _SOURCE_PREFIX]
        self.files: dict[str, bytes] = {}
        self.outside: list[Outside] = []
        self.uses_src = False
        self._directory = directory
        self._sizes: dict[str, int] = {}
        self._needs: dict[tuple[str, str], Need] = {}
        self._pending: list[tuple[str, str, Need]] = []

    def add_task(self, name: str) -> None:
        """Add a task's module or script, and all that it imports. Raises as ``add_module`` does."""
        if not script.is_script(name):
            self.add_module(name.partition(":")[0])
            return
        path = script.file_of(name)
        root = path.removesuffix(path.rpartition("/")[2])  # Python searches the script's directory first
        self._is_script = True
        self._roots = list(dict.fromkeys([root, *self._roots]))
        if self._is_file(path):
            self._pending.append((root, path, Need.ALWAYS))
            self._read_pending()

    def add_module(self, name: str) -> None:
        """Add a module and all that it imports.

        Raises:
            ConfigError: If they exceed the limits of a project.
        """
        self._follow(Import(name, 0, Need.ALWAYS))
        self._read_pending()

    def add_file(self, path: str) -> None:
        """As ``add_module``, for a file that no import statement may name."""
        is_in_source = path.startswith(_SOURCE_PREFIX) and not self._is_file(f"{_SOURCE_PREFIX}__init__.py")
        root = _SOURCE_PREFIX if is_in_source else ""
        self.uses_src |= is_in_source
        parts = path.removeprefix(root).split("/")[:-1]
        for count in range(1, len(parts) + 1):
            initialiser = root + "/".join([*parts[:count], "__init__.py"])
            if self._is_file(initialiser):
                self._pending.append((root, initialiser, Need.LATER))
        self._pending.append((root, path, Need.LATER))
        self._read_pending()

    def locate(self, name: str) -> tuple[str, list[str]]:
        """Return the import root of a dotted name, and the files that importing it runs; none if it is not local."""
        parts = list(itertools.takewhile(_is_file_name, name.split(".")))
        if not parts or parts[0] in sys.stdlib_module_names:
            return "", []
        if parts[0] in limits.RESERVED_MODULES and self._directory.resolve() == _FEDFLEET_ROOT:
            return "", []
        for root in self._roots:
            if paths := self._files_of(root, parts):
                return root, paths
        return "", []

    def _files_of(self, root: str, parts: list[str]) -> list[str]:
        paths = []
        for count in range(1, len(parts) + 1):
            stem = root + "/".join(parts[:count])
            if self._is_file(f"{stem}/__init__.py"):
                paths.append(f"{stem}/__init__.py")
            elif self._is_file(f"{stem}.py"):
                return [*paths, f"{stem}.py"]
        return paths

    def _is_file(self, path: str) -> bool:
        return os.path.isfile(self._directory / path)

    def _follow(self, found: Import) -> bool:
        """Queue the files of an import, and return whether there are any."""
        if self._is_script and found.name.partition(".")[0] == script.MODULE:
            self.imports_supplied = True
            return True
        root, paths = self.locate(found.name)
        self.uses_src |= root == _SOURCE_PREFIX
        self._pending += [(root, path, found.need) for path in paths]
        parts = found.name.split(".")
        if found.is_package and all(map(_is_file_name, parts)) and parts[0] not in limits.RESERVED_MODULES:
            for candidate in [root] if paths else self._roots:
                self._follow_package(candidate, self._directory.joinpath(candidate, *parts))
        return bool(paths)

    def _follow_package(self, root: str, package: Path) -> None:
        for file in listing.matches(package, ["**", "*.py"]) if os.path.isdir(package) else ():
            if file.suffix == ".py" and file.is_file():
                self.uses_src |= root == _SOURCE_PREFIX
                self._pending.append((root, file.relative_to(self._directory).as_posix(), Need.OPTIONAL))

    def _read_pending(self) -> None:
        while self._pending:
            root, path, need = self._pending.pop()
            if self._needs.get((root, path), -1) >= need:
                continue
            self._needs[root, path] = need
            self._sizes[path] = (self._directory / path).stat().st_size
            limits.check_size(self._sizes)
            self.files[path] = (self._directory / path).read_bytes()
            package = path.removeprefix(root).rpartition("/")[0].replace("/", ".")
            for written in imports.find(self.files[path], package):
                found = dataclasses.replace(written, need=min(need, written.need))
                is_local = self._follow(found)
                if not is_local and found.name.partition(".")[0] not in sys.stdlib_module_names:
                    self.outside.append(Outside(path, found))


def _is_file_name(part: str) -> bool:
    """``import_module`` also takes names that are no identifiers, such as ``unet-3d``."""
    return part.replace("-", "a").replace("_", "a").isalnum()
