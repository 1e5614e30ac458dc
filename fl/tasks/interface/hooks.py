"""Hooks in a site's training loop, and FedProx's proximal term as the simplest example.

The loop calls each hook in this order::

    load the global model ─► before_training ─► (backward ─► correct_gradients ─► clip ─► step)* ─► after_training

A hook object serves one local training. ``before_training`` is called again if the loop restarts in float32.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from torch import Tensor, nn

    from fl.tasks.interface.trainer import Feature, Obstacle
from fl.tasks.interface.training import TrainingConfig


class TrainingHook:
    """Base class of hooks in the training loop. Each method does nothing by default.

    A task's own ``fit`` replaces the steps of the loop, so it cannot be used with a hook that corrects gradients.
    """

    repeats_data: ClassVar[bool] = False
    """Whether a site with fewer batches than ``training.max_batches`` repeats its data, so that every site takes
    exactly ``epochs × max_batches`` steps. It applies to hooks that correct gradients."""

    def before_training(self, model: nn.Module, training: TrainingConfig) -> None:
        """Prepare for a local training.

        Args:
            model: The model with the global parameters, on the device, in training mode.
            training: The hyperparameters for this round and site, with the scheduled learning rate.
        """

    def correct_gradients(self, parameters: Mapping[str, nn.Parameter]) -> None:
        """Modify the gradients of one step in place, before gradient clipping and the optimiser step.

        Args:
            parameters: The trainable parameters, by name. ``grad`` is ``None`` for one that the batch did not use.
        """

    def after_training(self, model: nn.Module, steps: int) -> None:
        """Inspect or modify the trained model before the update is computed from it.

        Args:
            model: The trained model, on the device.
            steps: The number of optimiser steps. With a task's own ``fit``, the number that ``training`` specifies.
        """

    def _check_loop(self, obstacles: Mapping[Feature, Obstacle]) -> None:
        """Refuse a loop that lacks a feature which the corrections need."""

    @property
    def corrects_gradients(self) -> bool:
        """Whether the class overrides ``correct_gradients``."""
        return type(self).correct_gradients is not TrainingHook.correct_gradients


def trainable(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that require a gradient, by name; a tied parameter appears once."""
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}


class ProximalTerm(TrainingHook):
    """Adds the gradient of ``mu / 2 * |w - anchor|**2`` (FedProx; Li et al. 2020, eq. 2).

    Args:
        mu: The weight of the term.
        anchor: The parameters to stay close to, by name; by default those at the start of training. A parameter that
            it does not name is not penalised.
    """

    def __init__(self, mu: float, anchor: Mapping[str, Tensor] | None = None) -> None:
        self._mu, self._given = mu, anchor
        self._anchor: dict[str, Tensor] = {}
        self._used: set[str] = set()

    def before_training(self, model: nn.Module, training: TrainingConfig) -> None:
        if self._given is None:
            self._anchor = {name: w.detach().clone() for name, w in trainable(model).items()}
        else:
            self._anchor = {
                name: self._given[name].to(w) for name, w in trainable(model).items() if name in self._given
            }

    def correct_gradients(self, parameters: Mapping[str, nn.Parameter]) -> None:
        for name, anchor in self._anchor.items():
            if (gradient := parameters[name].grad) is not None:
                gradient.add_(parameters[name].detach() - anchor, alpha=self._mu)
                self._used.add(name)
            elif name in self._used:  # an earlier batch moved it, so the term still has a gradient
                parameters[name].grad = (parameters[name].detach() - anchor) * self._mu

    def after_training(self, model: nn.Module, steps: int) -> None:
        self._anchor = {}  # as large as the model, and the update needs the memory
