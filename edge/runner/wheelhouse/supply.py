"""Reports on an app's requirements in this process's environment, after installing what the wheelhouse can supply."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import shutil
from collections import OrderedDict
from collections.abc import Callable, Collection
from pathlib import Path

from packaging.requirements import Requirement

from edge.runner.task.clientapp import App
from edge.runner.wheelhouse import programs
from edge.runner.wheelhouse.resolver import Resolver, modules_in
from edge.runner.wheelhouse.wheels import SupplyError, Wheel, list_wheels
from fl import console
from fl.flower.apps import environment
from fl.flower.apps.environment import Declaration
from fl.protocol.requirements import Report, Unmet

MIB = 1024 * 1024
MAX_APPS = 64

_Listing = set[tuple[str, int, int]]


@dataclasses.dataclass(frozen=True, slots=True)
class _Installation:
    """The packages of one app. Without wheels, there is no directory."""

    directory: Path | None = None
    size_bytes: int = 0


class Supply:
    """The packages that a runner, or the agent of a task pod, has installed for each app.

    They last as long as this object, like the unpacked apps, because one app may modify the files of another.

    Args:
        wheelhouse: The owner's directory of wheels; ``None`` installs nothing.
        work: Parent of the installation directories.
        limit_mib: Limit of all installations together. The least recently used ones are deleted to make room.
        say: Callback for messages to the owner.
    """

    def __init__(
        self,
        wheelhouse: Path | None = None,
        work: Path = Path(),
        limit_mib: int = 0,
        say: Callable[[str], None] = console.say,
    ) -> None:
        self._wheelhouse, self._work, self._limit_mib, self._say = wheelhouse, work.absolute(), limit_mib, say
        self._installations: OrderedDict[str, _Installation] = OrderedDict()
        self._incomplete: dict[str, _Listing] = {}
        """For each app that lacks a package, the wheelhouse's files at its last check."""

    def directory(self, app: App, beat: Callable[[], None]) -> Path | None:
        """Return the directory with the app's packages, if it has any, installing them for the app's first task."""
        if self._wheelhouse is None:
            return None
        known = self._installations.get(app.digest)
        has_new_wheels = app.digest in self._incomplete and self._incomplete[app.digest] != _list(self._wheelhouse)
        if known is None or has_new_wheels or (known.directory and not known.directory.is_dir()):
            self.check(app, beat)
        if app.digest not in self._installations:  # an I/O error, so the next task tries again
            return None
        self._installations.move_to_end(app.digest)
        return self._installations[app.digest].directory

    def check(self, app: App, beat: Callable[[], None]) -> Report:
        """Install what the wheelhouse has now, unless it is installed already, and report what remains unmet."""
        listing = _list(self._wheelhouse)  # first, because the owner may be adding a wheel
        report = self._compare(app, beat, lambda wheels: self._install(app, wheels, beat))
        self._incomplete.pop(app.digest, None)
        if app.digest in self._installations and any(entry.kind != "version" for entry in report.unmet):
            self._incomplete[app.digest] = listing
        return report

    def preview(self, app: App) -> Report:
        """Report what ``check`` would, without installing anything."""
        return self._compare(app, lambda: None, self._check_size)

    def _compare(self, app: App, beat: Callable[[], None], install: Callable[[Collection[Wheel]], None]) -> Report:
        declaration = Declaration.of(app.bundle)
        if app.task:
            declaration = declaration.with_task(app.task)
        unmet = environment.compare(declaration)
        wheels: dict[str, Wheel] = {}
        if self._wheelhouse is not None:
            try:
                wheels, reasons = _select(declaration, unmet, self._wheelhouse, beat) if unmet else ({}, {})
                install(wheels.values())
            except (SupplyError, OSError) as err:
                reason = f"the wheelhouse cannot be used: {err.strerror if isinstance(err, OSError) else err}"
                wheels, reasons = {}, {entry.index: reason for entry in unmet if entry.kind != "version"}
                if isinstance(err, SupplyError):
                    install(())
            for index, reason in reasons.items():
                self._say(f"app {app.digest[:8]}: {environment.describe(declaration.requirements[index])}: {reason}")
            remaining = environment.compare(
                declaration, lambda name: wheels[name].distribution if name in wheels else environment.installed(name)
            )
            unmet = tuple(
                dataclasses.replace(entry, detail=reasons.get(entry.index, entry.detail)) for entry in remaining
            )
        supplied = modules_in(path for wheel in wheels.values() for path in wheel.members)
        is_missing = any(entry.kind == "missing" for entry in unmet)
        return Report(unmet, is_missing and bool(declaration.missing_modules("clientapp", supplied)))

    def _install(self, app: App, wheels: Collection[Wheel], beat: Callable[[], None]) -> None:
        """Make these wheels the app's installation. Its directory appears complete or not at all."""
        contents = sorted((path, member.CRC) for wheel in wheels for path, member in wheel.members.items())
        selection = hashlib.sha256(repr(contents).encode()).hexdigest()[:16]
        # As in site-packages, the suffix is how fl.tasks distinguishes a library from the task's own code.
        directory = self._work / f"{app.digest}-{selection}-packages"
        wanted = _Installation(directory, sum(wheel.size_bytes for wheel in wheels)) if wheels else _Installation()
        if self._installations.get(app.digest) == wanted and (not wheels or directory.is_dir()):
            return
        self._check_size(wheels)
        self._remove(app.digest)
        while len(self._installations) >= MAX_APPS or self._size_bytes() + wanted.size_bytes > self._limit_mib * MIB:
            self._remove(next(iter(self._installations)))
        if wheels:
            part = directory.with_suffix(".part")
            try:
                part.mkdir(mode=0o700, parents=True, exist_ok=True)
                for wheel in wheels:
                    wheel.unpack(part, beat)
                programs.write(part)
                part.rename(directory)
            finally:
                shutil.rmtree(part, ignore_errors=True)
            self._say(f"app {app.digest[:8]}: installed {', '.join(str(wheel.file) for wheel in wheels)}")
        self._installations[app.digest] = wanted

    def _check_size(self, wheels: Collection[Wheel]) -> None:
        size_bytes = sum(wheel.size_bytes for wheel in wheels)
        if size_bytes > self._limit_mib * MIB:
            raise SupplyError(f"the packages take {size_bytes // MIB + 1} MiB; the limit is {self._limit_mib}")

    def _size_bytes(self) -> int:
        return sum(installation.size_bytes for installation in self._installations.values())

    def _remove(self, digest: str) -> None:
        self._incomplete.pop(digest, None)
        if directory := self._installations.pop(digest, _Installation()).directory:
            shutil.rmtree(directory, ignore_errors=True)


def _list(wheelhouse: Path | None) -> _Listing:
    """Return each wheel's name, size and change time, which also show a finished copy and corrected permissions."""
    listing = set()
    with contextlib.suppress(OSError):  # the check reports it
        for path in filter(Path.exists, wheelhouse.glob("*.whl") if wheelhouse else ()):
            status = path.stat()
            listing.add((path.name, status.st_size, status.st_ctime_ns))
    return listing


def _select(
    declaration: Declaration, unmet: Collection[Unmet], wheelhouse: Path, beat: Callable[[], None]
) -> tuple[dict[str, Wheel], dict[int, str]]:
    """Return the wheels for as many requirements as possible, and for each other one the reason, by its index.

    One requirement that cannot be supplied must not block the rest, because the app may never import it.
    """
    resolver = Resolver(list_wheels(wheelhouse), beat)
    accepted: list[Requirement] = []
    wheels: dict[str, Wheel] = {}
    reasons = {}
    for entry in unmet:
        requirement = declaration.requirements[entry.index]
        if entry.kind == "version":
            if resolver.candidates(requirement):
                reasons[entry.index] = f"{entry.detail}, which the wheelhouse never replaces"
            continue
        try:
            wheels = resolver.resolve([*accepted, requirement])
            accepted.append(requirement)
        except SupplyError as err:
            reasons[entry.index] = str(err)
    return wheels, reasons
