"""The built-in hooks that a strategy can name as its ``site_method``. A strategy never sends code to a site."""

from __future__ import annotations

from fl.errors import ConfigError
from fl.tasks.base import Task, overrides
from fl.tasks.interface.trainer import Feature
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.scaffold import ControlVariates
from fl.tasks.trainer.selection import trainer_of

SITE_METHODS = {"scaffold": ControlVariates}


def check_method(method: str, task: Task | None, training: TrainingConfig, *, is_masked: bool) -> None:
    """Check that a site can use a strategy's variables. The centre calls this before the run, and a site each round.

    Args:
        method: The strategy's ``site_method``; empty if the task provides the hooks.
        task: The task; ``None`` if it is not available, as at a centre that never imports uploaded code.
        training: Local training hyperparameters.
        is_masked: Whether the run uses secure aggregation.

    Raises:
        ConfigError: If the method is unknown or does not support the run, or the task would ignore the variables.
    """
    if task:
        trainer_of(task).require(Feature.HOOKS)
    if method in SITE_METHODS:
        SITE_METHODS[method].check(task, training, is_masked=is_masked)
    elif method:
        raise ConfigError(
            f"the strategy has the unknown site_method {method!r:.80}",
            hint=f"this release has {', '.join(SITE_METHODS)}",
            public=True,
        )
    elif task and not overrides(task, "strategy_hooks"):
        raise ConfigError(
            f"the strategy sends variables, but the task {type(task).__name__} would ignore them",
            hint="implement the task's strategy_hooks method; see docs/how-to/choose-a-strategy.md",
            public=True,
        )
