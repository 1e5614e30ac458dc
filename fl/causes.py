"""The causes of failures and waits on a request's path, which code reads instead of a message's wording.

The code that creates an error or a ``Reason`` states its cause. From there it is sent in a field beside the text: in a
reply's record or envelope, in a journal's event, and in a column of the centre's store.
"""

from __future__ import annotations

import dataclasses
import enum
import math
import re
from collections.abc import Mapping


class Cause(enum.StrEnum):
    """Why something failed, waits or ended. The names are stored, and never change."""

    # A site's reply
    APPROVAL = enum.auto()
    """The study waits for the owner's decision."""
    UNMASKED = enum.auto()
    """The study waits for that decision because the site's own results would leave it."""
    OWNER = enum.auto()
    """The whole site waits for a command of its owner."""
    TRAINING_WINDOW = enum.auto()
    DISK_FULL = enum.auto()
    NO_ROOM = enum.auto()
    """The task's pod waits for something that others use; see ``fl.protocol.pod_room``."""
    RANGES = enum.auto()
    """The policy refuses the clipping ranges of secure aggregation."""
    FAULT = enum.auto()
    """The site has proved that the result would be wrong; see ``FaultError``."""
    STATE_MISSING = enum.auto()
    """The site lacks the version of its state that the request names; also the failure of that run."""
    RESTARTED = enum.auto()
    OUT_OF_RANGE = enum.auto()
    """A site declined a masked sum whose ranges would clip its update; also the end of that attempt."""
    OVER_CAP = enum.auto()
    """A site declined a masked sum whose cap would clip its weight; also the end of that attempt."""

    # What the centre finds about a site
    DECIDED = enum.auto()
    """The wait for the owner's decision is over."""
    OFFLINE = enum.auto()
    REVOKED = enum.auto()

    # The end of an attempt
    DEADLINE = enum.auto()
    LINGERED = enum.auto()
    ALL_SETTLED = enum.auto()
    """Each message of a Flower app was answered or timed out."""
    BUDGET_SPENT = enum.auto()
    RANGE_AND_CAP = enum.auto()
    """Some sites declined with ``OUT_OF_RANGE``, and others with ``OVER_CAP``."""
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


PENDING = Cause.APPROVAL, Cause.UNMASKED
"""The causes of a wait for the owner's decision on a study."""
DECLINED = Cause.OUT_OF_RANGE, Cause.OVER_CAP, Cause.RANGE_AND_CAP
"""The causes of an attempt that is repeated although nothing has failed."""
OF_SITES = (
    *PENDING,
    Cause.OWNER,
    Cause.TRAINING_WINDOW,
    Cause.DISK_FULL,
    Cause.NO_ROOM,
    Cause.RANGES,
    Cause.FAULT,
    Cause.STATE_MISSING,
    Cause.RESTARTED,
    Cause.OUT_OF_RANGE,
    Cause.OVER_CAP,
)
"""The only causes that a site states, and that the centre accepts from one."""

_STUDY_ID = re.compile(r"[0-9a-f]{1,64}")


def site_cause(stated: object) -> Cause | None:
    """Return the cause that a site or its task has stated; ``None`` for anything that is not in ``OF_SITES``.

    Example:
        >>> site_cause("disk_full") is Cause.DISK_FULL, site_cause("revoked"), site_cause(["disk_full"])
        (True, None, None)
    """
    return Cause(stated) if isinstance(stated, str) and stated in OF_SITES else None


def stored_cause(name: str) -> Cause | None:
    """Return the cause in a column of the centre's store, which is empty for none."""
    return Cause(name) if name else None


@dataclasses.dataclass(frozen=True, slots=True)
class Reason:
    """A text for people, with the facts that code reads."""

    text: str
    cause: Cause | None = None
    _: dataclasses.KW_ONLY
    until_s: float | None = None
    """For a temporary refusal: the Unix time from which the request may be repeated."""
    study: str = ""
    """The ID of the study that waits for its owner, or that the owner has refused."""

    def details(self) -> dict[str, str | float]:
        """Return the facts that are set, as values for JSON, a record or ``link.ErrorDetails``."""
        details: dict[str, str | float] = {}
        if self.cause:
            details["cause"] = self.cause.value
        if self.until_s is not None:
            details["until_s"] = float(math.ceil(self.until_s))
        if self.study:
            details["study"] = self.study
        return details

    @classmethod
    def from_site(cls, text: str, details: Mapping[str, object]) -> Reason:
        """Invert ``details`` for what a site or its task has sent. An invalid value is left out."""
        until_s = details.get("until_s")
        study = details.get("study")
        return cls(
            text,
            site_cause(details.get("cause")),
            until_s=until_s if isinstance(until_s, float) and math.isfinite(until_s) else None,
            study=study if isinstance(study, str) and _STUDY_ID.fullmatch(study) else "",
        )


class CausedError(Exception):
    """Base class of a site's internal exceptions whose text may leave the site, with its cause."""

    def __init__(self, text: str, cause: Cause | None = None) -> None:
        super().__init__(text)
        self.cause = cause
