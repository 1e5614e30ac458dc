"""Keeps the location of a centre's or site's state directory out of its files, so that the directory can be moved.

Stored settings, messages and logs have ``$STATE_DIR`` in place of the directory's path. A supervisor passes the path to
its processes in ``FEDFLEET_STATE_DIR``, which is the default of each ``root`` argument here.
"""

from __future__ import annotations

import functools
import importlib.machinery
import os
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar, cast

ENV_VAR = "FEDFLEET_STATE_DIR"
PLACEHOLDER = "$STATE_DIR"

T = TypeVar("T")


def current() -> Path | None:
    """Return the state directory of this process's supervisor; ``None`` in any other process."""
    value = os.environ.get(ENV_VAR)
    return Path(value) if value else None


def environment(root: Path) -> dict[str, str]:
    """Return the variable that a supervisor adds to the environment of its processes."""
    return {ENV_VAR: os.path.abspath(root)}


def abbreviate(text: str, root: Path | None = None) -> str:
    """Replace the state directory's path wherever it occurs in a message.

    Example:
        >>> abbreviate("cannot copy /srv/fl/a to /srv/fl2/a or /old/srv/fl/a", Path("/srv/fl"))
        'cannot copy $STATE_DIR/a to /srv/fl2/a or /old/srv/fl/a'
    """
    if "/" not in text or (root := root or current()) is None:
        return text
    return _pattern(os.path.abspath(root)).sub(PLACEHOLDER, text)


def contract(settings: T, root: Path | None = None) -> T:
    """Copy a setting or nested tables, with the placeholder in each string that is a path in the state directory."""
    if (root := root or current()) is None:
        return settings
    pattern = _pattern(os.path.abspath(root))

    def replace(text: str) -> str:
        rest = text[found.end() :] if (found := pattern.match(text)) else None
        return PLACEHOLDER + rest if rest is not None and rest[:1] in ("", "/") else text

    return cast(T, _map_strings(settings, replace))


def expand(settings: T, root: Path | None = None) -> T:
    """Invert ``contract``, for the directory's current location.

    Example:
        >>> expand({"models": ["$STATE_DIR/models/1", "$STATE_DIRECTORY"]}, Path("/srv/fl"))
        {'models': ['/srv/fl/models/1', '$STATE_DIRECTORY']}
    """
    if (base := root or current()) is None:
        return settings

    def replace(text: str) -> str:
        is_stored_path = text.partition("/")[0] == PLACEHOLDER
        return os.path.realpath(base) + text.removeprefix(PLACEHOLDER) if is_stored_path else text

    return cast(T, _map_strings(settings, replace))


def skip_bytecode() -> None:
    """Write no bytecode for modules in the state directory, because a ``.pyc`` file contains its source's path.

    ``sys.dont_write_bytecode`` would also affect libraries, which an installer may have left uncompiled.
    """
    if (root := current()) is None:
        return
    loader: Any = importlib.machinery.SourceFileLoader
    set_data, pattern = loader.set_data, _pattern(os.path.abspath(root))

    def set_data_outside(self: object, path: str, data: bytes, **options: int) -> None:
        if not pattern.match(path) or path.startswith(os.path.join(sys.prefix, "lib")):
            set_data(self, path, data, **options)

    loader.set_data = set_data_outside


@functools.lru_cache(maxsize=16)
def _pattern(root: str) -> re.Pattern[str]:
    """Match the directory's path as given or with its symbolic links resolved, but not as part of another name."""
    forms = sorted({root, os.path.realpath(root)} - {"/"}, key=len, reverse=True)
    return re.compile(rf"(?<![\w.-])(?:{'|'.join(map(re.escape, forms)) or '(?!)'})(?![\w-]|\.\w)")


def _map_strings(value: object, replace: Callable[[str], str]) -> object:
    if isinstance(value, str):
        return replace(value)
    if isinstance(value, Mapping):
        return {key: _map_strings(item, replace) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_map_strings(item, replace) for item in value)
    return value
