"""The causes in a site's report: what its link waits for, and why it abandoned a reply."""

from __future__ import annotations

import enum


class Wait(enum.StrEnum):
    """What a link waits for. The values are stored with the report, and never change."""

    NOTHING = ""
    LIMITS = enum.auto()
    """The owner's hours, budget or pause."""
    UPLOAD = enum.auto()
    """Replies in transit."""
    SUPERNODE = enum.auto()
    """The SuperNode's first call."""
    CENTRE = enum.auto()
    """A reconnection, or the end of a quarantine."""
    SPACE = enum.auto()
    """Space on the disk of the state directory."""
    BLOCKED = enum.auto()
    """Something else, which the owner must fix."""


class GiveUp(enum.StrEnum):
    """Why a link abandoned a reply. The values are stored with the report, and never change."""

    FAILED = enum.auto()
    NOT_NEEDED = enum.auto()
    """The centre does not await the reply, which is not the site's fault."""


LIMITS = "the owner's limits: "
"""Prefix of the text for ``Wait.LIMITS``."""
DUPLICATE = "another machine uses this site's identity"
"""The start of the gateway's messages to both machines. A site that states no revision recognises them by it."""
DUPLICATE_METADATA = ("fl-duplicate", "1")
"""gRPC metadata of the gateway's refusal of a duplicate, and of that link's next ``Hello``."""
