"""The sites' half of SCAFFOLD (Karimireddy et al. 2020, Algorithm 1, option II); see ``fl.strategies.scaffold``.

x is the global model, y the local one, c the server's control variate, cᵢ the site's, and η the learning rate. Each of
the K local steps uses the gradient ``g − cᵢ + c``. The site then replies with ``Δcᵢ = (x − y) / (K η) − c``, which
makes ``cᵢ + Δcᵢ`` the mean of its uncorrected gradients.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from fl.config.unmasked import UNMASKED_HINT
from fl.errors import ConfigError
from fl.tasks.base import Task
from fl.tasks.interface.hooks import TrainingHook, trainable
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.trainer import Feature, Obstacle
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.interface.variables import StrategyVariables
from fl.tasks.trainer.selection import trainer_of

if TYPE_CHECKING:
    from torch import Tensor, nn

STATE = "scaffold"
"""The name of cᵢ in the site's state."""


class ControlVariates(TrainingHook):
    """Corrects the gradients of the shared, trainable parameters, and updates the site's control variate."""

    repeats_data = True

    def __init__(self, variables: StrategyVariables, state: SiteState) -> None:
        self._variables, self._state = variables, state

    def before_training(self, model: nn.Module, training: TrainingConfig) -> None:
        import torch

        self._training, self._own = training, self._state.get(STATE) or {}
        server = self._variables["control"]
        self._corrections: dict[str, Tensor] = {
            name: torch.as_tensor(server[name] - self._own.get(name, 0)).to(parameter)
            for name, parameter in trainable(model).items()
            if name in server
        }

    def correct_gradients(self, parameters: Mapping[str, nn.Parameter]) -> None:
        for name, correction in self._corrections.items():
            gradient = parameters[name].grad
            parameters[name].grad = correction.clone() if gradient is None else gradient.add_(correction)

    def after_training(self, model: nn.Module, steps: int) -> None:
        names, self._corrections = list(self._corrections), {}
        x, c, y = self._variables.model, self._variables["control"], trainable(model)
        step_size = self._training.learning_rate * effective_steps(steps, self._training.momentum)
        change = {name: (x[name] - y[name].detach().float().cpu().numpy()) / step_size - c[name] for name in names}
        sent = self._variables.reply("control", change)  # after clipping, so that c stays the mean of all cᵢ
        self._state.put(STATE, {name: self._own.get(name, 0) + sent[name] for name in names})

    def _check_loop(self, obstacles: Mapping[Feature, Obstacle]) -> None:
        if obstacle := obstacles.get(Feature.BUILT_IN_OPTIMISER):
            raise _needs_sgd(obstacle)

    @staticmethod
    def check(task: Task | None, training: TrainingConfig, *, is_masked: bool) -> None:
        """Refuse a configuration in which ``x − y`` is not a known multiple of the mean gradient, or is exposed.

        Raises:
            ConfigError: Naming the key or method, and an alternative.
        """
        conflicts = [
            (training.optimiser != "sgd", f"training.optimiser is {training.optimiser}", 'set it to "sgd"'),
            (training.max_gradient_norm is not None, "training.max_gradient_norm is set", "leave it out"),
            (training.proximal_mu, "training.proximal_mu is set", "leave it out"),
        ]
        for is_set, cause, hint in conflicts:
            if is_set:
                raise _needs_sgd(Obstacle(cause, hint))
        if task and (obstacle := trainer_of(task).obstacle(Feature.BUILT_IN_OPTIMISER)):
            raise _needs_sgd(obstacle)
        if is_masked and training.max_batches is None:
            raise ConfigError(
                "strategy scaffold with [secagg] needs training.max_batches, so that all sites take the same number "
                "of steps; otherwise the sums of the updates and of the control variates could reveal a site's update",
                hint=f"set training.max_batches to the number of batches of a typical site, or {UNMASKED_HINT}",
                public=True,
            )


def _needs_sgd(obstacle: Obstacle) -> ConfigError:
    problem = f"strategy scaffold needs the built-in SGD steps, but {obstacle.cause}"
    return ConfigError(problem, hint=obstacle.hint, public=True)


def effective_steps(steps: int, momentum: float) -> float:
    """Return the total weight of all gradients in ``(x − y) / η``, which replaces K if SGD has momentum.

    Examples:
        >>> effective_steps(3, 0.0), effective_steps(3, 0.5)
        (3.0, 4.25)
    """
    return (steps - momentum * (1 - momentum**steps) / (1 - momentum)) / (1 - momentum)
