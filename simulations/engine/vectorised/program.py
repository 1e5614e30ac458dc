"""Build the ``Program`` that computes gradients for the vectorised executor: batched kernels, or ``torch.func``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal, Protocol

import torch
from torch import Tensor, nn

from fl.arrays import Arrays, Layout
from fl.tasks.base import Task, assigns_roles, check_weights, overrides, uses_training_step
from fl.tasks.interface import opt_in
from fl.tasks.interface.trainer import Feature
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.own_loss import is_hugging_face
from fl.tasks.trainer.selection import trainer_of
from simulations.engine.vectorised import fused_convolution, images, layers
from simulations.engine.vectorised.batch import Batch
from simulations.engine.vectorised.fused_convolution import FirstConvolution
from simulations.engine.vectorised.network import Network, has_native_steps, network_of
from simulations.engine.vectorised.parameters import Parameters
from simulations.engine.vectorised.support import UnsupportedError, is_from_torch, new_model, unsupported_feature

STATELESS: tuple[type[nn.Module], ...] = (
    nn.Identity, nn.ELU, nn.SELU, nn.CELU, nn.GELU, nn.SiLU, nn.Mish, nn.Tanh, nn.Sigmoid, nn.Hardtanh, nn.ReLU6,
    nn.Hardswish, nn.Hardsigmoid, nn.LeakyReLU, nn.Softplus, nn.Softsign, nn.Softmax, nn.LogSoftmax,
    nn.MaxPool1d, nn.MaxPool2d, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d,
    nn.AdaptiveMaxPool2d, nn.Flatten, nn.Unflatten, nn.ZeroPad2d, nn.ReflectionPad2d, nn.PixelShuffle,
)  # fmt: skip
"""Layers without parameters that process each example independently."""


FEW_CLASSES = 16
"""With fewer classes than a vector register has lanes, torch's softmax is scalar unless it runs over a strided axis.
At 10 classes the strided version is 1.5 to 8 times faster."""

LOOPS_S, NATIVE_S = 120.0, 1.0
"""Minimum run times that justify ``torch.compile``, and the native kernels, which are compiled once per machine."""


class Program(Protocol):
    """One training step of several copies of a model.

    Attributes:
        name: The description in the log.
        layout: Names and shapes of the trainable parameters.
        is_channels_last: Whether images must be channels-last in memory.
        draws: Whether the model uses random numbers during training.
        can_compile: Whether there is anything to compile.
        break_even_s: The minimum run time that justifies compiling.
        fits_any_width: Whether the compiled code accepts any number of copies.
        network: The native network that runs all steps in one call, if the model is supported and on a CPU.
        descends: The parameters whose plain SGD step it can fuse; see ``Parameters.descending``.
    """

    name: str
    layout: Layout
    is_channels_last: bool
    draws: bool
    can_compile: bool
    break_even_s: float
    fits_any_width: bool
    network: Network | None
    descends: frozenset[str]

    def compile(self) -> None:
        """Enable compilation. It happens during the next step, and takes a while."""
        ...

    def load(self, arrays: Arrays) -> None:
        """Load the parts of a global model that are not trained."""
        ...

    def gradients(self, parameters: Parameters, batch: Batch) -> tuple[Tensor, Tensor | None]:
        """Write the gradient of each copy's mean loss, or apply it as a fused step.

        Returns:
            The outputs, ``(K, B, …)``, and each copy's loss, ``(K,)``, which is ``None`` for cross entropy.
        """
        ...


class Kernels:
    """A ``Program`` of batched layer kernels followed by cross entropy, without autograd.

    Args:
        model: An ``nn.Sequential`` that ``unsupported`` accepts.
        device: The training device.
        network: The same model for the native kernels, if they support it.
    """

    fits_any_width = True

    def __init__(self, model: nn.Module, device: torch.device, network: Network | None = None) -> None:
        named = list(_flat(model))
        self.layout = Layout(tuple((name, tuple(p.shape)) for name, p in model.named_parameters()))
        self._layers = list(_fused_layers(named))
        self._dropouts = [layer for layer in self._layers if isinstance(layer, layers.Dropout)]
        self._first = next((i for i, layer in enumerate(self._layers) if isinstance(layer, TRAINED)), 0)
        self.has_convolutions = any(isinstance(layer, images.Conv2d | FirstConvolution) for layer in self._layers)
        self.is_channels_last = self.has_convolutions and device.type == "cpu"
        self.draws = bool(self._dropouts)
        self._compilable = [layer for layer in self._layers if isinstance(layer, images.MaxPool2x2 | FirstConvolution)]
        self.can_compile = (bool(self._compilable) and self.is_channels_last) or network is not None
        self.network, self.break_even_s = network, LOOPS_S if network is None else NATIVE_S
        descending = [layer for layer in self._layers if isinstance(layer, FUSED_SGD_LAYERS)]
        self.descends = frozenset(name for layer in descending for name in layer.names)
        self._minus_one = torch.full((1, 1, 1), -1.0, device=device)
        self._minus_ones = self._minus_one
        self.name = "batched kernels"

    def compile(self) -> None:
        """See ``Program``."""
        if self.network:
            self.network.compile()
            self.name = "native"
            return
        for layer in self._compilable:
            layer.compile()
        self.name = "batched kernels, compiled"

    def load(self, arrays: Arrays) -> None:
        """See ``Program``. All parameters of such a model are trained, so there is nothing to load."""

    def gradients(self, parameters: Parameters, batch: Batch) -> tuple[Tensor, None]:
        """See ``Program``."""
        for dropout in self._dropouts:
            dropout.generators, dropout.counts = list(batch.generators), list(batch.counts)
        x = batch.inputs
        for layer in self._layers:
            x = layer.forward(x, parameters)
        if x.dim() != 3 or batch.targets.dim() != 2:
            raise UnsupportedError("an example has more than one row of class scores or one label", public=True)
        targets = batch.targets.unsqueeze(-1)
        dy: Tensor | None = torch.softmax(x, -1) if x.size(-1) >= FEW_CLASSES else torch.softmax(x.mT, -2).mT
        assert dy is not None
        if self._minus_ones.shape != targets.shape:
            self._minus_ones = self._minus_one.expand(targets.shape)
        dy.scatter_add_(-1, targets, self._minus_ones)
        parameters.scale = 1.0
        if batch.class_weights is not None:
            check_weights(batch.class_weights, x.size(-1))
        weights = batch.in_loss
        if isinstance(weights, Tensor):
            dy.mul_(weights.unsqueeze(-1))
        elif len(parameters.descending) == len(self.layout.entries):
            parameters.scale = weights  # applied once per layer instead of per element
        else:
            dy.mul_(weights)
        for place in range(len(self._layers) - 1, self._first - 1, -1):
            assert dy is not None
            dy = self._layers[place].backward(dy, parameters, wanted=place > self._first)
        return x, None


def unsupported(model: nn.Module) -> str | None:
    """Return why a model that passes ``unsupported_feature`` cannot be built from kernels, or ``None``."""
    if type(model) is not nn.Sequential:
        return f"{type(model).__name__} is not a plain nn.Sequential"
    if not all(map(is_from_torch, model.modules())):
        return "a layer has a custom forward method"
    for prefix, module in _flat(model):
        name = f"layer {prefix.rstrip('.')} ({type(module).__name__})"
        if any(not parameter.requires_grad for parameter in module.parameters()):
            return f"{name} has frozen parameters"
        if why := _unsupported_layer(module):
            return f"{name} {why}"
    names = [name for name, _ in model.named_parameters()]
    if not names:
        return "the model has no parameters"
    if names != [prefix + name for prefix, module in _flat(model) for name in _kernel_parameters(module)]:
        return "the model has parameters that no kernel trains"
    return None


def _kernel_parameters(module: nn.Module) -> list[str]:
    return [name for name in ("weight", "bias") if getattr(module, name, None) is not None]


def has_default(task: Task, *names: str) -> bool:
    """Whether a task has these methods from ``Task``, overridden neither in its class nor on the instance."""
    return not any(overrides(task, name) for name in names)


def precision_of(training: TrainingConfig) -> Literal["float32", "bfloat16"]:
    """Return the precision of the vectorised engine. ``auto`` is float32 even on a GPU, so that its kernels apply."""
    return "bfloat16" if training.precision == "bfloat16" else "float32"


def program_for(task: Task, training: TrainingConfig, device: torch.device) -> tuple[Program | None, str]:
    """Return a task's program and its description, or ``None`` and the reason why there is none."""
    from simulations.engine.vectorised.functional import Functional

    if not has_default(task, "optimiser"):
        return None, "the task has a custom optimiser"
    if obstacle := trainer_of(task).obstacle(Feature.VECTORISED):
        return None, obstacle.cause
    if assigns_roles(task):
        return None, "the task chooses which parameters are sent"
    if opt_in.uses(task, "site_weight"):
        return None, "the task states its sites' weights"
    precision = precision_of(training)
    model = new_model(task)
    if uses_training_step(task, model) or (is_hugging_face(model) and has_default(task, "loss")):
        return None, "the model computes its own loss"
    if why := unsupported_feature(model):
        return None, why
    if precision != "float32":
        why = "kernels compute in float32 only"
    elif not has_default(task, "loss", "weighted_loss"):
        why = "the task has a custom loss"
    else:
        why = unsupported(model)
    if not why:
        is_usual = device.type == "cpu" and has_default(task, "metrics") and has_native_steps(training)
        network = network_of([module for _, module in _flat(model)]) if is_usual else None
        return Kernels(model, device, network), "batched kernels"
    return Functional(task, device, precision), f"torch.func, because {why}"


def _unsupported_layer(module: nn.Module) -> str | None:
    """Return why a module has no kernel, or ``None`` if it has one."""
    kind = type(module)
    if kind is nn.Conv2d:
        if module.padding_mode != "zeros" or isinstance(module.padding, str):
            return "uses padding other than a fixed number of zeros"
        return None
    if kind is nn.Embedding:
        special = module.scale_grad_by_freq or module.padding_idx is not None
        return "has an option that is not supported" if special else None
    if kind in (nn.Linear, nn.ReLU, nn.Dropout, nn.LayerNorm, nn.GroupNorm):
        return None
    if kind is nn.MaxPool2d and module.return_indices:
        return "returns indices"
    if kind in STATELESS and getattr(module, "dim", getattr(module, "start_dim", None)) == 0:
        return "works across the examples of a batch"
    if isinstance(module, nn.modules.batchnorm._NormBase):
        return "keeps running batch statistics"
    if kind in STATELESS:
        return None
    return "has no batched kernel"


def _flat(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """The layers of nested sequences in order, with the prefixes of their parameters' names."""
    for name, child in module._modules.items():  # ``named_children`` would skip repeated modules
        if child is None:
            continue
        if type(child) is nn.Sequential:
            yield from _flat(child, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}.", child


def _fused_layers(named: Sequence[tuple[str, nn.Module]]) -> Iterator[layers.Layer]:
    """Yield the kernels in order, fusing a ReLU with the pooling after it, so that it sees a quarter of the values.

    Both are also fused with a preceding convolution, if that is the first trainable layer.
    """
    place, is_first = 0, True
    while place < len(named):
        prefix, module = named[place]
        following = [module for _, module in named[place + 1 : place + 3]]
        is_rectified = type(following[0]) is nn.ReLU if following else False
        if (
            is_first
            and type(module) is nn.Conv2d
            and fused_convolution.is_fusable(module)
            and _is_pool(following[is_rectified:])
        ):
            place += 2 + is_rectified
            yield FirstConvolution(module, prefix, is_rectified=is_rectified)
        elif type(module) is nn.ReLU and _is_pool(following):
            place += 2
            yield images.MaxPool2x2(is_rectified=True)
        else:
            place += 1
            yield _layer_of(module, prefix)
        is_first &= not list(module.parameters())


def _layer_of(module: nn.Module, prefix: str) -> layers.Layer:
    if type(module) is nn.Linear:
        return layers.Linear(module, prefix)
    if type(module) is nn.Conv2d:
        return images.Conv2d(module, prefix)
    if type(module) is nn.Embedding:
        return layers.Embedding(module, prefix)
    if type(module) in (nn.LayerNorm, nn.GroupNorm):
        return layers.Norm(module, prefix)  # type: ignore[arg-type]
    if type(module) is nn.ReLU:
        return layers.ReLU()
    if type(module) is nn.Dropout:
        return layers.Dropout(module)
    if images.is_flatten(module):
        return images.Flatten()
    if images.is_max_pool_2x2(module):
        return images.MaxPool2x2(is_rectified=False)
    return layers.Stateless(module)


TRAINED = (*layers.TRAINED, FirstConvolution)
"""Layers that may have parameters."""

FUSED_SGD_LAYERS = (layers.Linear, images.Conv2d, FirstConvolution)
"""Layers that can fuse their SGD step into the backward pass."""


def _is_pool(following: Sequence[nn.Module]) -> bool:
    return bool(following) and images.is_max_pool_2x2(following[0])
