"""The version skew policy that ``fl fleet`` enforces.

Sites may be one minor version behind or ahead of the centre, and a centre up to 0.5 supports every earlier release.
"""

from __future__ import annotations

import re

_SUPPORTS_ALL_EARLIER = (0, 5)
"""The newest centre that is tested with sites of every earlier release."""


def problem(centre: str, site: str) -> str:
    """Return why two versions are incompatible, or an empty string if they are compatible.

    Example:
        >>> problem("0.5.0", "0.1.0"), problem("0.4.0", "0.5.1")
        ('', '')
        >>> problem("0.2.0", "0.4.0")
        'the centre is 0.2.0 and the site 0.4.0: they may differ by at most one minor version'
    """
    centre_parts, site_parts = _parts(centre), _parts(site)
    if centre_parts is None or site_parts is None:
        return f"{centre if centre_parts is None else site} is not a valid version"
    if centre_parts[0] != site_parts[0]:
        return f"the centre is {centre} and the site {site}: the major versions differ"
    if (0, 1) <= site_parts <= centre_parts <= _SUPPORTS_ALL_EARLIER:
        return ""
    if abs(centre_parts[1] - site_parts[1]) > 1:
        return f"the centre is {centre} and the site {site}: they may differ by at most one minor version"
    return ""


def numbers(version: str) -> tuple[int, ...]:
    """Return the numbers in a version string, for comparison.

    Example:
        >>> numbers("v1.34.1+k3s1") > numbers("v1.9")
        True
    """
    return tuple(int(number) for number in re.findall(r"\d+", version))


def _parts(version: str) -> tuple[int, int] | None:
    found = re.match(r"(\d+)\.(\d+)", version)
    return (int(found[1]), int(found[2])) if found else None
