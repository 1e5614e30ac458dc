"""The ``[privacy]`` table of a run file, and its conversion to the ``Terms`` that the server sends to sites."""

from __future__ import annotations

import dataclasses
import math
from typing import Annotated, Literal

from fl.config import check_range
from fl.config.bounds import NonNegativeInt, Positive, PositiveInt, Range, check_bounds
from fl.errors import ConfigError
from fl.metrics import CLIPPED_LOSS, loss_name
from fl.privacy import overlap
from fl.privacy.terms import Mode, Terms, Unit


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PrivacySection:
    """The ``[privacy]`` table; a run file that has it trains with differential privacy."""

    epsilon: Annotated[float, Range(above=0, at_most=50)]
    """The privacy budget ε of the whole run: 1 is strong, 8 is weak."""

    delta: Annotated[float, Range(above=0, at_most=1e-3)] = 1e-5
    """The δ of the (ε, δ) guarantee; choose it below 1 / (number of records)."""

    protects: Unit = "record"
    """The privacy unit: one example; all examples of one person at a site, identified by ``task.group``; or all data
    of a site, which needs hundreds of sites."""

    mode: Mode = "distributed"
    """Who adds the noise. ``distributed``: the sites together, under the masks of ``[secagg]``. ``local``: each site
    adds all of it, which needs no trust but more records. ``central``: the centre, in simulations only."""

    clip: Positive = 0.5
    """The L2 norm to which each record's gradient, or each site's update, is clipped. The result is divided by it.

    Without ``[strategy]`` and ``training.learning_rate``, the default is 1 for a linear model and 4 for any other.
    """

    max_dropouts: NonNegativeInt = 1
    """How many sites may drop out between the key exchange and the sum; each one increases the noise."""

    spare_rounds: Annotated[int, Range(at_least=0, at_most=100_000)] = 3
    """How many failed attempts at a round the budget allows to be repeated."""

    metric_limits: dict[str, float] = dataclasses.field(default_factory=lambda: {CLIPPED_LOSS: 5.0, "accuracy": 1.0})
    """The metrics that are reported with noise, and the value to which each record's contribution is clipped.

    ``loss`` is read as ``clipped_loss``, which is the only default for tabular regression.
    """

    rounds_each: PositiveInt | None = None
    """Maximum number of rounds in which a record, patient or site takes part; all rounds if unset."""

    question_epsilon: Annotated[float | None, Range(above=0, at_most=50)] = None
    """The additional ε of one ``fl data describe`` or ``fl model evaluate``; if unset, 1 or a smaller ``epsilon``."""

    sets_may_overlap: bool | Literal["auto"] | None = None
    """Plan and charge for a record that is in both the training set and the evaluation set, with 1.41 times the noise.
    ``"auto"`` does so if the task has two readers and no ``source_rows``, so that sites cannot check the sets.
    Unset: ``"auto"``."""

    def __post_init__(self) -> None:
        check_bounds(self, "privacy.")
        if self.sets_may_overlap is True and self.protects != "record":
            raise ConfigError(
                f'privacy.sets_may_overlap applies to records, but privacy.protects is "{self.protects}"',
                hint="leave it out",
                code="conflict",
                key="privacy.sets_may_overlap",
            )
        if self.sets_may_overlap is True and self.rounds_each:
            raise ConfigError(
                "privacy.rounds_each needs the same sets in every round, but the task's sets may overlap",
                hint="leave rounds_each out; or set privacy.sets_may_overlap = false if they are fixed and disjoint",
                code="conflict",
                key="privacy.rounds_each",
            )
        for name, limit in self.metric_limits.items():
            if isinstance(limit, bool) or not isinstance(limit, (int, float)):
                raise ConfigError(f"privacy.metric_limits.{name} is {limit!r}, must be a number")
            check_range(f"privacy.metric_limits.{name}", limit, above=0)

    @property
    def reports_clipped_loss(self) -> bool:
        """Whether the sites report ``clipped_loss`` in place of ``loss``."""
        return self.protects != "site" and loss_name(self.metric_limits) == CLIPPED_LOSS

    def terms(self, rounds: int) -> Terms:
        """Return the terms of a training run with this many rounds."""
        each, turns = min(rounds, self.rounds_each or rounds), None
        if each < rounds:
            turns = math.ceil(rounds / each)
            each = math.ceil(rounds / turns)
        # At site level the update uses the whole sensitivity, which leaves none for metrics.
        limits = {} if self.protects == "site" else self.metric_limits
        return Terms(
            epsilon=float(self.epsilon),
            delta=float(self.delta),
            answers=each + self.spare_rounds,
            mode=self.mode,
            clip=float(self.clip),
            limits={name: float(limit) for name, limit in limits.items()},
            max_dropouts=self.max_dropouts,
            protects=self.protects,
            turns=turns,
            squared_norm=overlap.IN_A_ROUND if self.sets_may_overlap else None,
        )

    def query_terms(self, answers: int, *, reads_both_sets: bool = False) -> Terms:
        """Return the terms of a query run with this many answers."""
        epsilon = float(self.question_epsilon or min(1.0, self.epsilon))
        squared_norm = overlap.IN_STATISTICS if self.sets_may_overlap and reads_both_sets else None
        return dataclasses.replace(
            self.terms(1), epsilon=epsilon, answers=answers, limits={}, squared_norm=squared_norm
        )
