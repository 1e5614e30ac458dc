"""Stops a site that has a reply which a release up to 0.5.0 was to send through SuperLink.

Such a reply is a directory ``outbox/<reply id>/`` with the file ``announcement``. No centre accepts it any more, and
only the owner may discard a result. The link later deletes its attachment and its permit, which belong to no reply.
"""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

from edge.home import Home
from fl.errors import ConfigError
from fl.system.files.file_errors import writing

_REPLY_ID = re.compile(r"[0-9a-f]{64}")


def check(home: Home) -> None:
    """Remove the directories of replies that were never announced, unless another one has a reply.

    Raises:
        ConfigError: If one has a reply.
        StorageError: If one cannot be removed.
    """
    refuse_unsent(home)
    with writing(home.outbox):
        for directory in _directories(home):
            shutil.rmtree(directory)


def refuse_unsent(home: Home) -> None:
    """Raise a ``ConfigError`` if the outbox has such a reply."""
    if unsent := [str(path) for path in _directories(home) if (path / "announcement").exists()]:
        raise ConfigError(
            f"{home.outbox} has an unsent reply of the SuperLink route, which this release cannot send",
            hint=f"delete it with rm -r {shlex.join(unsent)}, and start the site again; its run repeats the request",
            code="unsent_reply",
        )


def _directories(home: Home) -> list[Path]:
    return sorted(path for path in home.outbox.glob("*") if _REPLY_ID.fullmatch(path.name) and path.is_dir())
