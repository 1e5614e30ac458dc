"""Binds a decision to the state of the study that its owner saw, so that two people cannot overwrite each other."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import os
import tempfile
import time
from collections.abc import Iterator

from edge.approvals import store
from edge.home import Home
from fl.errors import ConfigError
from fl.system._file_errors import writing
from fl.system._handles import open_descriptor


class ChangedError(ConfigError):
    """A study is no longer as it was shown, so nothing was decided."""


def stamp(entry: store.Entry) -> str:
    """Digest a study and its state. The latest run is left out, or the centre could keep a revocation from applying."""
    decision = entry.decision and dataclasses.astuple(dataclasses.replace(entry.decision, coverage=None))
    return hashlib.sha256(json.dumps([entry.scope.digest, entry.own_state(time.time()), decision]).encode()).hexdigest()


def files_digest(home: Home) -> str:
    """Return a digest that changes with the policy, the rules by which it is read, and the datasets file."""
    digest = hashlib.sha256(b"closed defaults\0")
    for path in (home.policy, home.datasets):
        with contextlib.suppress(OSError):
            digest.update(path.read_bytes() + b"\0")
    return digest.hexdigest()


def check(entry: store.Entry, shown: str) -> None:
    """Compare a study with the stamp that it had when it was shown.

    Raises:
        ChangedError: If they differ.
    """
    if stamp(entry) != shown:
        raise ChangedError(
            f"study {entry.id} has changed since it was shown, and is now {entry.state(time.time())}",
            hint="check its state, and decide again if necessary",
        )


@contextlib.contextmanager
def deciding(home: Home, entry: store.Entry, shown: str | None) -> Iterator[None]:
    """Exclude other decisions, so that the last one in the log is in force, and ``check`` the stored study."""
    directory = home.approvals / "decisions"
    with writing(directory):
        directory.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()  # a decision that cannot be stored must not be logged
        with open_descriptor(directory, os.O_RDONLY | os.O_DIRECTORY, lock=True):
            if shown is not None:
                check(store.find(home, entry.scope.digest), shown)
            yield
