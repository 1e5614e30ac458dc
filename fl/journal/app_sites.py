"""The sites that a Flower app may use. The scheduler keeps the list current, and the app's Grid reads it.

``AppRun.sites`` is fixed at submission. Sites that enrol later, and owners who restrict a dataset to other projects,
change the list in the journal's directory instead.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path

from fl.errors import JournalError
from fl.system.files import write_atomic

FILE = "sites.json"


def save(directory: Path, sites: Collection[str]) -> None:
    """Replace the list, if it has changed.

    Raises:
        StorageError: If the write fails.
    """
    text, path = json.dumps(sorted(sites)), directory / FILE
    if not path.is_file() or path.read_bytes() != text.encode():
        write_atomic(path, text)


def load(directory: Path) -> frozenset[str] | None:
    """Return the permitted sites; ``None`` if no scheduler manages the run, so that only ``AppRun.sites`` applies.

    Raises:
        JournalError: If the list cannot be read.
    """
    try:
        return frozenset(json.loads((directory / FILE).read_bytes()))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError) as err:
        raise JournalError(f"cannot read {directory / FILE}: {err}") from err
