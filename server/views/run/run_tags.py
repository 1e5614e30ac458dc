"""The form and limits of a run's tags and note."""

from __future__ import annotations

import dataclasses
import re
import unicodedata
from collections.abc import Iterable

from fl.errors import InputError

MAX_TAGS = 20
"""Maximum number of tags per run."""

MAX_NOTE_LENGTH = 2000
"""Maximum number of characters in a note."""

_TAG = re.compile(r"\w[\w.:=/+-]{0,62}")


@dataclasses.dataclass(frozen=True, slots=True)
class TagsAndNote:
    """A run's tags and note."""

    name: str
    tags: tuple[str, ...]
    note: str


def normalise_tags(tags: Iterable[str]) -> list[str]:
    """Return tags sorted, without duplicates and in lower case, so that ``Keep`` protects a run as ``keep`` does.

    Raises:
        InputError: If a tag is invalid.

    Example:
        >>> normalise_tags(["lr=0.1", "Keep", "keep"])
        ['keep', 'lr=0.1']
    """
    valid = set()
    for text in [tags] if isinstance(tags, str) else tags:
        tag = unicodedata.normalize("NFC", text.lower())
        if not _TAG.fullmatch(tag):
            raise InputError(
                f"{text[:80]!r} is not a valid tag", hint="a letter or digit, then up to 62 of those and . : = / + - _"
            )
        valid.add(tag)
    return sorted(valid)


def split_tags(text: str) -> list[str]:
    """Split a form field into tags, at spaces and commas."""
    return text.replace(",", " ").split()
