"""Dependencies shared by all actions: the registrar and its store, the event hub and the clock."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from server.events.hub import EventHub, Topic
from server.home import Home
from server.registry.registrar import Registrar
from server.store import Store


@dataclasses.dataclass(frozen=True, slots=True)
class ActionContext:
    """Dependencies of an action."""

    registrar: Registrar
    live: EventHub
    poke: Callable[[], None]
    """Wakes the scheduler."""
    now: Callable[[], float]

    @property
    def store(self) -> Store:
        """The centre's database."""
        return self.registrar.registry.store

    @property
    def home(self) -> Home:
        """The centre's state directory."""
        return self.registrar.home

    def publish(self, topic: Topic, name: str, project: str = "", **facts: Any) -> None:
        """Publish a change to live subscribers, once it is committed."""

        def publish_now() -> None:
            self.live.publish(topic, name, project=project, **facts)
            self.live.publish("audit", name)
            if topic == "run":
                self.poke()

        self.store.after_commit(publish_now)
