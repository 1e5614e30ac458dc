"""Fault injection (``[faults]``) for ``SimulatedWorld``: seeded dropouts, crashes, stragglers and timing jitter."""

from __future__ import annotations

import dataclasses
from typing import Annotated, ClassVar

from fl import seeding
from fl.config.bounds import Range, Share, check_bounds


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FaultConfig:
    """The ``[faults]`` table: dropouts, crashes and stragglers during training."""

    TABLE: ClassVar[str] = "faults"

    dropout: Share = 0.0
    """Probability that a selected site never replies."""

    crash: Share = 0.0
    """Probability that a site's training fails and it replies with an error."""

    straggler_share: Share = 0.0
    """Share of the sites that are stragglers in every round."""

    straggler_factor: Annotated[float, Range(at_least=1)] = 5.0
    """Factor by which a straggler's training takes longer."""

    jitter: Share = 0.0
    """Variation of the training time between rounds: 0.2 means up to 20 % shorter or longer."""

    def __post_init__(self) -> None:
        check_bounds(self, "faults.")


@dataclasses.dataclass(frozen=True, slots=True)
class SampledFaults:
    """The faults of one site in one attempt at a round."""

    silent: bool = False
    crashes: bool = False
    slowdown: float = 1.0


def sample_faults(config: FaultConfig, seed: int, site: str, round: int, attempt: int) -> SampledFaults:
    """Sample a site's faults, deterministically from the arguments."""
    if config == FaultConfig():
        return SampledFaults()

    def happens(chance: float, *purpose: str | int) -> bool:
        return chance > 0 and seeding.derive(seed, *purpose) / 2.0**63 < chance

    slowdown = config.straggler_factor if happens(config.straggler_share, "straggler", site) else 1.0
    if config.jitter:
        slowdown *= 1 + config.jitter * (2 * seeding.derive(seed, "jitter", site, round, attempt) / 2.0**63 - 1)
    return SampledFaults(
        silent=happens(config.dropout, "dropout", site, round, attempt),
        crashes=happens(config.crash, "crash", site, round, attempt),
        slowdown=slowdown,
    )
