"""Which run holds a GPU between requests, and whose process did not stay loaded. The runner records it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping

from edge.home import Home
from fl.errors import StorageError
from fl.system.files import write_atomic

FILE = "runner/kept.json"
"""In the directory that a starting runner empties."""


def write(home: Home, gpu_held_by: str, not_kept: Mapping[str, str]) -> None:
    """Store the run that holds a GPU, if any, and the reason for each run that did not stay loaded."""
    fields = {"gpu_held_by": gpu_held_by, "not_kept": not_kept}
    text = json.dumps({name: value for name, value in fields.items() if value})
    with contextlib.suppress(StorageError):
        write_atomic(home.path / FILE, text, mode=0o600, sync=False)


def read(home: Home) -> dict[str, object]:
    """Return the stored fields of the site's status."""
    try:
        return dict(json.loads((home.path / FILE).read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return {}
