"""Lets commands run audited actions directly on the centre's store, whether or not the control plane is running."""

from __future__ import annotations

import contextlib
import getpass
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from server.home import choose
from server.registry.registrar import Registrar

if TYPE_CHECKING:
    from server.actions import Actions
    from server.store.audit import Actor


@contextlib.contextmanager
def open_actions(home: Path | None) -> Iterator[tuple[Actions, Actor]]:
    """Yield the actions for a state directory's store, and the local user as their actor."""
    from server.actions import Actions
    from server.store.audit import Actor

    registrar = Registrar(choose(home))
    try:
        yield Actions(registrar), Actor(who=operator(), via="cli")
    finally:
        registrar.close()


def operator() -> str:
    """Return the name of the operating system user."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user has no name
        return f"uid {os.getuid()}"
