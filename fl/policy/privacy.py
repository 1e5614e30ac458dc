"""A site owner's differential privacy limits (``[privacy]`` in ``policy.toml``)."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Annotated

from fl.config import unknown
from fl.config.bounds import Positive, Range, check_bounds
from fl.errors import ConfigError, RefusedError
from fl.privacy.cost import Cost, epsilon_of
from fl.privacy.ledger import Ledger, unit_cost_factor
from fl.privacy.terms import UNITS, Unit

MODES = ("distributed", "local")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyPolicy:
    """The ``[privacy]`` table: this site's differential privacy requirements and budget."""

    required: bool = False
    """Whether the site refuses runs without differential privacy; ``secagg.privacy_required`` is an alias."""

    epsilon: Positive | None = None
    """The total privacy budget over all runs. The site refuses requests that would exceed it. If unset, spending is
    recorded but not limited."""

    allow_unprotected: bool = False
    """Whether a site that sets ``epsilon`` or ``epsilon_per_run`` accepts work without noise.
    After such work, no privacy bound holds for the dataset."""

    epsilon_per_run: Positive | None = None
    """The largest ε of a single run; no limit if unset."""

    delta: Annotated[float, Range(above=0, at_most=1e-3)] = 1e-5
    """The δ at which these limits are evaluated, regardless of the δ in a run file."""

    modes: tuple[str, ...] = MODES
    """The allowed values of a run file's ``privacy.mode``."""

    protects: Unit = "record"
    """The smallest privacy unit that a private run may use, and the unit of the budget."""

    group: str | None = None
    """The ``task.group`` that a patient-level run must use, such as ``"patient_id"``. If unset, the run file alone
    defines which records belong to one person."""

    def __post_init__(self) -> None:
        check_bounds(self, "privacy.")
        if self.required and self.allow_unprotected:
            raise ConfigError(
                "privacy.required and privacy.allow_unprotected are both true",
                hint="remove one of them",
                code="conflict",
                key="privacy.required",
            )
        for mode in self.modes:
            if mode not in MODES:
                raise unknown("value of privacy.modes", mode, MODES)

    def ledger(self, path: Path) -> Ledger:
        """Open the site's ledger with the owner's budget."""
        return Ledger(path, epsilon=self.epsilon, delta=self.delta, unit=self.protects)

    @property
    def has_budget(self) -> bool:
        """Whether the owner limits ε, in total or per run."""
        return self.epsilon is not None or self.epsilon_per_run is not None

    @property
    def needs_noise(self) -> bool:
        """Whether the site refuses work without differential privacy."""
        return self.required or (self.has_budget and not self.allow_unprotected)

    def check_non_private(self) -> None:
        """Refuse work without differential privacy, if the owner requires it or has set a budget.

        Raises:
            RefusedError: Naming the key.
        """
        fix = "add the table to the run file"
        self._require(not self.required, "required = true", "the run has no [privacy]", fix)
        key = "epsilon_per_run" if self.epsilon is None else "epsilon"
        self._require(
            not self.needs_noise,
            f"{key} = {getattr(self, key)} without privacy.allow_unprotected",
            "the run has no [privacy]",
            fix,
        )

    def check(self, cost: Cost, mode: str, protects: Unit = "record", group: str | None = None) -> None:
        """Refuse a run whose privacy settings violate this policy.

        Args:
            cost: The cost of the whole run.
            mode: The run's ``privacy.mode``.
            protects: The run's privacy unit.
            group: The run's ``task.group``.

        Raises:
            RefusedError: With the policy key, its value, and the requested value.
        """
        self._require(
            mode in self.modes, f"modes = {list(self.modes)}", f"the run asks for {mode}", "change privacy.mode"
        )
        self._require(
            UNITS.index(protects) >= UNITS.index(self.protects),
            f'protects = "{self.protects}"',
            f"the run protects a {protects}",
            "change privacy.protects",
        )
        self._require(
            protects != "patient" or self.group in (None, group),
            f'group = "{self.group}"',
            "the run identifies patients differently",
            "change task.group",
        )
        run_epsilon = epsilon_of(cost.rho * unit_cost_factor(protects, self.protects), self.delta)
        limit = self.epsilon_per_run
        self._require(
            limit is None or run_epsilon <= limit * (1 + 1e-9),
            f"epsilon_per_run = {limit}",
            f"the run needs {run_epsilon:.2f} at delta = {self.delta:g}",
            "lower privacy.epsilon",
        )

    def _require(self, condition: bool, setting: str, requested: str, fix: str) -> None:
        if not condition:
            key = f"privacy.{setting.partition(' = ')[0]}"
            raise RefusedError(
                f"the site's policy has privacy.{setting}; {requested}",
                hint=f"{fix}, or ask the owner",
                code="policy",
                key=key,
            )

    def describe(self, *, needs_noise: bool) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        limits = [] if self.epsilon is None else [f"ε = {self.epsilon:g} in total"]
        limits += [] if self.epsilon_per_run is None else [f"ε = {self.epsilon_per_run:g} per run"]
        budget = f"private runs may spend {' and '.join(limits)}, per {self.protects}" if limits else "no budget"
        return [("differential privacy", f"{'required' if needs_noise else 'not required'}; {budget}")]
