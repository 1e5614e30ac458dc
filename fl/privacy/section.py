"""What a run asks for: the ``[privacy]`` table of a run file, and the terms that it comes to."""

from __future__ import annotations

import dataclasses
import math

from fl.config import check_range
from fl.errors import ConfigError
from fl.privacy.terms import Mode, Terms, Unit


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PrivacySection:
    """The ``[privacy]`` table; a run file that has it trains with differential privacy."""

    epsilon: float
    """What the whole run may tell about one record: 1 is strong, 8 weak."""

    delta: float = 1e-5
    """Probability that this does not hold; below one over the number of records."""

    protects: Unit = "record"
    """Whose data is hidden as a whole: one example; all examples of one person at a site, as ``task.group`` tells
    them apart; or all that a site has, which takes hundreds of sites."""

    mode: Mode = "distributed"
    """Who adds the noise: with ``distributed`` the sites together, inside the masks of ``[secagg]``; with ``local``
    each site all of it, which trusts nobody and needs more records; with ``central`` the server, in simulations
    only."""

    clip: float = 0.5
    """Length from which on a record's gradient, or a site's update, counts as one; a shorter one counts less."""

    max_dropouts: int = 1
    """Sites that a round may lose between the exchange of keys and the sum; each makes all noise larger."""

    spare_rounds: int = 3
    """How often a round may be asked for twice within the budget, when an attempt fails."""

    metric_limits: dict[str, float] = dataclasses.field(default_factory=lambda: {"loss": 5.0, "accuracy": 1.0})
    """Largest value of each metric that is told, with noise; a record's larger one is cut."""

    rounds_each: int | None = None
    """In how many rounds at most a record, patient or site takes part; unset: in all."""

    question_epsilon: float | None = None
    """What one ``fl data describe`` or ``fl model evaluate`` may tell, besides; unset: 1, or a smaller ``epsilon``."""

    def __post_init__(self) -> None:
        check_range("privacy.epsilon", self.epsilon, above=0, at_most=50)
        check_range("privacy.delta", self.delta, above=0, at_most=1e-3)
        check_range("privacy.clip", self.clip, above=0)
        check_range("privacy.max_dropouts", self.max_dropouts, at_least=0)
        check_range("privacy.spare_rounds", self.spare_rounds, at_least=0, at_most=100_000)
        for name, limit in self.metric_limits.items():
            if isinstance(limit, bool) or not isinstance(limit, (int, float)):
                raise ConfigError(f"privacy.metric_limits.{name} is {limit!r}, must be a number")
            check_range(f"privacy.metric_limits.{name}", limit, above=0)
        check_range("privacy.rounds_each", self.rounds_each, at_least=1)
        check_range("privacy.question_epsilon", self.question_epsilon, above=0, at_most=50)

    def terms(self, rounds: int) -> Terms:
        """What sites are told of a run of so many rounds."""
        each, turns = min(rounds, self.rounds_each or rounds), None
        if each < rounds:
            turns = math.ceil(rounds / each)
            each = math.ceil(rounds / turns)
        # A site's update takes all that the site may move a sum; records for evaluation are others than those in it.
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
        )

    def question_terms(self, answers: int) -> Terms:
        """What sites are told of a run that only asks, so many times."""
        epsilon = float(self.question_epsilon or min(1.0, self.epsilon))
        return dataclasses.replace(self.terms(1), epsilon=epsilon, answers=answers, limits={})
