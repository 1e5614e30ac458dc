"""The centre's reference to the version of a site's state that a request must use."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StateRef:
    """Sent with each request of a run that uses site state. A site receives only its own."""

    run: str
    """The journal's id, which stays the same when a run is resumed."""

    round: int = 0
    """The last round in which the site's update was aggregated; 0 if there is none."""

    attempt: int = 0
    """The attempt of that round that the update answered."""

    history: int = 0
    """Identifies the last restore before that update; 0 if there was none. A restore repeats rounds and attempts."""

    present_history: int = 0
    """The same for this request, and so for the version that it writes."""

    may_reset: bool = False
    """Whether a user has chosen that a site without this version continues with an empty state, instead of failing."""
