"""Computes the keys of ``[training]`` that the server overrides in each round's request."""

from __future__ import annotations

from typing import Any

from fl.journal.state import RunState
from fl.runfile import RunConfig
from fl.tasks.trainer.class_counts import balanced


def site_options(config: RunConfig, state: RunState, number: int) -> dict[str, Any]:
    """Return a round's scheduled learning rate and class weights, where the run file asks for them."""
    training, options = config.training, dict[str, Any]()
    if training.schedule or training.warmup_rounds:
        options["learning_rate"] = training.learning_rate_in(number, config.run.rounds)
    if training.class_weights == "balanced" and state.classes:
        options["class_weights"] = balanced(state.classes.counts)
    return options
