"""Marks the texts that are stored or published without a field for their cause. For anything else, use ``fl.causes``.

* Warnings and notes are plain texts in journals, results and the REST API.
* ``OFFLINE`` is in a stored result too, which has only a text for each missing site.
* ``SCHEMA_BREAKS``, ``SCHEMA_UNACCEPTED`` and ``NO_ARTIFACT`` are in the reason of a model's rollout. A site, the
  centre's store and the REST API each have it as one text, and sites of any revision serve models.
* ``UNWRITABLE`` passes through SuperLink, which reports only the text of a ServerApp's exception.

A tag follows its text::

    TEXT [cause: NAME]

The code that writes such a text calls ``with_tag``, and the code that decides calls ``has_tag``. The tag is omitted
while the text has its standard wording, so rewording a message adds the tag and changes no decision. A text that quotes
another has the tags of both.
"""

from __future__ import annotations

import enum
import re


class Tag(enum.StrEnum):
    """What a text is about. The names are stored, and never change."""

    OFFLINE = enum.auto()
    """Why a query's result lacks a site."""
    UNWRITABLE = enum.auto()
    """The exception of a ServerApp that has no journal, as SuperLink reports it."""

    # Rollouts of models
    SCHEMA_BREAKS = enum.auto()
    SCHEMA_UNACCEPTED = enum.auto()
    NO_ARTIFACT = enum.auto()

    # Warnings, and the notes of a result
    CLIPPED = enum.auto()
    UNDECIDED_VALUE = enum.auto()
    NO_ACCURACY = enum.auto()
    NO_EVALUATION = enum.auto()
    NOT_EVALUATED = enum.auto()
    OWN_UNITS = enum.auto()
    ROUNDED_TIMES = enum.auto()
    ROUNDED_ENTRIES = enum.auto()
    MERGED_TIMES = enum.auto()
    MERGED_CLASSES = enum.auto()
    OVERLAP = enum.auto()
    """The evaluation set may contain training examples, which fails a gate."""
    STATE_RESET = enum.auto()
    """A site has continued without the version of its state that the request named."""
    UNKNOWN_DATA = enum.auto()
    """No fingerprint shows whether a site's data has changed since training."""


_WORDING = {
    Tag.OFFLINE: r"^(was offline|is not online)$",
    Tag.UNWRITABLE: r"cannot write",
    Tag.SCHEMA_BREAKS: r"its schema would break clients",
    Tag.SCHEMA_UNACCEPTED: r"^its new schema needs the owner's acceptance",
    Tag.NO_ARTIFACT: r"the centre has no release with the file",
    Tag.CLIPPED: r"clipped updates:",
    Tag.UNDECIDED_VALUE: r"^task\.value_map does not say what ",
    Tag.NO_ACCURACY: r"^the model's outputs have no accuracy",
    Tag.NO_EVALUATION: r"^the script has no evaluation",
    Tag.NOT_EVALUATED: r"^the evaluation failed",
    Tag.OWN_UNITS: r"^each model's loss is in units of its own target_std",
    Tag.ROUNDED_TIMES: r"are rounded up to multiples of",
    Tag.ROUNDED_ENTRIES: r"survival may be overstated",
    Tag.STATE_RESET: r"^its state of round \d+ is missing or damaged, so it continues with",
    Tag.UNKNOWN_DATA: r"it is not known whether the data has changed since training",
    Tag.OVERLAP: r"the evaluation set may contain training examples",
    Tag.MERGED_TIMES: r"analysis\.min_cell",
    Tag.MERGED_CLASSES: r"such a class is counted as the largest one",
}
"""The standard wordings. Journals store them without a tag, so do not edit one along with a message."""

_TAG = re.compile(r" \[cause: [a-z_]{1,32}\]")


def has_tag(text: str, *tags: Tag) -> bool:
    """Return whether a text has one of these tags.

    Example:
        >>> has_tag("the evaluation failed", Tag.NOT_EVALUATED), has_tag("", Tag.NOT_EVALUATED)
        (True, False)
    """
    wording = _TAG.sub("", text)
    return any(_suffix(tag) in text or re.search(_WORDING[tag], wording) for tag in tags)


def with_tag(text: str, tag: Tag) -> str:
    """Give a text its tag.

    Example:
        >>> with_tag("no evaluation", Tag.NOT_EVALUATED)
        'no evaluation [cause: not_evaluated]'
    """
    return text if has_tag(text, tag) else text + _suffix(tag)


def _suffix(tag: Tag) -> str:
    return f" [cause: {tag}]"
