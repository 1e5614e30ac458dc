"""Batched convolution, pooling and flattening kernels for images ``(K, B, C, H, W)``; see ``layers``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from simulations.engine.vectorised.parameters import Parameters


class Conv2d:
    """``nn.Conv2d`` for all copies, as one grouped convolution with a group per copy.

    On a CPU, images are stored as ``(B, H, W, K, C)``. With any other memory format, oneDNN's grouped convolution is
    several times slower than separate convolutions.
    """

    def __init__(self, module: nn.Conv2d, prefix: str) -> None:
        self._weight, self._bias = prefix + "weight", prefix + "bias" if module.bias is not None else None
        self.names = [prefix + name for name, _ in module.named_parameters()]
        self._groups = module.groups
        self._options: tuple[list[int], list[int], list[int]] = (
            list(module.stride),
            [int(side) for side in module.padding],
            list(module.dilation),
        )

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """``(K, B, in, H, W)`` to ``(K, B, out, H', W')``."""
        number = x.size(0)
        self._x = _merge_copies(x)
        weight = parameters.value(self._weight, number).flatten(0, 1)
        bias = parameters.value(self._bias, number).flatten() if self._bias else None
        return _split_copies(torch.conv2d(self._x, weight, bias, *self._options, number * self._groups), number)

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        number = dy.size(0)
        weight = parameters.value(self._weight, number)
        dx, dw, db = torch.ops.aten.convolution_backward(
            _merge_copies(dy),
            self._x,
            weight.flatten(0, 1),
            [number * weight.size(1)],
            *self._options,
            False,
            [0, 0],
            number * self._groups,
            [wanted, True, self._bias is not None],
        )
        del self._x
        parameters.apply_gradient(self._weight, dw, number)
        if self._bias:
            parameters.apply_gradient(self._bias, db, number)
        return _split_copies(dx, number) if wanted else None


class MaxPool2x2:
    """``nn.MaxPool2d(2)`` as three maxima of four strided views, which is much faster on a CPU than torch's kernel.

    On ties, the first value in row-major order gets the gradient, as in torch. Compiled, each pass is a single loop and
    several times faster again. Both versions are bit-identical, because nothing is rounded.

    Args:
        is_rectified: Whether a ReLU is fused with it.
    """

    def __init__(self, *, is_rectified: bool) -> None:
        self._is_rectified = is_rectified
        self._compiled: tuple[Callable[..., Any], Callable[..., Any]] | None = None
        self._code: Tensor | None = None

    def compile(self) -> None:
        """Enable ``torch.compile`` for both passes on ``Conv2d``'s memory format. It compiles on the first call."""
        self._compiled = torch.compile(_pooled, dynamic=False), torch.compile(_unpooled, dynamic=False)

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """``(K, B, C, H, W)`` to half of H and W."""
        self._height, self._width = x.shape[-2] // 2 * 2, x.shape[-1] // 2 * 2
        pixels = pixels_last(x)
        if self._compiled and self._is_even(x) and pixels.is_contiguous():
            y, self._code = self._compiled[0](mark_dynamic(pixels.flatten(3)), is_rectified=self._is_rectified)
            return _split_copies_last(y, x.size(0))
        self._x, self._code = x, None
        a, b, c, d = self._quarters(x)
        self._right_above, self._right_below = b > a, d > c
        above, below = torch.maximum(a, b), torch.maximum(c, d)
        self._is_below = below > above
        self._y = torch.maximum(above, below)
        if self._is_rectified:
            self._y = self._y.clamp_min_(0)
        return self._y

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``."""
        if self._code is not None and self._compiled:
            dx = self._compiled[1](mark_dynamic(pixels_last(dy).contiguous().flatten(3)), mark_dynamic(self._code))
            self._code = None
            return _split_copies_last(dx, dy.size(0))
        if self._is_rectified:
            dy = torch.ops.aten.threshold_backward(dy, self._y, 0)
        dx = torch.empty_like(self._x)
        if not self._is_even(dx):
            dx.zero_()
        below = dy * self._is_below
        above = dy - below
        a, b, c, d = self._quarters(dx)
        torch.mul(above, self._right_above, out=b)
        torch.sub(above, b, out=a)
        torch.mul(below, self._right_below, out=d)
        torch.sub(below, d, out=c)
        del self._x, self._y, self._is_below, self._right_above, self._right_below
        return dx

    def _is_even(self, x: Tensor) -> bool:
        return (self._height, self._width) == tuple(x.shape[-2:])

    def _quarters(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        h, w = self._height, self._width
        return x[..., :h:2, :w:2], x[..., :h:2, 1:w:2], x[..., 1:h:2, :w:2], x[..., 1:h:2, 1:w:2]


def _pooled(x: Tensor, *, is_rectified: bool) -> tuple[Tensor, Tensor]:
    """Max-pool images ``(N, H, W, C)``."""
    return maxima(x[:, ::2, ::2], x[:, ::2, 1::2], x[:, 1::2, ::2], x[:, 1::2, 1::2], is_rectified=is_rectified)


def maxima(a: Tensor, b: Tensor, c: Tensor, d: Tensor, *, is_rectified: bool) -> tuple[Tensor, Tensor]:
    """Return the maximum of four tensors and its index, 0 to 3, or 4 where the ReLU zeroes it.

    The indices are float32, because mixed element widths would prevent the compiler from vectorising.
    """
    above, below = torch.maximum(a, b), torch.maximum(c, d)
    y = torch.maximum(above, below)
    code = torch.where(below > above, torch.where(d > c, 3.0, 2.0), torch.where(b > a, 1.0, 0.0))
    return (torch.relu(y), torch.where(y > 0, code, 4.0)) if is_rectified else (y, code)


def _unpooled(dy: Tensor, code: Tensor) -> Tensor:
    """Return the gradient of ``_pooled``'s input."""
    number, height, width, channels = dy.shape
    place = torch.arange(4, device=dy.device, dtype=torch.float32).view(2, 1, 2, 1)
    dx = torch.where(code[:, :, None, :, None] == place, dy[:, :, None, :, None], 0.0)
    return dx.reshape(number, 2 * height, 2 * width, channels)


def mark_dynamic(x: Tensor) -> Tensor:
    """Mark the batch and copy axes as dynamic, so that compiled code accepts any size."""
    torch._dynamo.maybe_mark_dynamic(x, 0)
    torch._dynamo.maybe_mark_dynamic(x, 3)
    return x


def is_flatten(module: nn.Module) -> bool:
    """Return whether a module flattens each example to one row."""
    return type(module) is nn.Flatten and (module.start_dim, module.end_dim) == (1, -1)


def is_max_pool_2x2(module: nn.Module) -> bool:
    """Return whether a module is plain 2 × 2 max pooling."""
    return (
        type(module) is nn.MaxPool2d
        and module.kernel_size in (2, (2, 2))
        and module.stride in (2, (2, 2))
        and module.padding in (0, (0, 0))
        and module.dilation in (1, (1, 1))
        and not module.ceil_mode
    )


class Flatten:
    """``nn.Flatten()``, in channels-first order for any memory format."""

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """``(K, B, …)`` to ``(K, B, all)``."""
        self._shape, self._strides = x.shape, x.stride()
        self._is_ordered = x.is_contiguous()
        return x.flatten(2)

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``. The gradient has the same memory format as the input."""
        dx = dy.view(self._shape)
        if self._is_ordered:
            return dx
        return torch.empty_strided(self._shape, self._strides, dtype=dx.dtype, device=dx.device).copy_(dx)


def channels_last(x: Tensor) -> Tensor:
    """Return a channels-last copy of ``(…, C, H, W)``."""
    permuted = x.movedim(-3, -1)
    # ``contiguous`` would not copy a single channel, and torch would then interpret the strides as channels first.
    return torch.empty(permuted.shape, dtype=x.dtype, device=x.device).copy_(permuted).movedim(-1, -3)


def _merge_copies(x: Tensor) -> Tensor:
    """``(K, B, C, H, W)`` to ``(B, K * C, H, W)``: a view if the memory format allows it, else a copy."""
    if x.device.type == "cpu":
        return pixels_last(x).contiguous().flatten(3).movedim(-1, 1)
    return x.transpose(0, 1).flatten(1, 2)


def _split_copies(x: Tensor, number: int) -> Tensor:
    """``(B, K * C, H, W)`` to ``(K, B, C, H, W)``."""
    return unflattened(x, 1, (number, -1)).transpose(0, 1)


def pixels_last(x: Tensor) -> Tensor:
    """``(K, B, C, H, W)`` to ``(B, H, W, K, C)``."""
    return x.permute(1, 3, 4, 0, 2)


def _split_copies_last(x: Tensor, number: int) -> Tensor:
    """``(B, H, W, K * C)`` to ``(K, B, C, H, W)``."""
    return unflattened(x, 3, (number, -1)).permute(3, 0, 4, 1, 2)


def unflattened(x: Tensor, place: int, sizes: tuple[int, ...]) -> Tensor:
    """``unflatten``, typed."""
    y: Tensor = x.unflatten(place, sizes)  # type: ignore[no-untyped-call]
    return y
