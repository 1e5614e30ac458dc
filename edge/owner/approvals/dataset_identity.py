"""Gives each dataset an id that survives a rename, new rows and a moved state directory, but not a removal.

``approvals/datasets.json`` lists every dataset that the site has seen. ``observe`` compares it with today's offer: a
path that has only changed its name was renamed, and any other dataset that is gone or has another path was removed.
The ids are random, so that losing the file makes approved studies pending.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence

from edge.home import Home
from edge.owner import datasets
from edge.owner.approvals import logged_files
from edge.owner.approvals.records import FORMAT
from fl.errors import FLError, StorageError
from fl.system.files import state_directory, write_atomic
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor

FILE = "datasets.json"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """One dataset, from its declaration to its removal."""

    id: str
    path: str
    names: list[str]
    """The latest one is last. ``data_dir`` has the empty name."""
    removed_s: float | None = None
    """When the removal was noticed; 0 if only the egress log shows it."""

    @property
    def name(self) -> str:
        return self.names[-1]

    @property
    def is_offered(self) -> bool:
        return self.removed_s is None


History = Sequence[Identity]


def observe(home: Home) -> History:
    """Record any change of the offer, and return the history. An invalid file of the owner changes nothing.

    Raises:
        StorageError: If a change cannot be recorded.
    """
    stored = _read(home)
    if _updated(home, stored) == stored:
        return stored
    with _locked(home):
        history = _updated(home, _read(home))
        fields = {"format": FORMAT, "datasets": [dataclasses.asdict(identity) for identity in history]}
        write_atomic(home.approvals / FILE, json.dumps(fields, indent=1))
    return history


def current(home: Home) -> History:
    """Like ``observe``, but also on a full disk. No approval has the id of a dataset that could not be recorded."""
    try:
        return observe(home)
    except StorageError:
        return peek(home)


def peek(home: Home) -> History:
    """Return the result of ``observe`` without writing."""
    return _updated(home, _read(home))


def notice(home: Home) -> None:
    """Record a change at a site that has studies, so that a removal counts although no request is admitted."""
    if home.approvals.is_dir():
        current(home)


def offered_as(history: History, name: str) -> Identity | None:
    """Return the dataset that has this name today."""
    return next((identity for identity in history if identity.is_offered and identity.name == name), None)


def names_of(home: Home, name: str) -> set[str]:
    """Return a dataset's name with its former ones."""
    found = {name}
    for identity in peek(home):
        if identity.name == name:
            found.update(identity.names)
    return found


def follow(history: History, name: str, dataset_id: str | None) -> Identity | None:
    """Return today's dataset of a study: the one that it was requested for, or else the one with its name."""
    offered = [identity for identity in history if identity.is_offered]
    same = next((identity for identity in offered if identity.id == dataset_id and name in identity.names), None)
    renamed = next((identity for identity in offered if name in identity.names), None)
    return same or offered_as(history, name) or renamed


def paths_of(home: Home, declared: Mapping[str, datasets.Dataset] | None) -> dict[str, str]:
    """Return the paths on offer by name, independent of where the state directory is."""
    if declared is None:
        data_dir = home.site().data_dir
        paths = {"": str(data_dir.resolve())} if data_dir else {}
    else:
        paths = {name: str(dataset.path) for name, dataset in declared.items()}
    return state_directory.contract(paths, home.path)


def advance(history: History, paths: Mapping[str, str], now_s: float = 0.0) -> list[Identity]:
    """Return the history after the offer has become ``paths``. Known datasets keep their positions."""
    before = {identity.name: identity.path for identity in history if identity.is_offered}
    added = {name: path for name, path in paths.items() if before.get(name) != path}
    result = []
    for identity in history:
        new_name = next((name for name, path in added.items() if path == identity.path), "")
        if not identity.is_offered or paths.get(identity.name) == identity.path:
            result.append(identity)
        elif identity.name and new_name:
            del added[new_name]
            result.append(dataclasses.replace(identity, names=[*identity.names, new_name]))
        else:
            result.append(dataclasses.replace(identity, removed_s=now_s))
    return result + [Identity(id=secrets.token_hex(8), path=path, names=[name]) for name, path in added.items()]


def replay(home: Home, history: History, events: Sequence[dict[str, object]]) -> History:
    """Advance through the valid versions of the datasets file among logged events."""
    for event in events:
        if logged_files.is_version_of(event, home.datasets):
            with contextlib.suppress(FLError):
                history = advance(history, paths_of(home, logged_files.datasets_in(home, event)))
    return history


def _updated(home: Home, history: History) -> History:
    try:
        paths = paths_of(home, datasets.declared(home))
    except FLError:
        return history
    if paths and not history and (home.approvals / "decisions").exists():
        # Without the file, only the log has the former names under which the owner may have rejected a study.
        return advance(replay(home, [], logged_files.events(home)), paths)
    return advance(history, paths, time.time())


def _read(home: Home) -> History:
    with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
        fields = json.loads((home.approvals / FILE).read_bytes())
        history = [Identity(**identity) for identity in fields["datasets"]]
        if fields["format"] == FORMAT and all(isinstance(identity.name, str) for identity in history):
            return history
    return []


@contextlib.contextmanager
def _locked(home: Home) -> Iterator[None]:
    with writing(home.approvals):
        home.approvals.mkdir(exist_ok=True)
        with open_descriptor(home.approvals, os.O_RDONLY | os.O_DIRECTORY, lock=True):
            yield
