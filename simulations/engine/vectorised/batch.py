"""The input of one vectorised training step: a minibatch for each model copy. ``lanes`` produces these batches."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


class Batch:
    """One batch of each of the first ``K`` copies.

    Attributes:
        inputs: ``(K, B, …)``.
        targets: ``(K, B)``.
        weights: Each example's weight in its copy's mean, ``(K, B)``, with 0 for padding; a scalar without padding.
        counts: Each copy's number of examples, excluding padding.
        generators: Each copy's random generator, if the model needs one.
        class_weights: Loss weight per class, ``(C,)``, or ``None`` for equal weights.
    """

    __slots__ = ("class_weights", "counts", "generators", "inputs", "targets", "weights")

    def __init__(
        self,
        inputs: Tensor,
        targets: Tensor,
        weights: Tensor | float,
        counts: Sequence[int],
        generators: Sequence[torch.Generator] = (),
    ) -> None:
        self.inputs, self.targets, self.weights = inputs, targets, weights
        self.counts, self.generators = counts, generators
        self.class_weights: Tensor | None = None

    @property
    def in_loss(self) -> Tensor | float:
        """Each example's weight in its copy's loss, including class weights."""
        return self.weights if self.class_weights is None else self.weights * self.class_weights[self.targets]
