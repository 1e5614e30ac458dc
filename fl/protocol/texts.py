"""The parts of a reply that are text about a site's data: its failure, its warnings and a data check's problems."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from fl.disclosure import without_row_numbers
from fl.protocol.port import Reply

PROBLEMS = ("unreadable", "refused")
"""The lists of problems in the report of a data check."""
FAULTS = "faults"
"""The key of that report with those of ``PROBLEMS`` that contain a ``FaultError``; absent if none does."""


def texts_of(reply: Reply) -> list[str]:
    """Return the texts of a reply, each once."""
    problems = [text for key in PROBLEMS for text in reply.report.get(key, ())]
    return list(dict.fromkeys([*([reply.failure.reason] if reply.failure else []), *problems, *reply.warnings]))


def redacted(reply: Reply) -> Reply:
    """Return the reply without row numbers in its texts."""
    return dataclasses.replace(
        reply,
        failure=reply.failure and dataclasses.replace(reply.failure, reason=without_row_numbers(reply.failure.reason)),
        warnings=tuple(_redacted(reply.warnings)),
        report={key: _redacted(value) if key in PROBLEMS else value for key, value in reply.report.items()},
    )


def _redacted(texts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(map(without_row_numbers, texts)))  # repetitions would count the rows
