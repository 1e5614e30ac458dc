"""What a site's pipeline released for one request. It stays at the site, where the egress log records it."""

from __future__ import annotations

import dataclasses
from typing import Literal

from fl.secagg.differencing import Exposure

Protection = Literal["none", "plain", "masked", "noised", "masked+noised"]
"""``none``: the reply contains no statistic of the records."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """The facts about one reply. It contains no record's content."""

    request: str
    """The request type, such as ``train``, ``evaluate``, ``query statistics`` or ``secure aggregation: share``."""
    protection: Protection = "none"
    columns: tuple[str, ...] = ()
    """The columns that were read, by the run file's names."""
    rows: int | None = None
    """The number of rows or examples behind the reply; ``None`` if none were read, or their number is unknown."""
    epsilon: float | None = None
    """The increase in the ε of the dataset's privacy budget that this reply caused."""
    epsilon_total: float | None = None
    """The ε of that budget after this reply."""
    refusal: str = ""
    """Why the policy refused the request."""
    exposure: Exposure | None = None
    """What the refused sum would reveal, if the owner's approval can allow it."""
