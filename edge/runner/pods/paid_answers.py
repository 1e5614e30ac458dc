"""The last answer that a site paid privacy for, to a pod and back: the same question then gets it again, free.

It is as large as the model, so it travels as a file of its own and lies on the pod's disk, not in the little memory
that holds the keys. It has its noise already. The ledger has its digest: one that is lost or damaged is paid anew.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import time
from pathlib import Path

from fl.privacy.ledger import ANSWERS

LENT_S = 86_400
"""For how long each task gets it: the runner does not know which of them is private."""

_NAME = re.compile("[0-9a-f]{32}")


def newest(secagg: Path) -> Path | None:
    """The last answer of the ledger in a directory, unless it is old."""
    written_s = {path: path.stat().st_mtime for path in (secagg / ANSWERS).glob("*") if _NAME.fullmatch(path.name)}
    last = max(written_s, key=written_s.__getitem__, default=None)
    return last if last and written_s[last] > time.time() - LENT_S else None


def keep(brought: Path, name: object, secagg: Path) -> None:
    """Store what a pod brought in place of the answers before, if it has an answer's name and the disk has room."""
    if isinstance(name, str) and _NAME.fullmatch(name):
        shutil.rmtree(secagg / ANSWERS, ignore_errors=True)
        with contextlib.suppress(OSError):  # it is paid, and may leave all the same
            (secagg / ANSWERS).mkdir(mode=0o700)
            shutil.move(brought, secagg / ANSWERS / name)
