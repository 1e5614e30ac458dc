"""The egress log: an append-only, hash-chained record of every reply and refusal that left the site.

* ``entries``: what the runner, the link and the owner's commands record. ``serving``: served models.
* ``log``, ``state``: the files, how they are appended to, and the summary in the head file.
* ``ledgers``, ``witness``: the positions of the privacy ledgers, and the centre as a witness of the log's length.
* ``reader``, ``acceptance``: streaming reads with verification, and the owner's decision after a gap.
* ``export``, ``summary``: the contents of ``fl site log`` and ``fl site report``.
* ``ledger_guard``: detects a privacy ledger that has lost entries, and makes work wait for the owner.
* ``lost_state``, ``spending``: the waits after a restore, and the spent budgets that the centre keeps.

The format and its guarantees are in ``docs/reference/egress-log.md``. The functions that write are imported lazily, so
that ``fl`` starts quickly.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from edge.owner.egress.state import HEAD, head_position

if TYPE_CHECKING:
    from edge.owner.egress.entries import record, record_decision, unprotected_datasets

__all__ = ["HEAD", "head_position", "record", "record_decision", "unprotected_datasets"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.entries"), name)
