"""What a run promises about each record, in the same words to every site: what each of them makes its noise from."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
from typing import Any, Literal

from fl.config import check_range, to_dict
from fl.errors import ConfigError
from fl.privacy.cost import Cost, epsilon_of
from fl.privacy.grid import ALIGNED_RECORDS, Grid

Unit = Literal["record", "patient", "site"]
UNITS: tuple[Unit, ...] = ("record", "patient", "site")
"""Whose data can be hidden as a whole, from the least."""

Mode = Literal["distributed", "local", "central"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """The terms of a private run. A site computes all else from them itself."""

    epsilon: float
    """What the whole run may tell about one record."""

    delta: float
    """Probability that this does not hold."""

    answers: int
    """Most answers that hang on a record: rounds, and spare ones."""

    mode: Mode
    """``distributed``: the sites' noise hides a record together; ``local``: each site's alone does. No site takes
    ``central``."""

    clip: float
    """Length from which on a record's gradient counts as one."""

    limits: dict[str, Any]
    """The largest value of each metric that is told."""

    max_dropouts: int = 1
    """Sites that a sum may lose after keys were exchanged."""

    protects: Unit = "record"
    """Whose data is hidden as a whole."""

    turns: int | None = None
    """Into how many parts records, or sites, are divided, of which a round takes one; unset: each takes all."""

    def __post_init__(self) -> None:
        check_range("privacy.epsilon", self.epsilon, above=0, at_most=50)
        check_range("privacy.delta", self.delta, above=0, at_most=1e-3)
        check_range("privacy.answers", self.answers, at_least=1, at_most=200_000)
        check_range("privacy.clip", self.clip, at_least=1e-6, at_most=1e6)
        check_range("privacy.max_dropouts", self.max_dropouts, at_least=0)
        check_range("privacy.turns", self.turns, at_least=2, at_most=100_000)
        if self.limits and self.protects == "site":
            raise ConfigError("a site that is hidden as a whole tells no metrics beside its update")
        for name, limit in self.limits.items():
            if not isinstance(limit, int | float):
                raise ConfigError(f"privacy.metric_limits.{name} is {limit!r}, must be a number")
            check_range(f"privacy.metric_limits.{name}", limit, above=0, at_most=1e9)

    @property
    def cost(self) -> Cost:
        """What the run costs each record."""
        return _cost(self.epsilon, self.delta, self.answers)

    @property
    def metrics(self) -> tuple[str, ...]:
        """The metrics that are told, in the order in which they stand behind the parameters."""
        return tuple(sorted(self.limits))

    @property
    def digest(self) -> str:
        """A digest of the terms, in hexadecimal."""
        return hashlib.sha256(json.dumps(to_dict(self), sort_keys=True).encode()).hexdigest()

    @property
    def aligned(self) -> int:
        """How long a site's sum may be in one element."""
        return 1 if self.protects == "site" else ALIGNED_RECORDS

    def grid(self, elements: int, *, sites: int, noisy_sites: int = 1) -> Grid:
        """The integers of a round.

        Args:
            elements: Parameters and metrics.
            sites: Most sites in a sum.
            noisy_sites: How many sites' noise is in every sum for certain; it counts in the mode ``distributed`` only.

        Raises:
            ConfigError: If there are too many sites and parameters for them.
        """
        return Grid.of(
            sites=sites,
            elements=elements,
            noise_multiplier=self.cost.noise_multiplier,
            beta=self.cost.beta,
            noisy_sites=noisy_sites if self.mode == "distributed" else 1,
            aligned=self.aligned,
        )

    def turn(self, number: int) -> int:
        """Which part of the records a round takes."""
        return (number - 1) % (self.turns or 1)

    def in_words(self) -> str:
        """The promise, with all that belongs to it."""
        delta = f"{self.delta:g}".replace("e-0", "e-")
        return f"ε ≤ {self.epsilon:g} at δ = {delta} for each {self.protects}, {self.mode} noise"

    def epsilon_after(self, answers: int) -> float:
        """What so many answers tell about a record."""
        return epsilon_of(answers * self.cost.each, self.delta)


@functools.lru_cache(maxsize=64)
def _cost(epsilon: float, delta: float, answers: int) -> Cost:
    return Cost.of(epsilon, delta, answers)
