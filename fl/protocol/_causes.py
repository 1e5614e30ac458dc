"""The causes of failures and waits, for texts that cross a process or are stored. No other code reads their wording.

A Flower error, a site's report and a journal's event have a text, but no field for its cause. The cause is therefore
sent in the text::

    REASON [cause: NAME] [again from TIME]

The code that writes a reason calls ``with_cause``, and the code that decides calls ``has_cause``. The tag is omitted
while the reason has the standard wording of its cause, so rewording a message adds the tag and changes no decision.
A text that quotes another has the causes of both.
"""

from __future__ import annotations

import contextlib
import datetime
import enum
import math
import re


class Cause(enum.StrEnum):
    """Why something failed, waits or ended. The names are stored, and never change."""

    # A site's reply
    APPROVAL = enum.auto()
    """The study waits for the owner's decision."""
    UNMASKED = enum.auto()
    """It waits because the site's own results would leave it."""
    DECIDED = enum.auto()
    OWNER = enum.auto()
    """The whole site waits for a command of its owner."""
    TRAINING_WINDOW = enum.auto()
    DISK_FULL = enum.auto()
    NO_ROOM = enum.auto()
    """The task's pod waits for something that others use; see ``fl.protocol._room``."""
    RANGES = enum.auto()
    """The policy refuses the clipping ranges of secure aggregation."""
    FAULT = enum.auto()
    """The site has proved that the result would be wrong; see ``FaultError``."""
    STATE_MISSING = enum.auto()
    """The site lacks the version of its state that the request names; also the failure of that run."""
    RESTARTED = enum.auto()
    OFFLINE = enum.auto()

    # The end of an attempt
    DEADLINE = enum.auto()
    LINGERED = enum.auto()
    ALL_SETTLED = enum.auto()
    """Each message of a Flower app was answered or timed out."""
    BUDGET_SPENT = enum.auto()
    OUT_OF_RANGE = enum.auto()
    """A site declined a masked sum whose ranges would clip its update."""
    OVER_CAP = enum.auto()
    """A site declined a masked sum whose cap would clip its weight."""
    LOST_CONTRIBUTORS = enum.auto()
    """After dropouts, a metric in a masked sum might have had fewer than three contributors."""

    # The failure of a run
    UNAVAILABLE = enum.auto()
    """Sites or the centre were unavailable, so resuming can help."""
    FINAL_STEP = enum.auto()
    """A step after the last round lacks a site; see ``fl.workflows.all_sites``."""
    NEEDS_UPGRADE = enum.auto()
    UNWRITABLE = enum.auto()
    NOT_FINITE = enum.auto()
    TRAINS_NOTHING = enum.auto()
    LACKS_METRIC = enum.auto()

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


DECLINED = Cause.OUT_OF_RANGE, Cause.OVER_CAP
"""The causes of an attempt that is repeated although nothing has failed."""

_WORDING = {
    Cause.APPROVAL: r"waiting for the owner's approval",
    Cause.UNMASKED: r"own results would leave it unmasked",
    Cause.OWNER: r"^the owner has paused this site",
    Cause.DECIDED: r"^the owner has decided on the study$",
    Cause.TRAINING_WINDOW: r"outside hours\.|training window",
    Cause.DISK_FULL: r"be written to the site's disk|files to the site's disk|the site cannot write the reply"
    r"|a disk is full or is not writable|the round needs .* of disk, and",
    Cause.RANGES: r"secagg\.(max_clip|wide)",
    Cause.FAULT: r"the result would be wrong: ",
    Cause.STATE_MISSING: r"(its state of round \d+|site state) is missing or damaged",
    Cause.RESTARTED: r"restarted while it was",
    Cause.OFFLINE: r"^(was offline|is not online)$",
    Cause.DEADLINE: r"deadline",
    Cause.LINGERED: r"^the quorum had answered$",
    Cause.ALL_SETTLED: r"^every site replied$",
    Cause.BUDGET_SPENT: r"^the privacy budget is spent$",
    Cause.OUT_OF_RANGE: r"exceeds the proposed ranges",
    Cause.OVER_CAP: r"exceeds the counted cap",
    Cause.UNAVAILABLE: r"online|training window|approval|needed sites|too few sites|crashed \d+ times",
    Cause.FINAL_STEP: r"^all rounds are complete, but ",
    Cause.NEEDS_UPGRADE: r" needs? an upgrade$",
    Cause.UNWRITABLE: r"cannot write",
    Cause.NOT_FINITE: r"has non-finite values",
    Cause.TRAINS_NOTHING: r"the run trains nothing: ",
    Cause.LACKS_METRIC: r"evaluation\.best_by is .*, but the metrics are ",
    Cause.AWAITS_LIMITS: r"^the owner's limits: ",
    Cause.AWAITS_UPLOAD: r"^\d+ KiB of replies to reach the centre",
    Cause.AWAITS_SPACE: r"^disk space: ",
    Cause.AWAITS_SUPERNODE: r"^the SuperNode to call",
    Cause.AWAITS_CENTRE: r"^the centre(: | to accept this site| to let it in)",
    Cause.DUPLICATE: r"^another machine uses this site's identity",
    Cause.RUN_OVER: r"^the run is over",
    Cause.NOT_NEEDED: r"^(the centre and this site no longer use the direct route|no reply of site \S+ has announced"
    r"|message \w+ (was not delivered to site |(already )?has another reply)|site \S+ has no message of run )",
    Cause.SCHEMA_BREAKS: r"its schema would break clients",
    Cause.SCHEMA_UNACCEPTED: r"^its new schema needs the owner's acceptance",
    Cause.NO_ARTIFACT: r"the centre has no release with the file|^no artifact ",
    Cause.MAINTENANCE_WINDOW: r"^outside its window",
    Cause.REVOKED: r"^the site is revoked|^\S+ was revoked at \d",
    Cause.CLIPPED: r"clipped updates:",
    Cause.UNDECIDED_VALUE: r"^task\.value_map does not say what ",
    Cause.NO_ACCURACY: r"^the model's outputs have no accuracy",
    Cause.NO_EVALUATION: r"^the script has no evaluation",
    Cause.NOT_EVALUATED: r"^the evaluation failed",
    Cause.OWN_UNITS: r"^each model's loss is in units of its own target_std",
    Cause.ROUNDED_TIMES: r"are rounded up to multiples of",
    Cause.ROUNDED_ENTRIES: r"survival may be overstated",
    Cause.STATE_RESET: r"^its state of round \d+ is missing or damaged, so it continues with",
    Cause.UNKNOWN_DATA: r"it is not known whether the data has changed since training",
    Cause.OVERLAP: r"the evaluation set may contain training examples",
    Cause.MERGED_TIMES: r"analysis\.min_cell",
    Cause.MERGED_CLASSES: r"such a class is counted as the largest one",
}
"""The standard wordings. Journals store them without a tag, so do not edit one along with a message."""

_TAG = re.compile(r" \[cause: [a-z_]{1,32}\]")
_MAX_TAGS = 2
_RETRY_SUFFIX = re.compile(r" \[again from (\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ)\]$")


def has_cause(text: str, *causes: Cause) -> bool:
    """Return whether a text has one of these causes.

    Example:
        >>> has_cause("a disk is full or is not writable", Cause.DISK_FULL), has_cause("", Cause.DISK_FULL)
        (True, False)
    """
    wording = _TAG.sub("", text)
    return any(_tag(cause) in text or (cause in _WORDING and re.search(_WORDING[cause], wording)) for cause in causes)


def with_cause(text: str, cause: Cause) -> str:
    """Give a text its cause. Call this before ``with_retry_time``.

    Example:
        >>> with_cause("no room left", Cause.DISK_FULL)
        'no room left [cause: disk_full]'
    """
    return text if has_cause(text, cause) else text + _tag(cause)


def without_causes(text: str) -> str:
    """Return a text as a person should read it."""
    return _TAG.sub("", text)


def _tag(cause: Cause) -> str:
    return f" [cause: {cause}]"


def truncate(text: str, max_chars: int) -> str:
    """Shorten a text, and keep its last tags."""
    if len(text) <= max_chars:
        return text
    tags = "".join(_TAG.findall(text)[-_MAX_TAGS:])
    return _TAG.sub("", text)[: max_chars - len(tags)] + tags


def study_of(refusal: str) -> str:
    """Return the ID of the study that waits for its owner, or that the owner refused; empty for any other refusal."""
    pattern = r"\bstudy (\w+)" if has_cause(refusal, Cause.APPROVAL) else r"^the owner \w+ study ([0-9a-f]+)\b"
    match = re.search(pattern, refusal)
    return match[1] if match else ""


def with_retry_time(reason: str, until_s: float | None) -> str:
    """Append to a refusal's reason the Unix time from which a retry is allowed."""
    if until_s is None:
        return reason
    retry_at = datetime.datetime.fromtimestamp(math.ceil(until_s), datetime.UTC)
    return f"{reason} [again from {retry_at:%Y-%m-%dT%H:%M:%SZ}]"


def split_retry_time(reason: str) -> tuple[str, float | None]:
    """Split a refusal's reason into its text and its retry time."""
    if suffix := _RETRY_SUFFIX.search(reason):
        with contextlib.suppress(ValueError):  # an invalid date
            return reason[: suffix.start()], datetime.datetime.fromisoformat(suffix[1]).timestamp()
    return reason, None
