"""Classifies the texts in a site's report: what it waits for, and why it abandoned a reply.

Sites of all releases send these texts, so each pattern also matches the wording of the earlier releases.
"""

from __future__ import annotations

import re
from typing import Literal

Wait = Literal["", "limits", "upload", "supernode", "centre", "space", "blocked"]
"""``limits``: the owner's hours or budget. ``upload``: replies in transit. ``supernode``: the SuperNode's first call.
``centre``: a reconnection, or the end of a quarantine. ``space``: a full disk. ``blocked``: something else that the
owner must fix."""

LIMITS = "the owner's limits: "
"""Prefix of the text that a link reports while its owner's policy blocks work."""
RUN_OVER = "the run is over"
"""The reason for abandoning a reply whose run has finished, which is not the site's fault."""
ROUTE_CLOSED = "the centre and this site no longer use the direct route"
_SPACE = "disk space: "
"""Prefix of the text that a link reports while its state directory is full."""
_DUPLICATE = "another machine uses this site's identity"
"""The start of the gateway's messages to both machines."""
_DUPLICATE_KEY = "fl-duplicate"
"""gRPC metadata of the ``Hello`` of a link that was last refused as a duplicate."""

_WAITS: dict[Wait, re.Pattern[str]] = {
    "limits": re.compile(LIMITS),
    "upload": re.compile(r"\d+ KiB of replies to reach the centre"),
    "space": re.compile(_SPACE),
    "supernode": re.compile("the SuperNode to call"),
    "centre": re.compile("the centre(: | to accept this site| to let it in)"),
}
_NOT_NEEDED = re.compile(
    rf"{RUN_OVER}|{ROUTE_CLOSED}|message \w+ was not delivered to site |message \w+ (already )?has another reply"
    r"|no reply of site \S+ has announced|site \S+ has no message of run "
)


def kind_of(waits_for: str) -> Wait:
    """Classify a report's ``waits_for``.

    Example:
        >>> kind_of("0 KiB of replies to reach the centre"), kind_of("a valid policy file"), kind_of("")
        ('upload', 'blocked', '')
    """
    return next((kind for kind, pattern in _WAITS.items() if pattern.match(waits_for)), "blocked" if waits_for else "")


def undelivered(given_up: tuple[str, ...]) -> tuple[str, ...]:
    """Return the reasons of a report's ``given_up``, without those for replies that the centre no longer needed."""
    return tuple(reason for reason in given_up if not _NOT_NEEDED.match(reason))
