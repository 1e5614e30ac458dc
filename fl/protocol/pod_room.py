"""How a site reports that its cluster has no room for a task's pod, because others use what the pod needs.

Until the pod's start limit, the state of the request names what it waits for. The site then *postpones* the task: it
replies with an error that has ``Cause.NO_ROOM``, and the pod stays pending. Until that pod is scheduled, the run's
further requests get the same reply at once, and the site's report has ``lacks_room``.
"""

from __future__ import annotations

from collections.abc import Mapping

from fl.causes import Cause, Reason
from fl.protocol import revocation

AWAITS_ROOM = "awaits_room"
"""The key with which a request allows that. Any other task fails at the start limit."""

AWAITED = {
    "gpu": "a free GPU",
    "node": "room on a node",
    "quota": "the namespace's quota",
    "queue": "its turn in the cluster's queue",
}
"""What a pod can wait for. Nothing else about the cluster leaves the site."""

OFFLINE = Reason("is not online", Cause.OFFLINE)
REVOKED = Reason(revocation.REASON, Cause.REVOKED)
MAX_NAMED_SITES = 3


def reason_for(awaited: str) -> Reason:
    """Return the error with which a site postpones a task, for a key of ``AWAITED``."""
    return Reason(f"waits for {AWAITED[awaited]}", Cause.NO_ROOM)


def describe(reasons: Mapping[str, Reason]) -> str:
    """Describe the sites that lack room, are offline or are revoked, given their reasons.

    Example:
        >>> describe({"oslo": reason_for("gpu"), "bergen": OFFLINE})
        'bergen is offline, oslo waits for a free GPU'
    """
    parts = [f"{site} {_words(reasons[site])}" for site in sorted(reasons)[:MAX_NAMED_SITES]]
    if len(reasons) > MAX_NAMED_SITES:
        parts.append(f"and {len(reasons) - MAX_NAMED_SITES} more")
    return ", ".join(parts)


def _words(reason: Reason) -> str:
    """Return fixed words, because a site may send any text."""
    if reason.cause is Cause.REVOKED:
        return "is revoked"
    if reason.cause is not Cause.NO_ROOM:
        return "is offline"
    known = {reason_for(key).text: words for key, words in AWAITED.items()}
    return f"waits for {known.get(reason.text, 'room in its cluster')}"
