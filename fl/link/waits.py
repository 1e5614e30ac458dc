"""Classifies the texts in a site's report: what it waits for, and why it abandoned a reply."""

from __future__ import annotations

from typing import Literal

from fl.protocol.tags import Tag, has_tag, with_tag

Wait = Literal["", "limits", "upload", "supernode", "centre", "space", "blocked"]
"""``limits``: the owner's hours or budget. ``upload``: replies in transit. ``supernode``: the SuperNode's first call.
``centre``: a reconnection, or the end of a quarantine. ``space``: a full disk. ``blocked``: something else that the
owner must fix."""

LIMITS = "the owner's limits: "
"""Prefix of the text that a link reports while its owner's policy blocks work."""
RUN_OVER = with_tag("the run is over", Tag.RUN_OVER)
"""The reason for abandoning a reply whose run has finished, which is not the site's fault."""
SPACE = "disk space: "
"""Prefix of the text that a link reports while its state directory is full."""
DUPLICATE = with_tag("another machine uses this site's identity", Tag.DUPLICATE)
"""The start of the gateway's messages to both machines."""
DUPLICATE_KEY = "fl-duplicate"
"""gRPC metadata of the ``Hello`` of a link that was last refused as a duplicate."""

_WAITS: dict[Wait, Tag] = {
    "limits": Tag.AWAITS_LIMITS,
    "upload": Tag.AWAITS_UPLOAD,
    "space": Tag.AWAITS_SPACE,
    "supernode": Tag.AWAITS_SUPERNODE,
    "centre": Tag.AWAITS_CENTRE,
}


def kind_of(waits_for: str) -> Wait:
    """Classify a report's ``waits_for``.

    Example:
        >>> kind_of("0 KiB of replies to reach the centre"), kind_of("a valid policy file"), kind_of("")
        ('upload', 'blocked', '')
    """
    if not waits_for:
        return ""
    return next((kind for kind, tag in _WAITS.items() if has_tag(waits_for, tag)), "blocked")


def undelivered(given_up: tuple[str, ...]) -> tuple[str, ...]:
    """Return the reasons of a report's ``given_up``, without those for replies that the centre no longer needed."""
    return tuple(reason for reason in given_up if not has_tag(reason, Tag.RUN_OVER, Tag.NOT_NEEDED))
