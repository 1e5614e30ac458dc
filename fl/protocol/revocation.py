"""How the centre tells a site, and the runs that use it, that an operator has revoked the site."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol, runtime_checkable

from fl.errors import RefusedError

METADATA = ("fl-revoked", "1")
"""Trailing gRPC metadata of a refusal. A site erases its work for this mark alone, and never for a text or a status."""
CODE = "site_revoked"
"""The failure code in a run's journal."""
REASON = "the site is revoked"


class RevokedError(RefusedError):
    """An operator has revoked the site, as opposed to any other reason for refusing its certificate."""


@runtime_checkable
class ReportsRevocations(Protocol):
    """A transport that can tell a revoked site from one that is offline."""

    def revoked(self) -> Collection[str]:
        """Return the revoked sites; none if that is unknown."""
        ...


def explains(code: str, site: str, revoked: Callable[[], Collection[str]]) -> bool:
    """Return whether a request's failure is due to a revocation, for which Flower reports a missing heartbeat."""
    return code == "site_lost" and site in revoked()
