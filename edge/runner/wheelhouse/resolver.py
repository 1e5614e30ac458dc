"""Selects the wheels that meet requirements on top of the owner's environment, by backtracking.

An installed distribution is fixed: a requirement that contradicts it is a conflict. So is a wheel with a module that
the environment provides, except that a wheel may add new modules to a namespace package such as ``google``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from edge.runner.wheelhouse.wheels import MODULE_SUFFIXES, SupplyError, Wheel, WheelFile, read_wheel
from fl.flower.apps import environment
from fl.flower.apps.environment import describe

MAX_WHEELS = 300
MAX_ATTEMPTS = 2000
"""Limit of the wheels that one resolution tries, because backtracking can take exponential time."""


class Resolver:
    """Resolves requirements against one listing of a wheelhouse.

    Args:
        files: The result of ``list_wheels``.
        beat: Called periodically.
    """

    def __init__(self, files: Mapping[str, Sequence[WheelFile]], beat: Callable[[], None]) -> None:
        self._files, self._beat = files, beat
        self._wheels: dict[WheelFile, Wheel] = {}
        self._attempts = 0

    def candidates(self, requirement: Requirement) -> list[WheelFile]:
        """Return the wheels whose version matches, the preferred first."""
        files = self._files.get(canonicalize_name(requirement.name), ())
        return [file for file in files if requirement.specifier.contains(file.version, prereleases=True)]

    def resolve(self, requirements: Sequence[Requirement]) -> dict[str, Wheel]:
        """Return the wheels that meet all the requirements and their dependencies, by normalised name.

        Raises:
            SupplyError: If there is no such selection, with the reason why the preferred wheels are not one.
        """
        self._attempts = 0
        return self._solve(list(requirements), {}, set())

    def _solve(self, waiting: list[Requirement], chosen: dict[str, Wheel], seen: set[str]) -> dict[str, Wheel]:
        while waiting:
            requirement = waiting.pop(0)
            if str(requirement) in seen:
                continue
            seen.add(str(requirement))
            name = canonicalize_name(requirement.name)
            found = chosen[name].distribution if name in chosen else environment.installed(name)
            if found is None:
                return self._choose(requirement, waiting, chosen, seen)
            if not found.satisfies(requirement):
                other = "wheelhouse's" if name in chosen else "installed"
                raise SupplyError(f"{describe(requirement)} conflicts with the {other} {name} {found.version}")
            waiting += found.extra_dependencies(requirement)
        return chosen

    def _choose(
        self, requirement: Requirement, waiting: list[Requirement], chosen: dict[str, Wheel], seen: set[str]
    ) -> dict[str, Wheel]:
        errors = []
        for file in self.candidates(requirement):
            self._beat()
            self._attempts += 1
            if self._attempts > MAX_ATTEMPTS or len(chosen) >= MAX_WHEELS:
                raise SupplyError(f"no selection of at most {MAX_WHEELS} wheels was found in {MAX_ATTEMPTS:,} attempts")
            try:
                wheel = self._read(file)
                _check_overlap(wheel, chosen.values())
                needed = wheel.distribution.dependencies(["", *environment.extras_of(requirement)])
                return self._solve([*waiting, *needed], chosen | {file.name: wheel}, set(seen))
            except SupplyError as err:
                errors.append(err)
        raise errors[0] if errors else SupplyError(f"the wheelhouse has no compatible wheel of {describe(requirement)}")

    def _read(self, file: WheelFile) -> Wheel:
        if file not in self._wheels:
            wheel = read_wheel(file)
            if module := _provided_module(wheel.members):
                raise SupplyError(f"the wheel of {file} conflicts with the installed module {module}")
            self._wheels[file] = wheel
        return self._wheels[file]


def modules_in(paths: Iterable[str]) -> dict[str, list[str] | None]:
    """Return the modules at the top of a file tree: for a namespace package its paths, for any other ``None``."""
    modules: dict[str, list[str] | None] = {}
    for path in paths:
        top, _, rest = path.partition("/")
        name = top if rest else top.partition(".")[0]
        if not name.isidentifier() or not (rest or top.endswith(MODULE_SUFFIXES)):
            continue
        if not rest or ("/" not in rest and rest.startswith("__init__.")):
            modules[name] = None
        elif (inner := modules.setdefault(name, [])) is not None:
            inner.append(rest)
    return modules


def _provided_module(paths: Iterable[str], namespace: Sequence[Path] | None = None) -> str:
    """Return a module of a file tree that the environment provides too, at the top or in a namespace's directories."""
    for name, inner in modules_in(paths).items():
        if namespace is None:
            is_provided, directories = environment.is_importable(name), environment.namespace_directories(name)
        else:
            found = [path for parent in namespace for path in (*parent.glob(name), *parent.glob(f"{name}.*"))]
            is_provided = bool(found)
            directories = found if all(path.is_dir() and not any(path.glob("__init__.*")) for path in found) else []
        if not is_provided:
            continue
        if inner is None or not directories:  # a regular package would hide a namespace package earlier on sys.path
            return name
        if module := _provided_module(inner, directories):
            return f"{name}.{module}"
    return ""


def _check_overlap(wheel: Wheel, others: Iterable[Wheel]) -> None:
    """Refuse a wheel that would overwrite a module of another with different content."""
    for other in others:
        for path in sorted(wheel.members.keys() & other.members.keys()):
            if path.endswith(MODULE_SUFFIXES) and wheel.members[path].CRC != other.members[path].CRC:
                raise SupplyError(f"the wheels of {wheel.file} and {other.file} both contain {path}")
