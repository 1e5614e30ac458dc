"""The centre's instruction to round an update to 16 bits or fewer; ``fl.worker.error_feedback`` carries it out."""

from __future__ import annotations

import dataclasses
from typing import Literal

from fl.protocol.site_state import StateRef

Encoding = Literal["bfloat16", "float16", "packed16", "thin"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rounding:
    """Sent with a training request."""

    encoding: Encoding

    round: int

    previous: StateRef
    """The update whose rounding error is fed back: the previous round's, if that was aggregated, and otherwise none."""

    @property
    def run(self) -> str:
        """The journal's id."""
        return self.previous.run
