"""Recognise models that the kernels in ``native`` can train, and call those kernels for the vectorised executor."""

from __future__ import annotations

import functools
import importlib.util
import math
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import nn

from fl.arrays import F32, I64
from fl.errors import TaskError
from fl.tasks.interface.training import TrainingConfig
from simulations.engine.vectorised.geometry import LINE, Geometry, Part, geometry
from simulations.engine.vectorised.images import is_flatten, is_max_pool_2x2
from simulations.engine.vectorised.lanes import Lanes, torch_permutations
from simulations.engine.vectorised.machine_code import Function, functions
from simulations.engine.vectorised.target import WORDS

Spread = Callable[[Callable[[int, int], bool]], list[bool]]
"""Calls a function with ``(0, n)``, ``(1, n)``, … ``(n - 1, n)``, in parallel if possible."""


class Network:
    """Convolutions followed by linear layers, with ReLU and 2 × 2 max pooling, trained with cross entropy.

    Args:
        parts: The layers.
    """

    def __init__(self, parts: Sequence[Part]) -> None:
        self._takes_images = isinstance(parts[0].module, nn.Conv2d)
        self._geometry: Callable[..., Geometry | None] = functools.lru_cache(functools.partial(geometry, parts))
        self._updates_KP: F32 = np.empty((0, 0), np.float32)
        self._native: dict[str, Function] = {}
        self._matches_torch = False

    def compile(self) -> None:
        """Load the native kernels, compiling them first if they are not cached.

        Raises:
            TaskError: If Numba cannot be used here.
        """
        try:
            self._native = functions()
        except Exception as err:  # from Numba, LLVM or the compiling process
            raise TaskError(f"Numba cannot be used: {err!r}") from err
        self._matches_torch = all(
            np.array_equal(self._native_permutations([5, 1 << 40], 2, size), torch_permutations([5, 1 << 40], 2, size))
            for size in (1, 15, 1000)
        )

    def draw(self, seeds: Sequence[int], epochs: int, size: int) -> I64:
        """See ``lanes.Draw``."""
        return (
            self._native_permutations(seeds, epochs, size)
            if self._matches_torch
            else torch_permutations(seeds, epochs, size)
        )

    def _native_permutations(self, seeds: Sequence[int], epochs: int, size: int) -> I64:
        orders_KEN = np.empty((len(seeds), epochs, size), np.int64)
        self._native["draw"](np.array(orders_KEN.shape), np.array(seeds), np.empty(WORDS, np.int64), orders_KEN)
        return orders_KEN

    def train(
        self, lanes: Lanes, start_P: F32, training: TrainingConfig, spread: Spread
    ) -> tuple[F32, list[dict[str, float]]] | None:
        """Run all SGD steps of all lanes.

        Args:
            lanes: The sites' batch schedule.
            start_P: The initial parameters, shape ``(P,)``.
            training: Local training hyperparameters.
            spread: Distributes the work over threads, whose number does not affect the result.

        Returns:
            Each lane's update, ``(K, P)``, valid until the next call, and its metrics. ``None`` if the kernels are not
            compiled or do not support these examples.
        """
        inputs, targets = lanes.inputs, lanes.targets
        if not has_native_steps(training):  # a strategy can change them in any round
            return None
        if not self._native or inputs.dtype != torch.float32 or targets.dtype != torch.int64 or targets.dim() != 1:
            return None
        shape = tuple(inputs.shape[1:])
        layout = self._geometry(shape if self._takes_images else (math.prod(shape),), lanes.at_SKB.shape[2])
        if layout is None or not shape:
            return None
        number = len(lanes.order)
        if self._updates_KP.shape != (number, len(start_P)):
            self._updates_KP = np.empty((number, len(start_P)), np.float32)
        losses_K, hits_K = np.empty(number), np.empty(number, np.int64)
        constants = training.learning_rate, training.momentum, training.weight_decay, training.proximal_mu
        batch = lanes.at_SKB.shape[2]
        common = (
            layout.layers, layout.places, layout.begins, layout.order_P,
            np.array([len(layout.layers), len(start_P), math.prod(shape), batch, number]), start_P,
            np.ascontiguousarray(inputs.numpy()), np.ascontiguousarray(targets.numpy()), lanes.at_SKB, lanes.counts_SK,
            lanes.last_K, lanes.last_K - lanes.per_epoch_K, np.array(constants, np.float32),
            self._updates_KP, losses_K, hits_K,
        )  # fmt: skip

        def train_share(first: int, stride: int) -> bool:
            memory = (
                _aligned(layout.begins[-1]),
                np.empty(layout.largest, np.int32),
                np.empty(batch, np.int64),
            )
            return self._native["train"](*common, np.array([first, stride]), *memory)

        if not all(spread(train_share)):
            return None  # invalid targets: torch gives the better error message
        numbers_K = lanes.measured_K
        return self._updates_KP, [
            {"accuracy": hits, "loss": loss}
            for hits, loss in zip((hits_K / numbers_K).tolist(), (losses_K / numbers_K).tolist(), strict=True)
        ]


def _aligned(size: int) -> F32:
    """Return uninitialised scratch memory that starts on a cache line."""
    memory = np.empty(size + LINE, np.float32)
    return memory[-(memory.ctypes.data // memory.itemsize) % LINE :]


def has_native_steps(training: TrainingConfig) -> bool:
    """Return whether the native kernels implement these training settings."""
    return training.optimiser == "sgd" and training.class_weights is None and training.max_gradient_norm is None


def network_of(modules: Sequence[nn.Module]) -> Network | None:
    """Return the native network for a sequence of layers, or ``None`` if they are unsupported or Numba is missing."""
    if not importlib.util.find_spec("numba"):
        return None
    parts: list[Part] = []
    is_flat = False
    for module in modules:
        last = parts[-1] if parts else None
        kind = type(module)
        if isinstance(module, nn.Linear) and kind is nn.Linear and (is_flat or last is None):
            parts.append(Part(module))
            is_flat = True
        elif isinstance(module, nn.Conv2d) and kind is nn.Conv2d and not is_flat and _is_plain(module):
            parts.append(Part(module))
        elif kind is nn.ReLU and last and not last.is_rectified:
            parts[-1] = Part(last.module, is_rectified=True, is_pooled=last.is_pooled)
        elif is_max_pool_2x2(module) and last and not last.is_pooled and not is_flat:
            parts[-1] = Part(last.module, is_rectified=last.is_rectified, is_pooled=True)
        elif is_flatten(module) and not is_flat:
            is_flat = True
        elif kind is not nn.Identity:
            return None
    return Network(parts) if parts and isinstance(parts[-1].module, nn.Linear) else None


def _is_plain(module: nn.Conv2d) -> bool:
    """Return whether a convolution has no groups or dilation, and zero padding smaller than its kernel."""
    if module.groups != 1 or set(module.dilation) != {1} or module.padding_mode != "zeros":
        return False
    return not isinstance(module.padding, str) and all(
        pad < side for pad, side in zip(module.padding, module.kernel_size, strict=True)
    )
