"""Manages the apps' zygotes for the executor: an LRU cache, lazily imported modules, and apps unsafe to fork."""

from __future__ import annotations

import contextlib
import dataclasses
import select
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from edge.runner.executors.warm import limits
from edge.runner.executors.warm.channel import Channel
from edge.runner.task.app_directory import import_roots
from edge.runner.task.clientapp import App

TICK_S = 0.2
_MAX_REMEMBERED = 64
"""The number of apps without a zygote whose imports are remembered."""
_MAX_EXCLUDED = 2
"""Each library that cannot be preloaded costs another zygote, so the search for them is limited."""


class ZygoteGoneError(Exception):
    """A zygote exited unexpectedly."""


@dataclasses.dataclass(slots=True)
class _CachedZygote:
    """An app's zygote."""

    channel: Channel
    pid: int
    """The base's child, which for custom code is the zygote's supervisor."""
    pending_imports: int = 0
    """The number of unacknowledged import orders."""
    problem: str = ""
    """Why one of them has made it unsafe to fork."""
    culprit: str = ""

    def note(self, message: dict[str, Any]) -> None:
        if message.get("imported"):
            self.pending_imports -= 1
            if not self.problem:
                self.problem = _fork_problem(message)
                self.culprit = message.get("culprit", "")


@dataclasses.dataclass(slots=True)
class _LazyImports:
    """The modules that an app's tasks have imported, and that its zygote preloads."""

    modules: list[str] = dataclasses.field(default_factory=list)
    excluded_packages: set[str] = dataclasses.field(default_factory=set)
    is_final: bool = False

    def add(self, modules: Sequence[str]) -> list[str]:
        """Add modules, and return those that are accepted."""
        known = set(self.modules)
        new = [name for name in modules if name not in known and _package(name) not in self.excluded_packages]
        accepted = [] if self.is_final else new
        self.modules += accepted
        return accepted

    def exclude(self, culprit: str, app: App) -> None:
        """Remove a module's package; all modules if the culprit is unknown."""
        package = _package(culprit)
        roots = import_roots(app.directory)
        is_own = any((root / name).exists() for root in roots for name in (package, f"{package}.py"))
        if culprit not in self.modules:
            self.modules = []
            self.is_final = True
        elif is_own or len(self.excluded_packages) == _MAX_EXCLUDED:  # the later ones may depend on it
            del self.modules[self.modules.index(culprit) :]
            self.is_final = True
        else:
            self.excluded_packages.add(package)
            self.modules = [name for name in self.modules if _package(name) != package]


class Zygotes:
    """The zygotes of the most recently used apps, all forked from the base process.

    Args:
        base: Channel to the base process.
        preload: Modules that the base process imports first.
        most: Maximum number of app zygotes, unless more have a loaded process.
        say: Callback for log messages.
    """

    def __init__(self, base: Channel, preload: Sequence[str], most: int, say: Callable[[str], None]) -> None:
        self.base = base
        self._preload = list(preload)
        self.max_apps = most
        self._say = say
        self._cached: OrderedDict[str, _CachedZygote] = OrderedDict()
        self._lazy_imports: dict[str, _LazyImports] = defaultdict(_LazyImports)
        self._cold: dict[str, str] = {}
        self._packages: dict[str, str] = {}

    def preload(self) -> None:
        """Start importing the preloaded modules in the base process, without waiting."""
        if self._preload:
            self.base.send({"do": "import", "modules": self._preload})
            self._preload = []

    def use_packages(self, app: App, directory: str) -> None:
        """Set the directory with the app's packages from the wheelhouse. If it has changed, import the app again."""
        if self._packages.get(app.digest, "") != directory:
            self.forget(app, "its packages have changed")
            self._packages[app.digest] = directory

    def forget(self, app: App, reason: str) -> None:
        """Discard an app's zygote, and all that is known about its imports."""
        self._packages.pop(app.digest, None)
        self._cold.pop(app.digest, None)
        self._lazy_imports.pop(app.digest, None)
        if app.digest in self._cached:
            self._discard(app.digest, reason)

    def zygote(
        self,
        app: App,
        tick: Callable[[int], None],
        *,
        in_use: Collection[str] = (),
        sandbox: Mapping[str, Any] | None = None,
    ) -> Channel:
        """Return the process that forks the app's next task: its zygote, or the base if none is kept.

        Args:
            app: The app.
            tick: Called periodically while waiting, with the awaited process id or 0. An exception from it aborts the
                wait and kills that process.
            in_use: The digests of the apps that have a loaded process, which would end with its zygote.
            sandbox: The entry of the sandbox in which a new zygote imports the app.

        Raises:
            ZygoteGoneError: If the base process has exited.
        """
        self.preload()
        if self.max_apps == 0:
            return self.base
        cached = self._cached.get(app.digest)
        while cached and cached.pending_imports and not cached.problem:
            try:
                cached.note(expect(cached.channel, "imported", lambda: tick(0)))
            except ZygoteGoneError:
                cached.problem = "it ended"
        if cached and cached.problem:
            imports = cached.culprit or "its last task's imports"
            self._discard(app.digest, f"{imports} cannot be preloaded: {cached.problem}")
            self._lazy_imports[app.digest].exclude(cached.culprit, app)
            cached = None
        if cached is None:
            cached = self._start(app, tick, sandbox)
            self._trim({app.digest, *in_use})
        if cached is None:
            return self.base
        self.touch(app)
        return cached.channel

    def has_forked(self, zygote: Channel, pid: int) -> bool:
        """Return whether a process belongs to a zygote. One that has imported an app could name any process."""
        roots = [cached.pid for cached in self._cached.values() if cached.channel is zygote]
        return zygote is self.base or any(pid in limits.descendants(root) for root in roots)

    def touch(self, app: App) -> None:
        """Mark an app as the most recently used."""
        if app.digest in self._cached:
            self._cached.move_to_end(app.digest)

    def exit_status(self, zygote: Channel, pid: int, tick: Callable[[], None]) -> int:
        """Wait until a zygote has reaped a task, and return the wait status.

        Raises:
            ZygoteGoneError: If the zygote has exited.
        """
        while True:
            message = _receive(zygote, tick)
            if message.get("ended") == pid:
                return int(message["status"])
            for cached in self._cached.values():
                if cached.channel is zygote:
                    cached.note(message)

    def learn(self, app: App, modules: Sequence[str]) -> None:
        """Preload the modules that a task imported lazily in the app's zygote, for the next task."""
        cached = self._cached.get(app.digest)
        if cached is None or not (accepted := self._lazy_imports[app.digest].add(modules)):
            return
        try:
            cached.channel.send({"do": "import", "modules": accepted})
            cached.pending_imports += 1
        except OSError:
            self._discard(app.digest, "it ended")

    def drop(self, channel: Channel) -> None:
        """Discard an app zygote that has exited. The caller handles an exit of the base process."""
        for digest, cached in list(self._cached.items()):
            if cached.channel is channel:
                self._discard(digest, "it ended")

    def clear(self) -> None:
        """Discard all app zygotes after memory ran out, because their imports may be what fills the container."""
        self._cold.clear()
        for digest in list(self._cached):
            self._discard(digest, "the container ran out of memory")

    def _start(self, app: App, tick: Callable[[int], None], sandbox: Mapping[str, Any] | None) -> _CachedZygote | None:
        unused = [digest for digest in self._lazy_imports if digest not in self._cached and digest != app.digest]
        for digest in unused[:-_MAX_REMEMBERED]:
            del self._lazy_imports[digest]
        parent_end, child_end = Channel.pair()
        lazy_imports = self._lazy_imports[app.digest]
        order: dict[str, Any] = {"do": "app", "directory": str(app.directory), "reference": app.reference}
        order["packages"] = self._packages.get(app.digest, "")
        order["sandbox"] = sandbox
        order["imports_app"] = app.digest not in self._cold
        try:
            self.base.send(order | {"modules": lazy_imports.modules}, [child_end])
        except OSError as err:
            raise ZygoteGoneError("the fork server ended") from err
        finally:
            child_end.close()
        pid = 0
        message = {}
        try:
            pid = int(expect(parent_end, "alive", lambda: tick(0))["alive"])
            message = expect(parent_end, "ready", lambda: tick(pid))
            problem = _fork_problem(message) if message["ready"] else str(message["reason"])
        except ZygoteGoneError:
            problem = "its import ended the process"
        except BaseException:
            parent_end.close()
            self.base.send({"do": "kill", "pid": pid})
            raise
        if problem:
            self._end(_CachedZygote(parent_end, pid))
            if lazy_imports.modules:
                lazy_imports.exclude(message.get("culprit", ""), app)
            elif app.digest in self._cold:
                return None
            else:
                self._say(f"app {app.digest[:8]} is imported again in each task: {problem}")
                self._cold[app.digest] = problem
            return self._start(app, tick, sandbox)
        cached = self._cached[app.digest] = _CachedZygote(parent_end, pid)
        return cached

    def _trim(self, in_use: Collection[str]) -> None:
        for digest in list(self._cached):
            if len(self._cached) > self.max_apps and digest not in in_use:
                self._end(self._cached.pop(digest))

    def _discard(self, digest: str, reason: str) -> None:
        self._say(f"the zygote of app {digest[:8]} was discarded: {reason}")
        self._end(self._cached.pop(digest))

    def _end(self, cached: _CachedZygote) -> None:
        """An app's import could keep its zygote from noticing the closed channel."""
        cached.channel.close()
        with contextlib.suppress(OSError):
            self.base.send({"do": "kill", "pid": cached.pid})


def expect(channel: Channel, key: str, tick: Callable[[], None]) -> dict[str, Any]:
    """Wait for a message that contains ``key``, skipping others.

    Raises:
        ZygoteGoneError: If the channel closes first.
    """
    while True:
        message = _receive(channel, tick)
        if key in message:
            return message


def _receive(channel: Channel, tick: Callable[[], None]) -> dict[str, Any]:
    while True:
        tick()
        if not select.select([channel], [], [], TICK_S)[0]:
            continue
        message = channel.receive()
        if message is None:
            raise ZygoteGoneError("a zygote ended")
        return message[0]


def _package(module: str) -> str:
    return module.partition(".")[0]


def _fork_problem(message: dict[str, Any]) -> str:
    """Return why a process is unsafe to fork, or an empty string."""
    if message["gpu"]:
        return "it uses the GPU when it is imported"
    if message["threads"] > 1:
        return f"it starts threads when it is imported ({message['threads'] - 1})"
    if message.get("generators"):
        return f"it holds a random generator, which would repeat itself: {', '.join(message['generators'][:3])}"
    if message.get("seeding"):
        return f"importing {message['seeding'][0]} seeds a global random generator"
    return ""
