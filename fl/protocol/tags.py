"""Marks the texts off a request's path that still cross a process, or are stored, without a field for their cause.

These are a link's waits, the reasons of rollouts, and warnings and notes. For anything else, use ``fl.causes``::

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
    TRAINING_WINDOW = enum.auto()
    """A refusal in a site's report."""
    UNWRITABLE = enum.auto()
    """The exception of a ServerApp that has no journal, as SuperLink reports it."""

    # What a site's link waits for, and why it gave up a reply
    AWAITS_LIMITS = enum.auto()
    AWAITS_UPLOAD = enum.auto()
    AWAITS_SPACE = enum.auto()
    AWAITS_SUPERNODE = enum.auto()
    AWAITS_CENTRE = enum.auto()
    DUPLICATE = enum.auto()
    RUN_OVER = enum.auto()
    NOT_NEEDED = enum.auto()

    # Rollouts of models and of the fleet
    SCHEMA_BREAKS = enum.auto()
    SCHEMA_UNACCEPTED = enum.auto()
    NO_ARTIFACT = enum.auto()
    MAINTENANCE_WINDOW = enum.auto()
    REVOKED = enum.auto()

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
    Tag.TRAINING_WINDOW: r"outside hours\.|training window",
    Tag.OFFLINE: r"^(was offline|is not online)$",
    Tag.UNWRITABLE: r"cannot write",
    Tag.AWAITS_LIMITS: r"^the owner's limits: ",
    Tag.AWAITS_UPLOAD: r"^\d+ KiB of replies to reach the centre",
    Tag.AWAITS_SPACE: r"^disk space: ",
    Tag.AWAITS_SUPERNODE: r"^the SuperNode to call",
    Tag.AWAITS_CENTRE: r"^the centre(: | to accept this site| to let it in)",
    Tag.DUPLICATE: r"^another machine uses this site's identity",
    Tag.RUN_OVER: r"^the run is over",
    Tag.NOT_NEEDED: r"^(the centre and this site no longer use the direct route|no reply of site \S+ has announced"
    r"|message \w+ (was not delivered to site |(already )?has another reply)|site \S+ has no message of run )",
    Tag.SCHEMA_BREAKS: r"its schema would break clients",
    Tag.SCHEMA_UNACCEPTED: r"^its new schema needs the owner's acceptance",
    Tag.NO_ARTIFACT: r"the centre has no release with the file|^no artifact ",
    Tag.MAINTENANCE_WINDOW: r"^outside its window",
    Tag.REVOKED: r"^the site is revoked|^\S+ was revoked at \d",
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
        >>> has_tag("the run is over", Tag.RUN_OVER), has_tag("", Tag.RUN_OVER)
        (True, False)
    """
    wording = _TAG.sub("", text)
    return any(_suffix(tag) in text or re.search(_WORDING[tag], wording) for tag in tags)


def with_tag(text: str, tag: Tag) -> str:
    """Give a text its tag.

    Example:
        >>> with_tag("the run has ended", Tag.RUN_OVER)
        'the run has ended [cause: run_over]'
    """
    return text if has_tag(text, tag) else text + _suffix(tag)


def _suffix(tag: Tag) -> str:
    return f" [cause: {tag}]"
