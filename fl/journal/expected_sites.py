"""The sites that the centre expected in a run when it started, so that a report can name one that was never online."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from fl.system.files import write_atomic

FILE = "expected_sites.json"


def save(journal: Path, sites: Iterable[str]) -> None:
    """Write the list into a journal's directory.

    Raises:
        StorageError: If the file cannot be written.
    """
    write_atomic(journal / FILE, json.dumps(sorted(sites)).encode())


def load(journal: Path) -> list[str]:
    """Return the list; empty if none was recorded, as for a simulation."""
    try:
        sites = json.loads((journal / FILE).read_bytes())
    except (OSError, ValueError):
        return []
    return [site for site in sites if isinstance(site, str)] if isinstance(sites, list) else []
