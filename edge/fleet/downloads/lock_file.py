"""The lock file beside a bundle file: the address and digest that each pinned version had when it was first used."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from edge.fleet.downloads.cache import Remote, exclusive
from fl.config import load, to_dict
from fl.errors import BusyError, ConfigError
from fl.system.files import write_atomic

FORMAT = 1


def read(path: Path) -> dict[str, Remote]:
    """Return the entries, or none if the file does not exist."""
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != FORMAT:
            raise ValueError(f"it has format {document['format']}, this fl reads {FORMAT}")
        return {key: load(Remote, entry) for key, entry in document["entries"].items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, ConfigError) as err:
        hint = "restore it, or delete it to accept the publishers' current checksums"
        raise ConfigError(f"cannot read the lock file {path}: {err}", hint=hint) from err


def add(path: Path, entries: Mapping[str, Remote]) -> None:
    """Add entries. Existing ones are never changed or removed."""
    with exclusive(path.with_name(f".{path.name}.writing"), path.name):
        merged = read(path)
        for key, remote in entries.items():
            if merged.setdefault(key, remote) != remote:
                raise BusyError(f"another build recorded a different {key} in {path}", hint="repeat the command")
        document = {"format": FORMAT, "entries": {key: to_dict(remote) for key, remote in merged.items()}}
        write_atomic(path, json.dumps(document, indent=1, sort_keys=True) + "\n")
