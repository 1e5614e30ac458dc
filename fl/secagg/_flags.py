"""Flags in the side vector, whose sums count the sites at which something was clipped.

A flag is requested like a metric. Unlike a metric it is not weighted, because its sum would then be the number of
examples of the one site that sets it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

PREFIX = "__flag__/"
REPORTS = PREFIX + "reports"
"""Set by every site. Requesting it marks a round with flags."""
NORM, WIDE = PREFIX + "norm", PREFIX + "wide"
"""The update's norm, or an element in the wide encoding, was clipped."""
METRIC, OTHER = PREFIX + "metric/", PREFIX + "other"
"""The metric whose name follows, or a value without a flag of its own, was clipped."""

MAX_CLIP, WITHHELD = "max_clip", "withheld_metrics"
"""The keys under which a site announces the wide encoding with its limit, and names the unrequested metrics."""
MAX_WITHHELD = 20
LIST = " (list)"
"""Follows the name of an app's metric that is a list, and is therefore withheld even if it is requested."""

_NAME = re.compile(r"[\w@%()./ +-]{1,64}")


def names(metrics: Iterable[str]) -> tuple[str, ...]:
    """Return the flags of a round that reveals these metrics."""
    return NORM, WIDE, OTHER, *(METRIC + name for name in metrics), REPORTS


def metric_names(reported: object) -> list[str]:
    """Return a bounded list of names without special characters from an untrusted list."""
    listed = reported[:MAX_WITHHELD] if isinstance(reported, list) else []
    return [name if isinstance(name, str) and _NAME.fullmatch(name) else "…" for name in listed]
