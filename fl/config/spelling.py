"""Converts the American spellings of keys, commands and options to the British ones that fedfleet stores."""

import re

STEMS = {
    "analyz": "analys",
    "analyzes": "analyzes",  # the noun is "analyses" in both spellings
    "behavior": "behaviour",
    "center": "centre",
    "centered": "centred",
    "color": "colour",
    "enroll": "enrol",
    "enrolled": "enrolled",
    "labeled": "labelled",
    "license": "licence",
    "neighbor": "neighbour",
}
_AMERICAN = re.compile("|".join(sorted(STEMS, key=len, reverse=True)) + r"|(?<=[a-z][dlmnrt]i)z(?=[ae]|ing)")


def british(name: str) -> str:
    """Return a name in British spelling. Apply it only to fedfleet's own names, never to those of a user's data.

    Example:
        >>> british("personalization"), british("--without-center"), british("batch_size")
        ('personalisation', '--without-centre', 'batch_size')
    """
    return _AMERICAN.sub(lambda found: STEMS.get(found[0], "s"), name)
