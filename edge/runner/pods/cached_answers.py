"""Copies the cached last private answer to a task pod and back, so that a repeated request spends no privacy budget.

The answer is as large as the model, so it is a separate file on the pod's disk, not in the small in-memory volume that
holds the keys. It already contains its noise. The ledger records its digest; a lost or damaged answer is charged again.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import time
from pathlib import Path

from fl.privacy.ledger import ANSWERS

MAX_AGE_S = 86_400
"""How long the cached answer is sent to every task, because the runner cannot identify private tasks."""

_NAME = re.compile("[0-9a-f]{32}")


def newest(secagg: Path) -> Path | None:
    """Return the newest cached answer in the secure aggregation directory, unless it has expired."""
    written_s = {path: path.stat().st_mtime for path in (secagg / ANSWERS).glob("*") if _NAME.fullmatch(path.name)}
    last = max(written_s, key=written_s.__getitem__, default=None)
    return last if last and written_s[last] > time.time() - MAX_AGE_S else None


def keep(uploaded: Path, name: object, secagg: Path) -> None:
    """Replace the cached answers with the one that a pod uploaded, if its name is valid and the disk has space."""
    if isinstance(name, str) and _NAME.fullmatch(name):
        shutil.rmtree(secagg / ANSWERS, ignore_errors=True)
        with contextlib.suppress(OSError):  # the budget is already charged, so the reply may be sent anyway
            (secagg / ANSWERS).mkdir(mode=0o700)
            shutil.move(uploaded, secagg / ANSWERS / name)
