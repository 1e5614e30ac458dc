"""Compares a Flower app's ``[project] dependencies`` with the distributions installed in this process's environment.

Nothing is imported or downloaded. A requirement with a URL is compared by its name only. The dependencies of an
installed distribution are assumed to be met, except for those of the extras that the app asks for.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib.metadata
import re
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion

from fl.config.names import printable
from fl.errors import ConfigError
from fl.flower import signing
from fl.projects import manifest, script
from fl.protocol.requirements import MAX_REQUIREMENTS, Unmet

MAX_REQUIREMENT_CHARS = 2000
UNNEEDED_EXTRAS = {"flwr": {"simulation"}}
"""Nearly every app declares ``flwr[simulation]``, which adds only Ray for Flower's own simulator."""

MAX_SOURCE_BYTES = 1 << 20

_CHANGES_IMPORTS = re.compile(rb"sys\.(path|modules|meta_path)\b|from sys import|addsitedir|\bpip\b['\"]|['\"]pip\b")


@dataclasses.dataclass(frozen=True, slots=True)
class Declaration:
    """What an app's bundle states about its needs.

    Attributes:
        name: ``publisher/name``.
        requirements: The valid requirements, by their position in ``[project] dependencies``.
        problems: Why the other entries cannot be checked.
        components: The locations of the ``serverapp`` and the ``clientapp``.
        files: The bundle's files.
    """

    name: str = ""
    requirements: dict[int, Requirement] = dataclasses.field(default_factory=dict)
    problems: tuple[str, ...] = ()
    components: dict[str, str] = dataclasses.field(default_factory=dict)
    files: dict[str, bytes] = dataclasses.field(default_factory=dict, repr=False)

    @classmethod
    def of(cls, bundle: bytes) -> Declaration:
        """Read a bundle. Anything invalid becomes one of the ``problems``, because Flower runs such an app anyway."""
        try:
            files = signing.read_bundle(bundle)
            project = signing.project_of(files)
            app = project["tool"]["flwr"]["app"]
            name = f"{app['publisher']}/{project['project']['name']}"
            components = {key: str(reference) for key, reference in app["components"].items()}
            entries = project["project"].get("dependencies", [])
        except ConfigError as err:
            return cls(problems=(err.message,))
        except (LookupError, TypeError, AttributeError):
            return cls(problems=("pyproject.toml does not describe a Flower app",))
        if not isinstance(entries, list) or len(entries) > MAX_REQUIREMENTS:
            return cls(name, problems=(f"project.dependencies is not a list of at most {MAX_REQUIREMENTS} entries",))
        parsed = dict(enumerate(map(_parse, entries)))
        problems = tuple(
            f"entry {index + 1} of project.dependencies is not a valid requirement"  # its URL may contain a password
            for index, requirement in parsed.items()
            if requirement is None
        )
        return cls(name, {index: found for index, found in parsed.items() if found}, problems, components, files)

    def with_task(self, task: str) -> Declaration:
        """Return the declaration of a run file's bundle, with its custom task in the place of the ClientApp."""
        project = manifest.of_files(self.files)
        files = self.files
        if project and project.uses_src:
            prefix = f"{manifest.SOURCE_DIRECTORY}/"
            files = {path.removeprefix(prefix): content for path, content in files.items()} | files
        return dataclasses.replace(self, components={"clientapp": task}, files=files)

    def missing_modules(self, component: str, supplied: Collection[str] = ()) -> list[str]:
        """Return the modules that importing a component is certain to need, and that this environment lacks.

        Args:
            component: ``serverapp`` or ``clientapp``.
            supplied: Top-level modules that are available in addition.
        """
        needed = unconditional_imports(self.files, self.components.get(component, ""))
        if script.is_script(self.components.get(component)):
            siblings = {path.rpartition("/")[2].removesuffix(".py") for path in self.files}
            folders = {part for path in self.files for part in path.split("/")[:-1]}
            needed -= {script.MODULE, *siblings, *folders}
        return [module for module in sorted(needed) if module not in supplied and not is_importable(module)]


@dataclasses.dataclass(frozen=True, slots=True)
class Distribution:
    """The version and the ``Requires-Dist`` entries of a distribution."""

    version: str
    requires: tuple[str, ...] = ()

    def satisfies(self, requirement: Requirement) -> bool:
        """Return whether the version matches. As for pip, ``2.1+cpu`` matches ``==2.1``, but not ``==2.1+cu121``."""
        try:
            return not requirement.specifier or requirement.specifier.contains(self.version, prereleases=True)
        except InvalidVersion:
            return False

    def dependencies(self, extras: Iterable[str]) -> list[Requirement]:
        """Return the requirements that apply here with these extras; the extra ``""`` stands for none."""
        extras = list(extras)
        parsed = filter(None, map(_parse, self.requires))
        return [requirement for requirement in parsed if any(applies(requirement, extra) for extra in extras)]

    def extra_dependencies(self, requirement: Requirement) -> list[Requirement]:
        """Return only the requirements that the extras of ``requirement`` add."""
        return [found for found in self.dependencies(extras_of(requirement)) if not applies(found)]


Lookup = Callable[[str], Distribution | None]
"""Returns the distribution with a normalised name, if there is one."""


def installed(name: str) -> Distribution | None:
    """Return an installed distribution."""
    try:
        found = importlib.metadata.distribution(name)
        return Distribution(found.version or "unknown", tuple(found.requires or ()))
    except (importlib.metadata.PackageNotFoundError, OSError, ValueError, TypeError):
        return None


def is_importable(module: str) -> bool:
    """Return whether this environment provides a top-level module, without importing it."""
    if module in sys.stdlib_module_names or module in sys.modules:
        return True
    return any(finder.find_spec(module, None) for finder in sys.meta_path if hasattr(finder, "find_spec"))


def namespace_directories(module: str) -> list[Path]:
    """Return the directories of a top-level namespace package; empty for any other module."""
    for finder in sys.meta_path:
        if hasattr(finder, "find_spec") and (spec := finder.find_spec(module, None)):
            return [] if spec.origin else [Path(path) for path in spec.submodule_search_locations or ()]
    return []


def applies(requirement: Requirement, extra: str = "") -> bool:
    """Return whether a requirement's marker holds in this environment."""
    try:
        return requirement.marker is None or requirement.marker.evaluate({"extra": extra})
    except (ValueError, KeyError):  # the marker compares values that have no order
        return False


def extras_of(requirement: Requirement) -> set[str]:
    """Return the normalised extras that a deployed app needs."""
    extras: set[str] = {canonicalize_name(extra) for extra in requirement.extras}
    return extras - UNNEEDED_EXTRAS.get(canonicalize_name(requirement.name), set())


def describe(requirement: Requirement) -> str:
    """Return a requirement without its marker and its URL, which may contain a password."""
    extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
    return printable(f"{requirement.name}{extras}{requirement.specifier}", 100)


def compare(declaration: Declaration, lookup: Lookup = installed) -> tuple[Unmet, ...]:
    """Return the declared requirements that apply to this environment and are not met."""
    importlib.invalidate_caches()  # the owner may have installed a package since this process started
    unmet = []
    for index, requirement in declaration.requirements.items():
        if not applies(requirement):
            continue
        found = lookup(canonicalize_name(requirement.name))
        if found is None:
            unmet.append(Unmet(index, "missing"))
        elif not found.satisfies(requirement):
            unmet.append(Unmet(index, "version", f"{found.version} is installed"))
        elif lacking := _unmet_extras(found.extra_dependencies(requirement), lookup):
            unmet.append(Unmet(index, "extra", f"needs {' and '.join(lacking[:3])}"))
    return tuple(unmet)


def _unmet_extras(dependencies: Sequence[Requirement], lookup: Lookup) -> list[str]:
    """Return the dependencies that are not met. An extra may refer to other extras, even in a cycle."""
    waiting, seen, unmet = list(dependencies), set[str](), []
    while waiting:
        requirement = waiting.pop(0)
        if (text := describe(requirement)) in seen:
            continue
        seen.add(text)
        found = lookup(canonicalize_name(requirement.name))
        if found is None or not found.satisfies(requirement):
            unmet.append(text)
        else:
            waiting += found.extra_dependencies(requirement)
    return unmet


def _parse(entry: object) -> Requirement | None:
    try:
        return Requirement(entry) if isinstance(entry, str) and len(entry) <= MAX_REQUIREMENT_CHARS else None
    except (InvalidRequirement, RecursionError):
        return None


def unconditional_imports(files: Mapping[str, bytes], reference: str) -> set[str]:
    """Return the top-level modules from outside the bundle that importing ``module:attribute`` needs.

    The result decides whether a run is stopped, so it errs on the side of omission. An import in a function, a class, a
    ``try`` or an ``if`` does not count, and an app that changes how imports work has no certain imports at all.

    Args:
        files: The bundle's files, by path.
        reference: The location of the ServerApp or the ClientApp.
    """
    own = {path.partition("/")[0].partition(".")[0] for path in files}
    waiting, seen, needed = [reference.partition(":")[0]], set[str](), set[str]()
    while waiting:
        module = waiting.pop()
        if not module or module in seen:
            continue
        seen.add(module)
        if (top_level := module.partition(".")[0]) not in own:
            needed.add(top_level)
            continue
        waiting.append(module.rpartition(".")[0])
        stem = module.replace(".", "/")
        if path := next((path for path in (f"{stem}/__init__.py", f"{stem}.py") if path in files), None):
            if len(files[path]) > MAX_SOURCE_BYTES or _CHANGES_IMPORTS.search(files[path]):
                return set()
            waiting += _imports(files[path], package=path.split("/")[:-1])
    return needed


def _imports(source: bytes, package: list[str]) -> Iterator[str]:
    """Yield the absolute names in a module's top-level import statements; some may be attributes, not modules."""
    try:
        with warnings.catch_warnings(action="ignore"):
            statements = ast.parse(source).body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return
    for statement in statements:
        if isinstance(statement, ast.Import):
            yield from (alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.level <= len(package):
            base = package[: len(package) - statement.level + 1] if statement.level else []
            parent = [*base, statement.module] if statement.module else base
            yield from (".".join([*parent, alias.name]) for alias in statement.names)
