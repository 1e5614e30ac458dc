"""L2 norm clipping of an update, which bounds the influence of one site on the model."""

from __future__ import annotations

import dataclasses

import numpy as np

from fl.updates.base import LocalUpdate, Step


@dataclasses.dataclass(frozen=True, slots=True)
class ClipNorm(Step):
    """Scales an update down so that its L2 norm is at most ``bound``; 0 disables clipping."""

    bound: float

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """Return the clipped update."""
        if not self.bound:
            return update
        norm = float(np.sqrt(np.sum(np.square(update.vector_P, dtype=np.float64))))
        if norm <= self.bound:
            return update
        scaled_P = (update.vector_P * (self.bound / norm)).astype(np.float32)
        return dataclasses.replace(update, vector_P=scaled_P, is_norm_clipped=True)
