"""SGD, Adam and AdamW for the training loop, built on torch's functional optimiser API.

Instantiating a ``torch.optim`` class imports torch's compiler, which adds half of torch's own import time and 70 MiB.
The functional API gives bit-identical results without that import.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Protocol

import torch
from torch.optim.adam import adam
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

if TYPE_CHECKING:
    from torch import Tensor, nn

    from fl.tasks.interface.training import TrainingConfig

BETA_1, BETA_2, EPSILON = 0.9, 0.999, 1e-8
"""The constants of Adam."""

step_pre_hooks: list[Callable[[Iterable[Tensor]], None]] = []
"""Called with an optimiser's parameters before each step. The global hooks of torch see only its own classes."""


class Optimiser(Protocol):
    """The optimiser interface that the training loop needs; ``torch.optim`` optimisers implement it."""

    def zero_grad(self) -> None:
        """Reset the gradients."""
        ...

    def step(self) -> object:
        """Perform one optimisation step."""
        ...


class Parameters(Iterator["nn.Parameter"]):
    """What ``Task.optimiser`` receives: ``model.parameters()``, with their names."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._remaining = iter(model.parameters())

    def __next__(self) -> nn.Parameter:
        return next(self._remaining)

    def named(self) -> list[tuple[str, nn.Parameter]]:
        """Return ``model.named_parameters()``."""
        return list(self._model.named_parameters())


@contextlib.contextmanager
def dense_gradients(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Make sparse gradients dense for hooks and clipping, and then sparse again, as ``SparseAdam`` requires."""
    sparse = []
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.is_sparse:
            sparse.append((parameter, parameter.grad.sparse_dim()))
            parameter.grad = parameter.grad.to_dense()
    yield
    for parameter, dimensions in sparse:
        if parameter.grad is not None:
            parameter.grad = parameter.grad.to_sparse(dimensions)


class SGD:
    """Equivalent of ``torch.optim.SGD``, with optional momentum and weight decay.

    Args:
        parameters: The parameters to train; those without a gradient are not changed. A sparse gradient has the same
            effect as a dense one.
        training: The hyperparameters.
    """

    def __init__(self, parameters: Iterable[nn.Parameter], training: TrainingConfig) -> None:
        self._parameters, self._training = list(parameters), training
        self._velocities: dict[Tensor, Tensor | None] = {}

    def zero_grad(self) -> None:
        """Reset the gradients."""
        for parameter in self._parameters:
            parameter.grad = None

    def step(self) -> None:
        """Perform one optimisation step."""
        for hook in step_pre_hooks:
            hook(self._parameters)
        pairs = [(parameter, parameter.grad) for parameter in self._parameters if parameter.grad is not None]
        with torch.no_grad():
            self._update([parameter for parameter, _ in pairs], [gradient.to_dense() for _, gradient in pairs])

    def _update(self, parameters: list[Tensor], gradients: list[Tensor]) -> None:
        config, velocities = self._training, [self._velocities.get(parameter) for parameter in parameters]
        sgd(
            parameters, gradients, velocities, lr=config.learning_rate, momentum=config.momentum,
            weight_decay=config.weight_decay, dampening=0, nesterov=False, maximize=False,
        )  # fmt: skip
        self._velocities.update(zip(parameters, velocities, strict=True))


class Adam(SGD):
    """Adam (Kingma and Ba 2015) or AdamW (Loshchilov and Hutter 2019): ``torch.optim.Adam`` and ``AdamW``."""

    def __init__(self, parameters: Iterable[nn.Parameter], training: TrainingConfig) -> None:
        super().__init__(parameters, training)
        self._states: dict[Tensor, tuple[Tensor, Tensor, Tensor]] = {}

    def _update(self, parameters: list[Tensor], gradients: list[Tensor]) -> None:
        config = self._training
        for parameter in parameters:  # no state for frozen parameters, which may be most of a model
            if parameter not in self._states:
                self._states[parameter] = torch.zeros_like(parameter), torch.zeros_like(parameter), torch.tensor(0.0)
        means, squares, taken = ([self._states[parameter][part] for parameter in parameters] for part in range(3))
        update = adamw if config.optimiser == "adamw" else adam
        update(
            parameters, gradients, means, squares, [], taken, lr=config.learning_rate, weight_decay=config.weight_decay,
            beta1=BETA_1, beta2=BETA_2, eps=EPSILON, amsgrad=False, maximize=False,
        )  # fmt: skip
