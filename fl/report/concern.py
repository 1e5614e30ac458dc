"""A problem of a run, as the report, the dashboard and the terminal show it."""

from __future__ import annotations

import dataclasses
from typing import Literal


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Concern:
    """A problem or notable event, shown at the top of a report.

    Attributes:
        level: ``error``, ``warning`` or ``note``.
        what: What happened.
        why: The cause, as far as the journal records it.
        do: The suggested fix.
        command: The command that applies the fix, if there is one.
    """

    level: Literal["error", "warning", "note"]
    what: str
    why: str
    do: str = ""
    command: str | None = None
