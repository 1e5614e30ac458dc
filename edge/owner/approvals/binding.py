"""Binds a decision to the state of the study that its owner saw, so that two people cannot overwrite each other."""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Callable, Iterator

from edge.home import Home
from edge.owner.approvals import store
from fl.errors import ConfigError
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor


class ChangedError(ConfigError):
    """A study is no longer as it was shown, so nothing was decided."""


Check = Callable[[store.Entry], None]
"""Raises if the stored study is not as it was shown."""


def files_digest(home: Home) -> str:
    """Return a digest that changes with the policy, the rules by which it is read, and the datasets file."""
    digest = hashlib.sha256(b"closed defaults\0")
    for path in (home.policy, home.datasets):
        with contextlib.suppress(OSError):
            digest.update(path.read_bytes() + b"\0")
    return digest.hexdigest()


@contextlib.contextmanager
def deciding(home: Home, entry: store.Entry, check: Check | None) -> Iterator[None]:
    """Exclude other decisions, so that the last one in the log is in force, and ``check`` the stored study."""
    directory = home.approvals / "decisions"
    with writing(directory):
        directory.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()  # a decision that cannot be stored must not be logged
        with open_descriptor(directory, os.O_RDONLY | os.O_DIRECTORY, lock=True):
            if check is not None:
                check(store.find(home, entry.scope.digest))
            yield
