"""The differential privacy of a model: that of its own run, composed with that of every run that it continues.

zCDP costs add up, so a model's ρ is the sum over its ancestors, and its ε follows from that sum at its own run's δ.
The sum assumes that the same records were in all runs, because the centre cannot tell.
"""

from __future__ import annotations

import dataclasses

from fl.privacy.cost import epsilon_of, rho_of
from fl.privacy.ledger import unit_cost_factor
from fl.privacy.terms import UNITS, Unit
from fl.system.text import counted

WITHOUT_NOISE = "an ancestor was trained without noise, or its privacy loss is not recorded"
SIMULATED = "an ancestor was simulated, so its noise can be computed from its seed"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Guarantee:
    """What holds for a model of a private run."""

    rho: float = 0.0
    """The zCDP cost of the model and all its ancestors, for each unit that it ``protects``."""
    delta: float
    protects: Unit
    """The smallest privacy unit of those runs."""
    ancestors: int = 0
    """The number of earlier runs that ``rho`` covers."""
    has_outside_weights: bool = False
    """Whether the first of those runs started from pretrained weights, whose training is not covered."""
    is_simulated: bool = False
    obstacle: str = ""
    """Why the model has no ε; empty if it has one."""

    @property
    def epsilon(self) -> float | None:
        """The model's ε at ``delta``; ``None`` if there is an ``obstacle``."""
        return None if self.obstacle else round(epsilon_of(self.rho, self.delta), 6)

    @property
    def is_inherited(self) -> bool:
        """Whether the model continues that of another run, so that its own run's ε does not hold for it."""
        return bool(self.ancestors or self.obstacle)

    def continuing(self, parent: Guarantee | None) -> Guarantee:
        """Return the guarantee of an untrained model that starts from another run's; ``None`` if that has none."""
        if parent is None or parent.obstacle:
            return dataclasses.replace(self, obstacle=parent.obstacle if parent else WITHOUT_NOISE)
        if parent.is_simulated and not self.is_simulated:
            return dataclasses.replace(self, obstacle=SIMULATED)
        unit = min(self.protects, parent.protects, key=UNITS.index)
        return dataclasses.replace(
            self,
            rho=parent.rho * unit_cost_factor(parent.protects, unit),
            protects=unit,
            ancestors=parent.ancestors + 1,
            has_outside_weights=parent.has_outside_weights,
        )

    def after(self, rho: float, protects: str) -> Guarantee:
        """Return the guarantee after training that cost ``rho`` for each unit that its run ``protects``."""
        return dataclasses.replace(self, rho=self.rho + rho * unit_cost_factor(protects, self.protects))

    def after_epsilon(self, epsilon: float, protects: str) -> Guarantee:
        """Like ``after``, for the ε that the run has spent."""
        return self.after(rho_of(epsilon, self.delta) if epsilon else 0.0, protects)

    def in_words(self) -> str:
        """State the ε of a model with ancestors, or why it has none."""
        if self.obstacle:
            return f"no ε, because {self.obstacle}"
        delta = f"{self.delta:g}".replace("e-0", "e-")
        earlier = counted(self.ancestors, "earlier run")
        return f"ε = {self.epsilon:.2f} at δ = {delta} for each {self.protects}, including {earlier}"
