"""The one number by which two fedfleet programs decide whether they can work together.

A site and its centre, a task pod and its runner, and a client and its centre each state ``REVISION`` when they connect.
This is the only module that knows which earlier releases exist as peers.
"""

from __future__ import annotations

import re

from fl.errors import ConfigError

REVISION = 2
"""Raise this with each change to a request, to a reply, or to what a site computes for a request."""
UNSTATED_REVISION = 1
"""The revision of a peer that states none, which is every release up to 0.5.0."""
OLDEST_SITE = (0, 5)
"""The oldest release whose sites may connect, so that they can be upgraded from the centre."""

SITE_STEP = "fl fleet apply, or install the centre's release at the site and restart it"
"""How to upgrade a site, from any release."""


def revision_of(stated: int) -> int:
    """Return a peer's revision, given the field of its message, which is 0 if the peer has left it out."""
    return stated or UNSTATED_REVISION


def is_refused(revision: int, release: str) -> bool:
    """Return whether a site is too old to connect.

    Example:
        >>> is_refused(1, "0.4.0"), is_refused(1, "0.5.0"), is_refused(1, ""), is_refused(REVISION, "")
        (True, False, True, False)
    """
    if revision > UNSTATED_REVISION:
        return False
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})", release)
    return numbers is None or (int(numbers[1]), int(numbers[2])) < OLDEST_SITE


def for_owner(revision: int, release: str) -> str:
    """Return why the centre refuses a site or sends it no request; empty unless the site needs an upgrade."""
    if revision >= REVISION:
        return ""
    effect = "is too old to connect" if is_refused(revision, release) else "gets no requests"
    return (
        f"this site needs an upgrade: {_named(release)} {effect}; install the centre's release and restart the site, "
        "which keeps its state, or ask the operator for: fl fleet apply"
    )


def for_operator(revision: int, release: str) -> str:
    """Return the status of a site that needs an upgrade; empty for any other site."""
    if revision >= REVISION:
        return ""
    effect = "is refused" if is_refused(revision, release) else "gets no requests"
    return f"needs an upgrade: {_named(release)} {effect}"


def centre_problem(revision: int) -> str:
    """Return why a site takes no work from a centre; empty if it does."""
    if revision >= REVISION:
        return ""
    return f"the centre has revision {revision}, and this site {REVISION}: upgrade the centre first"


def _named(release: str) -> str:
    return f"fedfleet {release}" if release else "its release of fedfleet"


def task_pod_refusal(*, pod: int, runner: int) -> str:
    """Return why a task pod and its runner cannot work together, or an empty string. The text may leave the site."""
    if pod < runner:
        return (
            f"the site's task image is outdated (revision {pod}, but the site has {runner}); "
            "its owner must upgrade it (tasks.image in the Helm chart, or image in pods.toml)"
        )
    if pod > runner:
        return (
            f"the site is older than its task image (revision {runner}, but the image has {pod}); "
            "its owner must upgrade the site (image in the Helm chart), or take tasks.image back"
        )
    return ""


API_HEADER = "Fedfleet-Revision"
"""The HTTP header in which a client and its centre state their revisions."""


def check_client(stated: str | None, user_agent: str) -> None:
    """Refuse a client of the REST API that has another revision.

    Plain HTTP callers state none, and are served. So are ``fl`` and ``fl.connect`` up to 0.5.0, whose requests are
    those of any program that uses httpx. Only the audit reporter of their ``fl fleet`` names itself.

    Raises:
        ConfigError: With the upgrade step in its message, because that reporter prints no hint.
    """
    if stated is None and not user_agent.startswith("fl/"):
        return
    if stated is not None and not (stated.isdecimal() and len(stated) < 10):
        raise ConfigError(f"the header {API_HEADER} is {stated[:20]!r}, must be a number", hint="leave it out")
    revision = UNSTATED_REVISION if stated is None else int(stated)
    if revision < REVISION:
        raise ConfigError(
            f"this client is outdated (revision {revision}, but the centre has {REVISION}); "
            "upgrade fedfleet on this computer to the centre's release",
            code="outdated_client",
        )
    if revision > REVISION:
        raise ConfigError(
            f"the centre is outdated (revision {REVISION}, but this client has {revision}); upgrade the centre first",
            code="outdated_centre",
        )


def outdated_centre(url: str, revision: int) -> ConfigError:
    """Return the error with which a client refuses a centre of a lower revision."""
    return ConfigError(
        f"the centre at {url} is outdated (revision {revision}, but this client has {REVISION})",
        hint="upgrade the centre first, and restart it; until then, use the fl of the centre's release",
        code="outdated_centre",
    )
