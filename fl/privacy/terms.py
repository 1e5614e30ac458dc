"""The privacy parameters of a run, which the server sends to every site and from which each derives its noise."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
from typing import Annotated, Any, Literal

from fl.config import check_range, to_dict
from fl.config.bounds import NonNegativeInt, Range, check_bounds
from fl.errors import ConfigError
from fl.metrics.risk_scores import MAX_BINS, divisors
from fl.privacy.cost import Cost, epsilon_of
from fl.privacy.quantisation import ALIGNED_RECORDS, Quantisation

Unit = Literal["record", "patient", "site"]
UNITS: tuple[Unit, ...] = ("record", "patient", "site")
"""The privacy units, from smallest to largest."""

Mode = Literal["distributed", "local", "central"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """The parameters of a private run. Each site derives its noise and its cost from them itself."""

    epsilon: Annotated[float, Range(above=0, at_most=50)]
    """ε of the whole run."""

    delta: Annotated[float, Range(above=0, at_most=1e-3)]
    """δ of the whole run."""

    answers: Annotated[int, Range(at_least=1, at_most=200_000)]
    """Maximum number of answers that depend on one record: its rounds plus the spare rounds."""

    mode: Mode
    """``distributed``: the sites' noise is sufficient in sum; ``local``: each site's noise is sufficient alone. Sites
    refuse ``central``."""

    clip: Annotated[float, Range(at_least=1e-6, at_most=1e6)]
    """The L2 norm to which each record's gradient is clipped."""

    limits: dict[str, Any]
    """The clipping limit of each reported metric."""

    max_dropouts: NonNegativeInt = 1
    """How many sites may drop out after the key exchange."""

    protects: Unit = "record"
    """The privacy unit."""

    turns: Annotated[int | None, Range(at_least=2, at_most=100_000)] = None
    """The number of partitions of the records or sites, of which each round uses one; unset if it uses all."""

    # The following keys are omitted when unset. The terms are part of digests that sites store, which must not change.

    class_weights: tuple[float, ...] | None = None
    """The weight of each class. A record's clipped gradient is multiplied by its weight over the largest weight."""

    score_bins: Annotated[int | None, Range(at_least=2, at_most=MAX_BINS)] = None
    """The number of bins per class in the histogram of evaluation scores; see ``fl.metrics.risk_scores``."""

    squared_norm: Annotated[int | None, Range(at_least=2, at_most=4)] = None
    """See ``Cost.squared_norm``. It only adds noise."""

    def __post_init__(self) -> None:
        check_bounds(self, "privacy.")
        if self.class_weights is not None:
            for weight in self.class_weights:
                check_range("training.class_weights", weight, at_least=0)
            if not any(self.class_weights):
                raise ConfigError("training.class_weights gives no class a weight")
        if self.metric_elements and self.protects == "site":
            raise ConfigError("a run with site-level privacy cannot report metrics with its updates")
        for name, limit in self.limits.items():
            if not isinstance(limit, int | float):
                raise ConfigError(f"privacy.metric_limits.{name} is {limit!r}, must be a number")
            check_range(f"privacy.metric_limits.{name}", limit, above=0, at_most=1e9)

    @property
    def cost(self) -> Cost:
        """The run's privacy cost per record."""
        return _cost(self.epsilon, self.delta, self.answers, self.squared_norm or 1)

    @property
    def metrics(self) -> tuple[str, ...]:
        """The reported metrics, in the order in which they follow the parameters in a vector."""
        return tuple(sorted(self.limits))

    @property
    def metric_elements(self) -> int:
        """The number of elements after the parameters: the metrics, then the score histograms of both classes."""
        return len(self.limits) + 2 * (self.score_bins or 0)

    @property
    def metric_divisor(self) -> float:
        """The divisor of a record's metrics; see ``fl.metrics.risk_scores.divisors``."""
        return divisors(len(self.limits), self.score_bins)[0]

    @property
    def histogram_divisor(self) -> float:
        """The divisor of a record's entry in the score histogram."""
        return divisors(len(self.limits), self.score_bins)[1]

    @property
    def digest(self) -> str:
        """A digest of the terms, in hexadecimal."""
        return hashlib.sha256(json.dumps(to_dict(self), sort_keys=True).encode()).hexdigest()

    @property
    def aligned(self) -> int:
        """The largest absolute value of one element of a site's sum."""
        return 1 if self.protects == "site" else ALIGNED_RECORDS

    def grid(self, elements: int, *, sites: int, noisy_sites: int = 1) -> Quantisation:
        """Return the quantisation of a round.

        Args:
            elements: Parameters and metrics.
            sites: Maximum number of sites in a sum.
            noisy_sites: The number of sites whose noise is guaranteed to be in the sum; only for mode ``distributed``.

        Raises:
            ConfigError: If there are too many sites and parameters to quantise.
        """
        return Quantisation.of(
            sites=sites,
            elements=elements,
            noise_multiplier=self.cost.noise_multiplier,
            beta=self.cost.beta,
            noisy_sites=noisy_sites if self.mode == "distributed" else 1,
            aligned=self.aligned,
        )

    def turn(self, number: int) -> int:
        """Return the partition of the records that round ``number`` uses."""
        return (number - 1) % (self.turns or 1)

    def in_words(self) -> str:
        """Describe the guarantee: ε, δ, privacy unit and mode."""
        delta = f"{self.delta:g}".replace("e-0", "e-")
        return f"ε ≤ {self.epsilon:g} at δ = {delta} for each {self.protects}, {self.mode} noise"

    def epsilon_after(self, answers: int) -> float:
        """Return the ε spent after this many answers."""
        return epsilon_of(answers * self.cost.each, self.delta)


@functools.lru_cache(maxsize=64)
def _cost(epsilon: float, delta: float, answers: int, squared_norm: int) -> Cost:
    return dataclasses.replace(Cost.of(epsilon, delta, answers), squared_norm=squared_norm)
