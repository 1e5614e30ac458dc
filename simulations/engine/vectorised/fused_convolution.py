"""Fused kernel for a model's first convolution and max pooling, used by ``program``: one pass forward, one backward.

On single-channel images the convolution is memory-bound: its output is many times larger than its input, and pooling
then discards three quarters of it. The compiled kernel never writes that intermediate output.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from simulations.engine.vectorised.images import Conv2d, MaxPool2x2, mark_dynamic, maxima, pixels_last
from simulations.engine.vectorised.parameters import Parameters

MAX_TERMS = 9
"""Maximum number of products per output value: 3 × 3 pixels of one channel. All are unrolled. With three channels the
fused kernel is already no faster than separate convolution and pooling."""

INLINE: dict[str, Any] = {"realize_reads_threshold": 1_000, "realize_opcount_threshold": 10_000}
"""Inductor options that keep the four sums in registers, whatever their size and number of reads."""

QUARTERS = [(0, 0), (0, 1), (1, 0), (1, 1)]


class FirstConvolution:
    """Batched ``nn.Conv2d``, optional ``nn.ReLU`` and ``nn.MaxPool2d(2)``, with no trainable layer before them.

    Until it is compiled, it runs the separate layers. Compiling changes the summation order.

    Args:
        module: A convolution for which ``is_fusable`` is true.
        prefix: The prefix of its parameter names.
        is_rectified: Whether there is a ReLU.
    """

    def __init__(self, module: nn.Conv2d, prefix: str, *, is_rectified: bool) -> None:
        self._separate = Conv2d(module, prefix), MaxPool2x2(is_rectified=is_rectified)
        self._weight, self._bias = prefix + "weight", prefix + "bias" if module.bias is not None else None
        self.names, self._shape = self._separate[0].names, tuple(module.weight.shape[1:])
        self._down, self._across = (int(side) for side in module.padding)
        self._is_rectified = is_rectified
        self._compiled: tuple[Callable[..., Any], Callable[..., Any]] | None = None

    def compile(self) -> None:
        """Enable ``torch.compile`` for both passes. Compilation happens on the first call."""
        self._compiled = torch.compile(_forward, dynamic=False, options=INLINE), torch.compile(_backward, dynamic=False)

    def forward(self, x: Tensor, parameters: Parameters) -> Tensor:
        """``(K, B, in, H, W)`` to ``(K, B, out, H', W')``."""
        if not self._compiled:
            for layer in self._separate:
                x = layer.forward(x, parameters)
            return x
        number = x.size(0)
        pad_widths = (0, 0, 0, 0, self._across, self._across, self._down, self._down)
        self._x = mark_dynamic(pad(pixels_last(x), pad_widths))
        weight = parameters.value(self._weight, number).permute(2, 3, 4, 0, 1).contiguous()
        bias = parameters.value(self._bias, number) if self._bias else weight.new_zeros(weight.shape[3:])
        torch._dynamo.maybe_mark_dynamic(weight, 3)
        torch._dynamo.maybe_mark_dynamic(bias, 0)
        y: Tensor
        y, self._code = self._compiled[0](self._x, weight, bias, is_rectified=self._is_rectified)
        return y.permute(3, 0, 4, 1, 2)

    def backward(self, dy: Tensor, parameters: Parameters, *, wanted: bool) -> Tensor | None:
        """See ``Layer``. The input needs no gradient."""
        if not self._compiled:
            convolution, pool = self._separate
            through = pool.backward(dy, parameters, wanted=True)
            assert through is not None
            return convolution.backward(through, parameters, wanted=wanted)
        assert not wanted
        number = dy.size(0)
        dy = mark_dynamic(pixels_last(dy).contiguous())
        dw, db = self._compiled[1](self._x, dy, mark_dynamic(self._code), self._shape)
        del self._x, self._code
        parameters.apply_gradient(self._weight, dw, number)
        if self._bias:
            parameters.apply_gradient(self._bias, db, number)
        return None


def is_fusable(module: nn.Conv2d) -> bool:
    """Return whether a convolution has few enough terms, and no stride, dilation or groups."""
    plain = (module.stride, module.dilation, module.groups) == ((1, 1), (1, 1), 1)
    return plain and module.weight[0].numel() <= MAX_TERMS


def _forward(x: Tensor, weight: Tensor, bias: Tensor, *, is_rectified: bool) -> tuple[Tensor, Tensor]:
    """Return the max-pooled convolution and the position of each maximum; see ``images.maxima``.

    Args:
        x: Padded images, ``(B, H, W, K, in)``.
        weight: ``(in, height, width, K, out)``.
        bias: ``(K, out)``.
        is_rectified: Whether to apply a ReLU.
    """
    terms = list(itertools.product(*map(range, weight.shape[:3])))
    sums = []
    for quarter in QUARTERS:
        total = bias
        for term in terms:
            total = total + _term_input(x, quarter, term, weight.shape[1:3]) * weight[term]
        sums.append(total)
    return maxima(*sums, is_rectified=is_rectified)


def _backward(x: Tensor, dy: Tensor, code: Tensor, shape: tuple[int, int, int]) -> tuple[Tensor, Tensor]:
    """The gradients of the weight, ``(K, out, in * height * width)``, and of the bias, ``(K, out)``."""
    parts = [torch.where(code == float(number), dy, 0.0) for number in range(len(QUARTERS))]
    found = []
    for term in itertools.product(*map(range, shape)):
        products = [
            _term_input(x, quarter, term, shape[1:]) * part for quarter, part in zip(QUARTERS, parts, strict=True)
        ]
        found.append(functools.reduce(torch.add, products).sum((0, 1, 2)))
    return torch.stack(found, -1), torch.where(code < len(QUARTERS), dy, 0.0).sum((0, 1, 2))


def _term_input(x: Tensor, quarter: tuple[int, int], term: tuple[int, ...], size: Sequence[int]) -> Tensor:
    """Return the input that one kernel term reads at every second pixel, ``(B, H', W', K, 1)``."""
    channel, *moved = term
    rows, columns = (
        slice(start + by, start + by + (length - side + 1) // 2 * 2 - 1, 2)
        for start, by, length, side in zip(quarter, moved, x.shape[1:3], size, strict=True)
    )
    return x[:, rows, columns, :, channel, None]
