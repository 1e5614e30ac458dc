"""What a site is doing with a request that it has not answered yet.

The site reports it, the gateway adds what only it knows, and deadlines and the status depend on the result.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from typing import Protocol, runtime_checkable

from fl.protocol.port import Request


class State(enum.StrEnum):
    """The state of an unanswered request."""

    QUEUED = "queued"
    """The site is busy with another run."""
    BEHIND = "behind"
    """The site is still busy with an earlier request of the same run."""
    STARTING = "starting"
    """The site downloads the request's files, or starts its process or pod."""
    WORKING = "working"
    """The task is running, or its reply is being uploaded."""
    SILENT = "silent"
    """The site is disconnected or has stopped reporting, or nothing is known about the request."""


@runtime_checkable
class ReportsActivity(Protocol):
    """A transport that knows the states of its requests."""

    def states(self, sites: Collection[str]) -> Mapping[str, State]:
        """Return the state of the latest request to each of these sites. A site that is missing is silent."""
        ...

    def withdraw(self, sites: Collection[str], *, superseded_for_s: float | None = None) -> None:
        """Cancel the unanswered requests of these sites: all, or those that a later one followed this long ago."""
        ...


@runtime_checkable
class OverlapsRequests(Protocol):
    """A transport in real time, at which some sites can work on a later request than others."""

    def keep_open(self, request: Request | None) -> None:
        """Continue to resend the lost messages of this request, also after another one has been sent."""
        ...
