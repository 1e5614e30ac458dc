"""The ``[baseline]`` table."""

from __future__ import annotations

import dataclasses
from typing import Annotated

from fl.config.bounds import NonNegative, Positive, PositiveInt, Range, check_bounds
from fl.config.fields import field_values
from fl.tasks.interface.training import TrainingConfig


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BaselineSection:
    """The ``[baseline]`` table: after the last round, each site trains alone from the initial model."""

    rounds: Annotated[int | None, Range(at_least=1, at_most=100_000)] = None
    """Rounds of local training. Unset: as many as the federation has trained or, if validation chooses the round, at
    most ``run.rounds``."""

    epochs: PositiveInt | None = None
    """Epochs per round. Unset: ``training.epochs``."""

    batch_size: PositiveInt | None = None
    """Unset: ``training.batch_size``."""

    learning_rate: Positive | None = None
    """Unset: ``training.learning_rate``. Either follows ``training.schedule``. It is required with ``[privacy]`` for
    records or patients, whose rate is that of a single step."""

    weight_decay: NonNegative | None = None
    """Unset: ``training.weight_decay``."""

    def __post_init__(self) -> None:
        check_bounds(self, "baseline.")

    def apply(self, training: TrainingConfig) -> TrainingConfig:
        """Return the settings of the local training. It has no global model for a proximal term to refer to."""
        own = {key: value for key, value in field_values(self).items() if key != "rounds" and value is not None}
        if self.learning_rate:
            own["own_rate"] = None
        return dataclasses.replace(training, proximal_mu=0.0, **own)
