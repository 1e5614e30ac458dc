"""Which bundles ``fl fleet`` rolls out: none that is newer than the centre, and none that the centre would refuse."""

from __future__ import annotations

import re

from fl.protocol import handshake


def problem(centre: str, site: str, revision: int) -> str:
    """Return why a bundle must not be rolled out and what to do, or an empty string.

    Args:
        centre: The centre's version; empty if it is not known. Its revision is this program's.
        site: The bundle's version.
        revision: The bundle's revision, which tells two builds with one version apart.

    Example:
        >>> problem("1.2.0", "1.1.3", handshake.REVISION)
        ''
        >>> problem("1.2.0", "1.3.0", handshake.REVISION)
        'the bundle is 1.3.0, but the centre only 1.2.0: upgrade the centre first'
    """
    if handshake.is_refused(handshake.UNSTATED_REVISION, site):
        return f"the bundle is {site}, whose sites the centre would refuse: build it again with this fl"
    if centre and _release(site) > _release(centre):
        return f"the bundle is {site}, but the centre only {centre}: upgrade the centre first"
    if revision > handshake.REVISION:
        return (
            f"the bundle has revision {revision}, but this fl only {handshake.REVISION}: "
            "upgrade the centre and this fl first"
        )
    return ""


def numbers(version: str) -> tuple[int, ...]:
    """Return the numbers in a version string, for comparison.

    Example:
        >>> numbers("v1.34.1+k3s1") > numbers("v1.9")
        True
    """
    return tuple(int(number) for number in re.findall(r"\d+", version))


def _release(version: str) -> tuple[int, ...]:
    """Return a version's major, minor and patch number, without a suffix such as ``rc1``."""
    return numbers(version)[:3]
