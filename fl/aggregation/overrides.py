"""Computes the keys of ``[training]`` that the server overrides in each round's request."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, runtime_checkable

from fl.journal.event_log import Journal
from fl.journal.state import RunState
from fl.runfile import RunConfig
from fl.tasks.data.class_counts import balanced


@runtime_checkable
class ConfiguresRounds(Protocol):
    """A strategy that prepares each round, as Flower's do."""

    def configure(self, journal: Journal, config: RunConfig, number: int) -> Mapping[str, Any]:
        """Prepare an opened round, and return the keys of ``[training]`` that it overrides. May be called again.

        Raises:
            RunError: If the strategy fails.
        """
        ...


def strategy_options(strategy: object, journal: Journal, config: RunConfig, number: int) -> Mapping[str, Any]:
    """Return the overrides of a round that a strategy sets, if it sets any."""
    may_configure = hasattr(strategy, "configure")  # much faster than a protocol check
    if may_configure and isinstance(strategy, ConfiguresRounds):
        return strategy.configure(journal, config, number)
    return {}


def site_options(config: RunConfig, state: RunState, number: int) -> dict[str, Any]:
    """Return a round's scheduled learning rate and class weights, where the run file asks for them."""
    training, options = config.training, dict[str, Any]()
    if training.schedule or training.warmup_rounds:
        options["learning_rate"] = training.learning_rate_in(number, config.run.rounds)
    if training.class_weights == "balanced" and state.classes:
        options["class_weights"] = balanced(state.classes.counts)
    return options
