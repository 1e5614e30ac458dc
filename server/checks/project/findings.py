"""Reads a task's source for what the sites would lack: local modules, files and libraries."""

from __future__ import annotations

import ast
import dataclasses
import functools
import importlib.metadata
import json
import os
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fl.errors import ConfigError
from fl.projects import imports, limits, manifest, script
from fl.projects.imports import Need
from fl.projects.limits import RESERVED_MODULES
from fl.projects.modules import Modules
from fl.system.text import join_names

MAX_NAMES = 20

_SETTINGS_SUFFIXES = (".yaml", ".yml", ".json", ".toml", ".cfg", ".ini")
_WORD = re.compile(r"[\w./-]+")
_MAX_SETTINGS_BYTES = 256 << 10
"""A larger file is a vocabulary or a table, whose words name no files."""

SITE_INSTALLATION = "fedfleet[torch]"
SITE_MODULES = RESERVED_MODULES | {"PIL", "pyarrow", "safetensors", "scipy", "sklearn", "yaml"}
"""The usual modules of ``SITE_INSTALLATION``, which the submitter need not have installed."""


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """Something that the sites would lack.

    Attributes:
        subjects: The paths or modules that it is about.
        cause: What is wrong, and where.
        fix: What to change.
        is_certain: Whether the task cannot work without the change.
    """

    subjects: frozenset[str]
    cause: str
    fix: str
    is_certain: bool = True


class Source:
    """The files to send, beside the directory that they come from."""

    def __init__(self, task: Mapping[str, object], files: Mapping[str, bytes], directory: Path) -> None:
        self.task = task
        self.files = files
        self.directory = directory
        self.manifest = manifest.of_files(files)
        self.libraries = _Libraries(self.manifest.requirements if self.manifest else ())
        self._module = str(task["name"]).partition(":")[0]
        self._modules = Modules(directory)
        self.is_script = script.is_script(task["name"])

    def findings(self) -> list[Finding]:
        """Return what can be found without running the code."""
        try:
            self._modules.add_task(str(self.task["name"]))
            for path in self.manifest.files if self.manifest else ():
                if path.endswith(".py") and path not in self._modules.files:
                    self._modules.add_file(path)
        except (ConfigError, OSError) as err:  # only without [code], which would have refused these modules
            return [Finding(frozenset(), f"the task's imports were not checked: {err}", "correct it", is_certain=False)]
        return [*self._omitted_modules(), *self._undeclared_libraries(), *self._named_files()]

    def unsent_files(self, module: str) -> list[str]:
        """Return the local files that importing a dotted name needs, and that are not sent."""
        return [path for path in self._modules.locate(module)[1] if path not in self.files]

    def add_to(self, key: str, values: list[str]) -> str:
        """Describe how to add values to a key of ``[code]``."""
        listed = json.dumps(values, ensure_ascii=False)
        return f"add {listed[1:-1]} to code.{key}" if self.manifest else f"add a [code] table with {key} = {listed}"

    def how_to_send(self, path: str) -> str:
        """Describe how a file's content can reach the sites."""
        try:
            limits.check_path(path)
        except ConfigError as err:
            return str(err.hint)
        return self.add_to("files", [path])

    def _omitted_modules(self) -> Iterator[Finding]:
        omitted = sorted(self._modules.files.keys() - self.files.keys())
        if omitted:
            cause = f"the task imports local modules that are not sent: {join_names(omitted, MAX_NAMES)}"
            fix = "add the line [code] at the end of the run file"
            if self.manifest:
                fix = f"delete {manifest.FILE}, which fixes the files of an earlier run"
            yield Finding(frozenset(omitted), cause, fix)

    def _undeclared_libraries(self) -> Iterator[Finding]:
        if self.is_script and self.task.get("environment"):  # only its owners know its libraries
            return
        # Code that extends sys.path can import any of its files by a short name.
        own_names = {Path(path).stem for path in self.files if path.endswith(".py")}
        own_names |= {part for path in self.files for part in path.split("/")[:-1]}
        task_files = self._modules.locate(self._module)[1][-1:]
        reported = set()
        for entry in sorted(self._modules.outside, key=lambda it: (-it.found.need, it.path not in task_files)):
            module = entry.found.name.partition(".")[0]
            if entry.found.need == Need.OPTIONAL or module in reported or self.libraries.provide(module):
                continue
            reported.add(module)
            library = self.libraries.installed_name(module)
            if not library and module in own_names:
                continue
            cause = f"{entry.path}:{entry.found.line} imports {module}, which is neither sent nor declared"
            # A library's function may never be called, but the task's own methods are.
            is_needed = entry.found.need == Need.ALWAYS or entry.path in task_files
            fix = self.add_to("requirements", [library or module])
            if not library:
                fix = f"if it is a library, {fix}; otherwise put it in the project, and list it in code.files"
            # A declared library that is not installed here may bring it along.
            is_certain = is_needed and not self.libraries.absent
            yield Finding(frozenset({module}), cause, fix, is_certain=is_certain)

    def _named_files(self) -> Iterator[Finding]:
        """Find unsent files that the code or its settings name. They may be a simulation's data, so none is certain."""
        reported = {*self.files, *self._modules.files, f"{script.MODULE}.py"}
        for location, text in self._texts():
            for path in self._files_named(text, location.rpartition(":")[0]):
                if path not in reported:
                    reported.add(path)
                    fix = f"if the sites need it and it holds no records, {self.how_to_send(path)}"
                    cause = f"{location} names {path}, which is not sent"
                    yield Finding(frozenset({path}), cause, fix, is_certain=False)

    def _files_named(self, text: str, named_in: str) -> list[str]:
        if "." not in text or not text.isprintable() or len(text) > 200 or text.startswith("/"):
            return []
        for parent in Path(named_in or "run").parents:
            path = posixpath.normpath(parent / text)
            if manifest.is_plain_path(path) and os.path.isfile(self.directory / path):
                return [path]
        is_class = text.rpartition(".")[2][:1].isupper()  # such as Hydra's _target_
        return self.unsent_files(text)[-1:] if is_class else []

    def _texts(self) -> Iterator[tuple[str, str]]:
        """Yield each text that may name a file, with its location."""
        for key, value in self.task.items():
            if isinstance(value, str) and key != "name":
                yield f"task.{key}", value
            elif key == "arguments" and self.is_script and isinstance(value, list):
                yield from (("task.arguments", str(argument).rpartition("=")[2]) for argument in value)
        for path, content in self._modules.files.items():
            for node, need in imports.walk(imports.parse(content)):
                if isinstance(node, ast.expr) and need != Need.OPTIONAL and (text := _path_text(node)):
                    yield f"{path}:{node.lineno}", text
        for path in self.manifest.resources if self.manifest else ():
            if path.endswith(_SETTINGS_SUFFIXES) and len(self.files[path]) <= _MAX_SETTINGS_BYTES:
                for number, line in enumerate(self.files[path].decode(errors="replace").splitlines(), 1):
                    yield from ((f"{path}:{number}", word) for word in _WORD.findall(line.partition("#")[0]))


def _path_text(node: ast.expr) -> str:
    """Return a literal, or the literal end of a path such as ``HERE / "a" / "b"`` or ``join(HERE, "a", "b")``."""
    parts: list[ast.expr] = []
    while isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
        parts.insert(0, node.right)
        node = node.left
    parts = [*node.args, *parts] if isinstance(node, ast.Call) else [node, *parts]
    texts = [part.value for part in parts if isinstance(part, ast.Constant) and isinstance(part.value, str)]
    return "/".join(texts)


class _Libraries:
    """Decides which modules a site has: those of every task image, and those of the declared requirements.

    It relates modules to distributions by the metadata of those that are installed on this machine.
    """

    def __init__(self, requirements: Iterable[str]) -> None:
        self._declared = [Requirement(text) for text in requirements]

    @functools.cached_property
    def absent(self) -> list[str]:
        """The declared libraries that this machine lacks, and whose modules are therefore unknown."""
        from fl.flower.apps import environment

        applying = filter(environment.applies, self._declared)
        return [found.name for found in applying if environment.installed(found.name) is None]

    def provide(self, module: str) -> bool:
        """Return whether a top-level module is known to be at a site that meets the requirements."""
        if module in SITE_MODULES:
            return True
        names = [module, *self._distributions.get(module, ())]
        return any(canonicalize_name(name) in self._available for name in names)

    def installed_name(self, module: str) -> str:
        """Return the name under which a module is installed here, such as ``scikit-image``; empty if it is not."""
        return next(iter(self._distributions.get(module, ())), "")

    @functools.cached_property
    def _distributions(self) -> Mapping[str, list[str]]:
        found = importlib.metadata.packages_distributions()
        return {module: list(filter(None, names)) for module, names in found.items()}  # a damaged one has no name

    @functools.cached_property
    def _available(self) -> set[str]:
        from fl.flower.apps import environment

        pending = [Requirement(SITE_INSTALLATION), *self._declared]
        seen: set[tuple[str, frozenset[str]]] = set()
        while pending:
            requirement = pending.pop()
            key = (canonicalize_name(requirement.name), frozenset(requirement.extras))
            if key in seen:
                continue
            seen.add(key)
            if distribution := environment.installed(requirement.name):
                pending += distribution.dependencies(["", *requirement.extras])
        return {name for name, _ in seen}
