"""Flags in the side vector, whose sums count the sites at which something was clipped.

A flag is requested like a metric. Unlike a metric it is not weighted, because its sum would then be the number of
examples of the one site that sets it.
"""

from __future__ import annotations

PREFIX = "__flag__/"
NORM = PREFIX + "norm"
"""The update's norm was clipped."""
NAMES = (NORM,)

MAX_CLIP = "max_clip"
"""The key under which a site announces the wide encoding with its limit."""
