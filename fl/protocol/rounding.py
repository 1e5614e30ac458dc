"""The centre's instruction to round an update to 16 bits; ``fl.worker.error_feedback`` carries it out."""

from __future__ import annotations

import dataclasses
from typing import Literal

Encoding = Literal["bfloat16", "float16", "packed16"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rounding:
    """Sent with a training request."""

    encoding: Encoding

    run: str
    """The journal's id, which stays the same when a run is resumed."""

    round: int

    carries: bool
    """Whether the site's update of the previous round was aggregated, so that its rounding error is fed back."""
