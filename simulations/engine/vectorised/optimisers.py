"""Batched equivalents of the optimisers in ``Task.optimiser``, for all model copies of the vectorised executor."""

from __future__ import annotations

import torch
from torch import Tensor

from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.optimisers import BETA_1, BETA_2, EPSILON
from simulations.engine.vectorised.parameters import Parameters


def is_plain(training: TrainingConfig) -> bool:
    """Return whether a step is plain SGD: only the gradient times the learning rate."""
    others = training.momentum or training.weight_decay or training.proximal_mu or training.max_gradient_norm
    return training.optimiser == "sgd" and not others


class Optimiser:
    """SGD with momentum, Adam (Kingma and Ba 2015) or AdamW (Loshchilov and Hutter 2019), with the FedProx term.

    Args:
        parameters: The parameters of all copies.
        training: Selects the optimiser and its hyperparameters.
    """

    def __init__(self, parameters: Parameters, training: TrainingConfig) -> None:
        self._parameters, self._training = parameters, training
        self._step_count = 0
        self._pieces: tuple[int, list[list[Tensor] | None]] = 0, []
        zeros = torch.zeros_like
        values_Q = parameters.values_Q
        adaptive = training.optimiser != "sgd"
        self._mean_Q = zeros(values_Q) if adaptive or training.momentum else None
        self._square_Q = zeros(values_Q) if adaptive else None
        self._global_Q = values_Q.clone() if training.proximal_mu else None

    def step(self, number: int) -> None:
        """Update the first ``number`` copies. The others have finished training."""
        self._step_count += 1
        values, gradients, means, squares, starts = self._active_slices(number)
        assert values
        assert gradients
        for index, start in enumerate(starts or ()):  # mu / 2 * |local - global|**2, Li et al. 2020, eq. 2
            gradients[index].add_(values[index] - start, alpha=self._training.proximal_mu)
        if self._training.max_gradient_norm is not None:
            self._clip(number, self._training.max_gradient_norm)
        for index, (value, gradient) in enumerate(zip(values, gradients, strict=True)):
            if squares and means:
                self._adam(value, gradient, means[index], squares[index])
            else:
                self._sgd(value, gradient, means[index] if means else None)

    def _clip(self, number: int, max_norm: float) -> None:
        """Clip each active copy's gradient to an L2 norm, as ``torch.nn.utils.clip_grad_norm_`` does."""
        parts = [self._parameters.gradient(name, number).flatten(1) for name, _ in self._parameters.layout.entries]
        norm_K = torch.stack([part.norm(dim=1) for part in parts]).norm(dim=0)
        scale_K1 = (max_norm / (norm_K + 1e-6)).clamp(max=1)[:, None]
        for part in parts:
            part.mul_(scale_K1)

    def _active_slices(self, number: int) -> list[list[Tensor] | None]:
        """Return the active copies' slices of all state vectors, cached between steps."""
        if self._pieces[0] != number:
            parameters, split = self._parameters, self._parameters.prefix
            vectors = parameters.values_Q, parameters.gradients_Q, self._mean_Q, self._square_Q, self._global_Q
            self._pieces = number, [None if vector is None else split(vector, number) for vector in vectors]
        return self._pieces[1]

    def _sgd(self, value: Tensor, gradient: Tensor, velocity: Tensor | None) -> None:
        training = self._training
        if training.weight_decay:
            gradient.add_(value, alpha=training.weight_decay)
        if velocity is not None:
            gradient = velocity.mul_(training.momentum).add_(gradient)
        value.add_(gradient, alpha=-training.learning_rate)

    def _adam(self, value: Tensor, gradient: Tensor, mean: Tensor, square: Tensor) -> None:
        training, taken = self._training, self._step_count
        if training.optimiser == "adamw":
            value.mul_(1 - training.learning_rate * training.weight_decay)
        elif training.weight_decay:
            gradient.add_(value, alpha=training.weight_decay)
        mean.lerp_(gradient, 1 - BETA_1)
        square.mul_(BETA_2).addcmul_(gradient, gradient, value=1 - BETA_2)
        scale = square.sqrt().div_((1 - BETA_2**taken) ** 0.5).add_(EPSILON)
        value.addcdiv_(mean, scale, value=-training.learning_rate / (1 - BETA_1**taken))
