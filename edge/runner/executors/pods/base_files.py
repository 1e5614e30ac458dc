"""Copies a run's sent base from the runner to a task pod, once for each pod."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from fl.tasks.weights.sent_base import link_beside
from fl.tasks.weights.sent_base.cache import Cache

PREFIX = "base-"
"""Precedes a file's name in the endpoint's paths."""


def offer(received: Path, inputs: dict[str, Path]) -> dict[str, Any] | None:
    """Add the files of a task's base to its job's inputs, and return the entry for its order."""
    if not link_beside(received).is_dir():
        return None
    folder = link_beside(received).resolve()
    names = sorted(path.name for path in folder.iterdir())
    inputs.update({PREFIX + name: folder / name for name in names})
    return {"digest": folder.name, "files": names}


def receive(entry: Mapping[str, Any] | None, cache: Cache, received: Path, fetch: Callable[[str, Path], None]) -> None:
    """In the pod, link an order's base beside the task's input file. Errors as for ``Cache.add``."""
    link_beside(received).unlink(missing_ok=True)
    if entry is None:
        return

    def fill(folder: Path) -> None:
        for name in entry["files"]:
            fetch(PREFIX + name, folder / name)

    if cache.find(entry["digest"]) is None:
        for other in cache.directory.glob("*"):  # the pod's disk has a limit
            cache.remove(other.name)
        cache.add(entry["digest"], fill)
    link_beside(received).symlink_to(cache.directory / entry["digest"])
