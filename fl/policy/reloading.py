"""Reloads the owner's files when they change, so that an edit applies without a restart."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from fl.config.toml import MAX_BYTES
from fl.errors import FLError, RefusedError
from fl.policy import loss
from fl.policy.loader import UNUSABLE, Policy
from fl.policy.signatures import PINNED, SIGNATURE, signature_path

T = TypeVar("T")


def current(path: Path) -> Policy:
    """Return the policy in a file as ``Policy.from_file`` does, but parse and verify it only after a change."""
    loss.remember(path)
    return peek(path)


def peek(path: Path) -> Policy:
    """Like ``current``, but without recording that the site has the file."""
    if not path.exists():
        return Policy.from_file(path)  # not cached, because another process may have seen a file meanwhile
    return load_cached(path, Policy.from_file)


_loaded: dict[Path, tuple[object, Any]] = {}


def load_cached(path: Path, loader: Callable[[Path], T]) -> T:
    """Return ``loader(path)``, cached until the file, its signature or the pinned key changes.

    The cache compares contents, because a timestamp misses two edits within one clock tick. Errors are not cached.
    """

    def contents() -> object:
        return tuple(map(_content, (path, signature_path(path), path.parent / PINNED)))

    before = contents()
    if (cached := _loaded.get(path)) and cached[0] == before:
        found: T = cached[1]
        return found
    found = loader(path)
    if contents() == before:
        _loaded[path] = before, found
    return found


def _content(path: Path) -> bytes | int | None:
    try:
        with path.open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except OSError as err:
        return err.errno


class PolicyFile:
    """The owner's policy, reloaded when the file changes.

    Args:
        path: ``policy.toml``.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._watched = str(path), f"{path}{SIGNATURE}", str(path.parent / PINNED)  # checked for every chunk
        self._seen: tuple[object, ...] = ()
        self._policy = Policy()
        self.error = ""
        """Why the file is invalid. All work is refused until it is fixed."""

    def now(self) -> Policy:
        """Return the current policy. If the file is invalid, the previous rate limits stay in force; see ``check``."""
        seen = tuple(map(_stamp, self._watched))
        if seen[0] is None:
            seen += (loss.is_required(self.path),)
        if seen != self._seen:
            self._seen = seen
            try:
                loss.remember(self.path)
                self._policy, self.error = Policy.from_file(self.path), ""
            except FLError as err:
                self.error = err.message
        return self._policy

    def if_valid(self) -> Policy | None:
        """Return the current policy, or ``None`` while the file is invalid."""
        policy = self.now()
        return None if self.error else policy

    def check(self) -> None:
        """Raise ``RefusedError`` if the policy file is invalid."""
        self.now()
        if self.error:
            raise RefusedError(UNUSABLE)


def _stamp(path: str) -> object:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino
