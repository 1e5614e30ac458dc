"""Batched layer kernels that ``program`` assembles: forward and backward for all model copies, without autograd.

Activations have the shape ``(K, B, …)``: copies, examples, then the layer's own axes. A layer releases its saved
activations right after the backward pass, so that the next step reuses that memory while it is still in the CPU cache.
Parameter gradients are written to the buffers in ``Parameters``.
"""

from __future__ import annotations

import copy
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn import functional

from simulations.engine.vectorised.images import Conv2d, unflattened
from simulations.engine.vectorised.parameters import Parameters
from simulations.engine.vectorised.support import UnsupportedError


class Layer(Protocol):
    """One layer of all copies."""

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """Return the output, shape ``(K, B, …)``."""
        ...

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """Write the parameter gradients, and return the input gradient if ``wanted``."""
        ...


class Linear:
    """``nn.Linear`` of each copy: one batched matrix product."""

    def __init__(self, module: nn.Linear, prefix: str) -> None:
        self._weight, self._bias = prefix + "weight", prefix + "bias" if module.bias is not None else None
        self.names = [prefix + name for name, _ in module.named_parameters()]

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """``(K, B, …, in)`` to ``(K, B, …, out)``."""
        self._shape = None if x.dim() == 3 else x.shape
        self._x = x.flatten(1, -2) if self._shape else x
        views = parameters.matrix(self._weight, self._bias, x.size(0))
        if views.row is not None:
            y = torch.baddbmm(views.row, self._x, views.transposed)
        else:
            y = torch.bmm(self._x, views.transposed)
        return y.view(*self._shape[:-1], -1) if self._shape else y

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        dy = dy.flatten(1, -2) if self._shape else dy
        views = parameters.matrix(self._weight, self._bias, dy.size(0))
        dx = torch.bmm(dy, views.value) if wanted else None
        if self._weight in parameters.descending:
            step = -parameters.rate * parameters.scale
            views.value.baddbmm_(dy.mT, self._x, alpha=step)
            if views.bias is not None:
                views.bias.add_(dy.sum(1), alpha=step)
        else:
            torch.bmm(dy.mT, self._x, out=views.gradient)
            if views.bias_gradient is not None:
                torch.sum(dy, 1, out=views.bias_gradient)
        del self._x
        return dx.view(self._shape) if dx is not None and self._shape else dx


class Embedding:
    """``nn.Embedding`` of each copy: one look-up in all their tables."""

    def __init__(self, module: nn.Embedding, prefix: str) -> None:
        self._weight = prefix + "weight"

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """Indices ``(K, B, …)`` to ``(K, B, …, width)``."""
        weight = parameters.value(self._weight, len(x))
        words = weight.shape[1]
        if x.numel() and not 0 <= int(x.min()) <= int(x.max()) < words:
            raise IndexError(f"an index is out of range for an embedding of size {words}")
        start_K = torch.arange(len(x), device=x.device) * words
        self._at = (x + start_K.view(-1, *[1] * (x.dim() - 1))).flatten()
        return weight.flatten(0, 1)[self._at].view(*x.shape, -1)

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``. Indices have no gradient."""
        table = parameters.gradient(self._weight, len(dy)).zero_().flatten(0, 1)
        table.index_add_(0, self._at, dy.flatten(0, -2))
        del self._at
        return None


class ReLU:
    """``nn.ReLU``."""

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """See ``Layer``."""
        self._y = x.clamp_min(0)
        return self._y

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        dx: Tensor = torch.ops.aten.threshold_backward(dy, self._y, 0)
        del self._y
        return dx


class Stateless:
    """A deterministic, per-example module without parameters, differentiated by autograd."""

    def __init__(self, module: nn.Module) -> None:
        self._module = copy.deepcopy(module)
        if hasattr(self._module, "inplace"):
            self._module.inplace = False  # type: ignore[assignment]

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """See ``Layer``."""
        if self._mixes_examples(x.dim() - 1):
            raise UnsupportedError(f"{type(self._module).__name__} works across the examples of a batch", public=True)
        with torch.enable_grad():
            self._x = x.flatten(0, 1).detach().requires_grad_()
            self._y = self._apply(self._x)
        return unflattened(self._y.detach(), 0, x.shape[:2])

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        x, y = self._x, self._y
        del self._x, self._y
        if not wanted:
            return None
        (dx,) = torch.autograd.grad(y, x, dy.flatten(0, 1))
        return unflattened(dx, 0, dy.shape[:2])

    def _mixes_examples(self, num_axes: int) -> bool:
        """Whether an axis that is implicit, or counted from the end, is that of the batch."""
        attributes = vars(self._module)
        if "normalized_shape" in attributes:
            return len(attributes["normalized_shape"]) == num_axes
        axis = attributes.get("dim", attributes.get("start_dim", 1))
        return num_axes in (1, 3) if axis is None else bool(axis == -num_axes)  # as torch chooses for a softmax

    def _apply(self, x: Tensor) -> Tensor:
        y: Tensor = self._module(x)
        return y


class Norm(Stateless):
    """``nn.LayerNorm`` and ``nn.GroupNorm``: torch normalises, and each copy has a scale and a shift of its own."""

    def __init__(self, module: nn.LayerNorm | nn.GroupNorm, prefix: str) -> None:
        super().__init__(module)
        self._weight = prefix + "weight" if module.weight is not None else None
        self._bias = prefix + "bias" if module.bias is not None else None

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """See ``Layer``."""
        y = self._normal = super().forward(x, parameters)
        if self._weight:
            y = y * self._broadcast(parameters.value(self._weight, len(x)), y)
        if self._bias:
            y = y + self._broadcast(parameters.value(self._bias, len(x)), y)
        return y

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        number = len(dy)
        if self._bias:
            gradient = parameters.gradient(self._bias, number)
            gradient.copy_(self._reduce(dy, gradient))
        if self._weight:
            gradient = parameters.gradient(self._weight, number)
            gradient.copy_(self._reduce(dy * self._normal, gradient))
            dy = dy * self._broadcast(parameters.value(self._weight, number), dy)
        del self._normal
        return super().backward(dy, parameters, wanted=wanted)

    def _apply(self, x: Tensor) -> Tensor:
        module: Any = self._module
        if isinstance(module, nn.LayerNorm):
            return functional.layer_norm(x, module.normalized_shape, eps=module.eps)
        return functional.group_norm(x, module.num_groups, eps=module.eps)

    def _broadcast(self, parameter: Tensor, like: Tensor) -> Tensor:
        """Reshape a parameter to broadcast over activations: by trailing axes for LayerNorm, else by channel."""
        if isinstance(self._module, nn.LayerNorm):
            between = [1] * (like.dim() - parameter.dim())
            return parameter.view(len(parameter), *between, *parameter.shape[1:])
        return parameter.view(len(parameter), 1, -1, *[1] * (like.dim() - 3))

    def _reduce(self, x: Tensor, like: Tensor) -> Tensor:
        """Sum over the axes that ``_broadcast`` broadcasts over."""
        if isinstance(self._module, nn.LayerNorm):
            return x.flatten(1, x.dim() - like.dim()).sum(1)
        return x.transpose(1, 2).flatten(2).sum(2)


class Dropout:
    """``nn.Dropout`` with a generator per copy, which draws the same masks as sequential training."""

    def __init__(self, module: nn.Dropout) -> None:
        self._p = module.p
        self.generators: list[torch.Generator] = []
        self.counts: list[int] = []

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """See ``Layer``. Set ``generators`` and ``counts`` (batch sizes without padding) first."""
        self._scale = torch.zeros(x.shape, device=x.device)
        if self._p < 1:
            for k, (generator, count) in enumerate(zip(self.generators, self.counts, strict=True)):
                mask = torch.empty((count, *x.shape[2:])).bernoulli_(1 - self._p, generator=generator)
                self._scale[k, :count] = mask.div_(1 - self._p)
        return x * self._scale

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        dx = dy * self._scale
        del self._scale
        return dx


TRAINED = (Linear, Conv2d, Embedding, Norm)
"""Layers that may have parameters."""
