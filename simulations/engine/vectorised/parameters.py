"""Storage for the vectorised engine: the parameters and gradients of all model copies, each in one flat vector."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from fl.arrays import F32, Layout


class Matrix(NamedTuple):
    """Views of one linear layer of some copies.

    Attributes:
        value: The weight, ``(K, out, in)``.
        transposed: ``(K, in, out)``.
        gradient: The buffer for the weight's gradient.
        bias: ``(K, out)``, if there is one.
        row: The same as ``(K, 1, out)``.
        bias_gradient: The buffer for the bias's gradient, ``(K, out)``.
    """

    value: Tensor
    transposed: Tensor
    gradient: Tensor
    bias: Tensor | None
    row: Tensor | None
    bias_gradient: Tensor | None


class Parameters:
    """The parameters of ``count`` copies: one flat vector for the optimiser, and per-parameter views for the kernels.

    Args:
        layout: Names and shapes of the trainable parameters.
        count: Number of copies.
        device: The training device.

    Attributes:
        values_Q: All of them, float32, shape ``(count * P,)``: the first parameter of every copy, then the second, ….
        gradients_Q: Their gradients, in the same layout.
        descending: Parameters whose SGD step is fused into the backward pass, without storing the gradient. That takes
            one pass over them instead of three. The optimiser updates the others.
        rate: The learning rate for fused steps.
        scale: A factor that fused steps still have to apply to their gradients.
    """

    def __init__(self, layout: Layout, count: int, device: torch.device) -> None:
        self.layout, self.count = layout, count
        self.values_Q = torch.empty(layout.size * count, device=device)
        self.gradients_Q = torch.zeros(layout.size * count, device=device)
        self._updates_KP = torch.empty(count, layout.size, device=device)
        self.descending: frozenset[str] = frozenset()
        self.rate = self.scale = 1.0
        self._values = self._views(self.values_Q)
        self._gradients = self._views(self.gradients_Q)
        self._matrices: dict[tuple[str, int], Matrix] = {}

    def fill(self, vector_P: Tensor) -> None:
        """Give every copy the same parameters, shape ``(P,)``."""
        at = 0
        for view in self._values.values():
            size = view[0].numel()
            view.copy_(vector_P[at : at + size].view(view.shape[1:]))
            at += size

    def value(self, name: str, number: int) -> Tensor:
        """A parameter of the first ``number`` copies, shape ``(number, *shape)``."""
        value = self._values[name]
        return value if number == self.count else value[:number]

    def gradient(self, name: str, number: int) -> Tensor:
        """Return the gradient buffer of a parameter of the first ``number`` copies."""
        gradient = self._gradients[name]
        return gradient if number == self.count else gradient[:number]

    def matrix(self, weight: str, bias: str | None, number: int) -> Matrix:
        """Return cached views of a weight and its bias. Creating them every time took a tenth of a small step."""
        found = self._matrices.get((weight, number))
        if found is None:
            value, row = self.value(weight, number), self.value(bias, number) if bias else None
            found = self._matrices[weight, number] = Matrix(
                value=value,
                transposed=value.mT,
                gradient=self.gradient(weight, number),
                bias=row,
                row=None if row is None else row.unsqueeze(1),
                bias_gradient=self.gradient(bias, number) if bias else None,
            )
        return found

    def apply_gradient(self, name: str, gradient: Tensor, number: int) -> None:
        """Apply a gradient of the first ``number`` copies as a fused step, or store it for the optimiser."""
        if name in self.descending:
            value = self.value(name, number)
            value.add_(gradient.view_as(value), alpha=-self.rate * self.scale)
        else:
            buffer = self.gradient(name, number)
            buffer.copy_(gradient.view_as(buffer))

    def prefix(self, vector_Q: Tensor, number: int) -> list[Tensor]:
        """Return a vector's slices for the first copies, without fused parameters; one slice if that is everything."""
        if number == self.count and not self.descending:
            return [vector_Q]
        return [view[:number] for name, view in self._views(vector_Q).items() if name not in self.descending]

    def minus(self, vector_P: Tensor) -> F32:
        """Return each copy minus a vector, shape ``(count, P)``. On a CPU it is valid until the next call."""
        parts = [view.flatten(1) for view in self._values.values()]
        updates: F32 = torch.cat(parts, 1, out=self._updates_KP).sub_(vector_P).cpu().numpy()
        return updates

    def _views(self, vector_Q: Tensor) -> dict[str, Tensor]:
        views, at = {}, 0
        for name, shape in self.layout.entries:
            size = math.prod(shape) * self.count
            views[name] = vector_Q[at : at + size].view(self.count, *shape)
            at += size
        return views
