"""Manages the apps' zygotes for the executor: an LRU cache, lazily imported modules, and apps unsafe to fork."""

from __future__ import annotations

import dataclasses
import select
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from edge.runner.clientapp import App
from edge.runner.warm.channel import Channel

TICK_S = 0.2


class ZygoteGoneError(Exception):
    """A zygote exited unexpectedly."""


@dataclasses.dataclass(slots=True)
class _CachedZygote:
    """An app's zygote."""

    channel: Channel
    is_importing: bool = False
    """Whether an import order is still unacknowledged."""


class Zygotes:
    """The zygotes of the most recently used apps, all forked from the base process.

    Args:
        base: Channel to the base process.
        preload: Modules that the base process imports first.
        most: Maximum number of app zygotes.
        say: Callback for log messages.
    """

    def __init__(self, base: Channel, preload: Sequence[str], most: int, say: Callable[[str], None]) -> None:
        self.base = base
        self._preload = list(preload)
        self._max_apps = most
        self._say = say
        self._cached: OrderedDict[str, _CachedZygote] = OrderedDict()
        self._lazy_imports: dict[str, list[str]] = {}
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
            self._packages[app.digest] = directory
            self._cold.pop(app.digest, None)
            self._lazy_imports.pop(app.digest, None)
            if app.digest in self._cached:
                self._discard(app.digest, "its packages have changed")

    def zygote(self, app: App, tick: Callable[[int], None]) -> Channel:
        """Return the process that forks the app's next task: its zygote, or the base if the app is unsafe to fork.

        Args:
            app: The app.
            tick: Called periodically while waiting, with the awaited process id or 0. An exception from it aborts the
                wait and kills that process.

        Raises:
            ZygoteGoneError: If the base process has exited.
        """
        self.preload()
        if self._max_apps == 0 or app.digest in self._cold:
            return self.base
        cached = self._cached.get(app.digest)
        if cached is not None and cached.is_importing:
            try:
                problem = _fork_problem(expect(cached.channel, "imported", lambda: tick(0)))
                cached.is_importing = False
            except ZygoteGoneError:
                problem = "it ended"
            if problem:
                self._discard(app.digest, f"its last task's imports cannot be preloaded: {problem}")
                self._lazy_imports[app.digest] = []
                cached = None
        cached = cached or self._start(app, tick)
        if cached is None:
            return self.base
        self._cached.move_to_end(app.digest)
        return cached.channel

    def learn(self, app: App, modules: Sequence[str]) -> None:
        """Preload the modules that a task imported lazily in the app's zygote, for the next task."""
        cached = self._cached.get(app.digest)
        if cached is None or not modules or self._lazy_imports.get(app.digest) == []:
            return
        self._lazy_imports.setdefault(app.digest, []).extend(modules)
        try:
            cached.channel.send({"do": "import", "modules": list(modules)})
            cached.is_importing = True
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

    def _start(self, app: App, tick: Callable[[int], None]) -> _CachedZygote | None:
        parent_end, child_end = Channel.pair()
        order = {"do": "app", "directory": str(app.directory), "reference": app.reference}
        order["packages"] = self._packages.get(app.digest, "")
        try:
            self.base.send(order | {"modules": self._lazy_imports.get(app.digest, [])}, [child_end])
        except OSError as err:
            raise ZygoteGoneError("the fork server ended") from err
        finally:
            child_end.close()
        pid = 0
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
            parent_end.close()
            if self._lazy_imports.get(app.digest):
                self._lazy_imports[app.digest] = []
                return self._start(app, tick)
            self._say(f"app {app.digest[:8]} is imported again in each task: {problem}")
            self._cold[app.digest] = problem
            return None
        cached = self._cached[app.digest] = _CachedZygote(parent_end)
        while len(self._cached) > self._max_apps:
            _, oldest = self._cached.popitem(last=False)
            oldest.channel.close()
        return cached

    def _discard(self, digest: str, reason: str) -> None:
        self._say(f"the zygote of app {digest[:8]} was discarded: {reason}")
        self._cached.pop(digest).channel.close()


def expect(channel: Channel, key: str, tick: Callable[[], None]) -> dict[str, Any]:
    """Wait for a message that contains ``key``, skipping others.

    Raises:
        ZygoteGoneError: If the channel closes first.
    """
    while True:
        tick()
        if not select.select([channel], [], [], TICK_S)[0]:
            continue
        message = channel.receive()
        if message is None:
            raise ZygoteGoneError("a zygote ended")
        if key in message[0]:
            return message[0]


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
