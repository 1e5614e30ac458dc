"""The ``[training]`` table: local training hyperparameters and the learning rate schedule."""

from __future__ import annotations

import dataclasses
import math
from typing import Annotated, ClassVar, Literal

from fl.config import check_range
from fl.config.bounds import NonNegative, NonNegativeInt, Positive, PositiveInt, PositiveShare, Range, check_bounds
from fl.errors import ConfigError
from fl.tasks.interface.personalisation import PersonalisationConfig

LOWEST_RATE = 1e-30
"""Lower bound of a decaying learning rate, which must stay positive."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrainingConfig:
    """The ``[training]`` table."""

    TABLE: ClassVar[str] = "training"

    epochs: PositiveInt = 1
    """Local epochs per round."""

    batch_size: PositiveInt = 32
    """Examples per optimiser step. If memory runs out, gradients are accumulated over smaller micro-batches."""

    learning_rate: Positive = 0.05
    """Learning rate of the local optimiser."""

    momentum: Annotated[float, Range(at_least=0, below=1)] = 0.9
    """Momentum of ``sgd``; the other optimisers ignore it."""

    weight_decay: NonNegative = 0.0
    """Weight decay per step, as a multiple of the learning rate."""

    optimiser: Literal["sgd", "adam", "adamw"] = "sgd"
    """The local optimiser; its state is reset in every round. A task may provide its own instead."""

    device: Literal["auto", "cuda", "xpu", "mps", "cpu"] = "auto"
    """The training device; ``auto`` selects the first of these that the site has."""

    precision: Literal["auto", "float32", "bfloat16"] = "auto"
    """Precision of the forward pass. ``auto`` is float32, except that the tasks ``images`` and ``text`` and their
    subclasses train in bfloat16 on a GPU that supports it natively."""

    cpu_threads: PositiveInt = 1
    """Number of threads for training on a CPU.

    It is fixed, not derived from the number of cores, because the thread count changes the order of summation and
    therefore the last bits of the result.
    """

    proximal_mu: NonNegative = 0.0
    """Weight of FedProx's proximal term (Li et al. 2020); set by the strategy ``fedprox``."""

    max_batches: PositiveInt | None = None
    """Maximum number of batches per epoch. Unset: an epoch covers every example."""

    # The following keys are omitted when unset. A site of the first release rejects unknown keys, and can therefore
    # still take part in every run that does not use them.

    schedule: Literal["cosine", "linear", "step"] | None = None
    """The learning rate schedule across rounds. Unset: a constant rate.

    ``cosine`` and ``linear`` go down to ``final_learning_rate`` by the end of the run; ``step`` multiplies by
    ``decay_factor`` every ``decay_rounds`` rounds.
    """

    warmup_rounds: NonNegativeInt | None = None
    """Number of rounds of linear learning rate warm-up; the schedule starts after them."""

    final_learning_rate: NonNegative | None = None
    """The learning rate that ``cosine`` and ``linear`` would reach one round after the last. Unset: 0."""

    decay_factor: PositiveShare | None = None
    """The factor by which ``step`` multiplies the learning rate. Unset: 0.1."""

    decay_rounds: PositiveInt | None = None
    """The interval between two decays of ``step``, in rounds. Unset: a third of the run."""

    max_gradient_norm: Positive | None = None
    """Clip each step's gradient to this L2 norm over all parameters."""

    class_weights: Literal["balanced"] | tuple[float, ...] | None = None
    """Weight of each class in the training loss, in the order of the model's outputs.

    ``balanced`` gives each class the same total weight: all examples / (number of classes × examples of the class),
    over all sites. They are counted before the first round; with ``[secagg]``, the centre learns only the totals.
    With ``[privacy]`` the weights must be listed, and only their ratios matter.
    """

    own_rate: bool | None = None
    """Whether an optimiser class of ``Task.from_datasets`` keeps its own default rate, which any schedule then scales.
    Unset: true for a custom task, unless ``learning_rate`` is set."""

    metrics: tuple[str, ...] | None = None
    """Internal: pooled metrics to compute in evaluations. Set ``evaluation.metrics`` instead."""

    personalisation: PersonalisationConfig | None = None
    """Internal: the copy of ``[personalisation]`` that sites receive."""

    def __post_init__(self) -> None:
        check_bounds(self, "training.")
        self._check_schedule()
        if isinstance(self.class_weights, tuple):
            for weight in self.class_weights:
                check_range("training.class_weights", weight, at_least=0)
            if not any(self.class_weights):
                raise ConfigError("training.class_weights gives no class a weight", hint='try "balanced"')

    def _check_schedule(self) -> None:
        schedules_by_key = {
            "final_learning_rate": ("cosine", "linear"),
            "decay_factor": ("step",),
            "decay_rounds": ("step",),
        }
        for key, schedules in schedules_by_key.items():
            if getattr(self, key) is not None and self.schedule not in schedules:
                raise ConfigError(
                    f"training.{key} is set, but the {self.schedule or 'constant'} schedule does not use it",
                    hint=f'schedule = "{schedules[0]}"',
                )

    def times(self, effort: float, num_examples: int) -> TrainingConfig:
        """Return a copy that trains ``effort`` times as many batches, at least one, spread evenly over epochs.

        Examples:
            >>> TrainingConfig(epochs=2, batch_size=10).times(0.25, 100).max_batches
            5
        """
        epoch_batches = num_batches(num_examples, self.batch_size, self.max_batches)
        wanted = max(1, round(effort * self.epochs * epoch_batches))
        epochs = math.ceil(wanted / epoch_batches)
        return dataclasses.replace(self, epochs=epochs, max_batches=math.ceil(wanted / epochs))

    def learning_rate_in(self, number: int, rounds: int) -> float:
        """Return the scheduled learning rate of a round.

        Args:
            number: The round number, from 1.
            rounds: The total number of rounds.

        Examples:
            >>> halving = TrainingConfig(learning_rate=0.8, schedule="step", decay_factor=0.5, decay_rounds=2)
            >>> [halving.learning_rate_in(number, 6) for number in range(1, 7)]
            [0.8, 0.8, 0.4, 0.4, 0.2, 0.2]
        """
        warmup, highest, lowest = self.warmup_rounds or 0, self.learning_rate, self.final_learning_rate or 0.0
        if number <= warmup:
            return highest * number / (warmup + 1)
        done, decay_span = number - 1 - warmup, max(1, rounds - warmup)
        if self.schedule == "step":
            factor = 0.1 if self.decay_factor is None else self.decay_factor
            times = done // (self.decay_rounds or math.ceil(rounds / 3))
            return max(highest * factor**times, LOWEST_RATE)
        left = 1.0
        if self.schedule == "cosine":
            left = (1 + math.cos(math.pi * done / decay_span)) / 2
        elif self.schedule == "linear":
            left = 1 - done / decay_span
        return lowest + (highest - lowest) * left if self.schedule else highest


def num_batches(num_examples: int, batch_size: int, at_most: int | None = None) -> int:
    """Return the number of batches per epoch; the last may be smaller."""
    total = math.ceil(num_examples / batch_size)
    return total if at_most is None else min(total, at_most)
