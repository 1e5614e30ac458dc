"""Finds the data of an earlier study for a comparison, and records which removed datasets the owner has settled."""

from __future__ import annotations

import contextlib
import json
import time

from edge.home import Home
from edge.owner import datasets, egress
from edge.owner.approvals import dataset_identity, store
from edge.owner.datasets import dataset_edits
from fl.errors import ConfigError, FLError
from fl.protocol.study import DEFAULT_DATASET, Study
from fl.system.files import write_atomic

FILE = "settled.json"


def current_name(home: Home, history: dataset_identity.History, entry: store.Entry) -> str | None:
    """Return the name of the dataset that has a study's files or its name today; ``None`` if it was removed."""
    name = entry.scope.dataset
    paths = [entry.notes.path, *(identity.path for identity in reversed(history) if name in identity.names)]
    same_files = (identity for path in paths for identity in history if identity.is_offered and identity.path == path)
    if found := dataset_identity.follow(history, name, entry.notes.dataset_id) or next(same_files, None):
        return found.name
    name = name or DEFAULT_DATASET
    return name if name in datasets.offered(home, home.site()) else None


def last_name(history: dataset_identity.History, entry: store.Entry) -> str:
    """Return the name under which a study's dataset was removed."""
    names = (identity.name for identity in reversed(history) if entry.scope.dataset in identity.names)
    return next(names, entry.scope.dataset) or "data_dir"


def needs_warning(home: Home, name: str, entry: store.Entry, population: str) -> bool:
    """Whether a study on the removed dataset ``name`` may share people with a population, and is not settled."""
    with contextlib.suppress(FLError):
        populations = {removed["population"] for removed in dataset_edits.read_removed(home) if removed["name"] == name}
        if populations and population not in populations:
            return False
    return entry.last_s > settled(home).get(name, 0.0)


def settle(home: Home, name: str, *, by: str = "") -> list[str]:
    """Stop warning about the studies on a removed dataset, and return their ids.

    Raises:
        ConfigError: If no study was requested for a removed dataset of this name.
        StorageError: If the decision cannot be logged or written.
    """
    entries = store.entries(home)
    history = dataset_identity.peek(home)
    orphans = [entry for entry in entries if current_name(home, history, entry) is None]
    studies = sorted(entry.id for entry in orphans if last_name(history, entry) == name)
    if not studies:
        names = ", ".join(sorted({last_name(history, entry) for entry in orphans}))
        hint = f"name one of: {names}" if names else "there is nothing to settle"
        raise ConfigError(f"{name[:80]!a} is not a removed dataset with earlier studies", hint=hint)
    egress.record_decision(home, "dataset settled", Study(), dataset=name, by=by)
    write_atomic(home.approvals / FILE, json.dumps(settled(home) | {name: time.time()}))
    return studies


def settled(home: Home) -> dict[str, float]:
    """Return when the owner last settled each dataset."""
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
        return {name: float(at_s) for name, at_s in json.loads((home.approvals / FILE).read_bytes()).items()}
    return {}
