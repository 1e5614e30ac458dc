"""Summarises one of the site's privacy budgets, from its ledger, the egress log and the policy."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from edge.home import Home
from edge.owner import datasets
from edge.owner.egress import ledger_guard, unprotected_datasets
from fl.config.names import printable
from fl.errors import InputError
from fl.policy.loader import Policy
from fl.privacy.cost import attack_tpr_percent, epsilon_of, rho_of
from fl.privacy.ledger import UnprotectedWork, ledger_path, unit_cost_factor
from fl.privacy.terms import UNITS

HYPOTHETICAL_EPSILONS = (1.0, 2.0, 4.0)
"""The ε values of hypothetical further runs, for which the resulting total is shown."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunCost:
    """The budget that one run has spent, with the ISO times of its first and last answer."""

    run: str
    protects: str
    answers: int
    rho: float
    epsilon: float
    first: str
    last: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BudgetSummary:
    """The spending of one budget. Its ε bounds what left the site only if ``why_unbounded`` is empty."""

    population: str
    why_unbounded: str
    unprotected: Sequence[UnprotectedWork]
    needs_noise: bool
    allows_any_code: bool
    data: str
    epsilon: float
    delta: float
    rho: float
    protects: str
    runs_with_smaller_unit: Sequence[str] = dataclasses.field(metadata={"json": "hid_less"})
    budget: float | None
    attack_tpr_percent: float = dataclasses.field(metadata={"json": "found_of_100"})
    runs: Sequence[RunCost]
    projected_epsilons: Mapping[str, float] = dataclasses.field(metadata={"json": "after_another"})
    """The total after one more run, by that run's ε."""


def budget_summary(home: Home, population: str = "", owner_policy: Policy | None = None) -> BudgetSummary:
    """Read a population's budget.

    Raises:
        RefusedError: If the ledger is incomplete or damaged.
        ConfigError: If the policy is invalid.
    """
    owner_policy = owner_policy or Policy.from_file(home.policy)
    policy = owner_policy.privacy
    if owner_policy.secagg.privacy_required:
        policy = dataclasses.replace(policy, required=True, allow_unprotected=False)
    state = policy.ledger(ledger_path(home.secagg, population)).read()
    rho, why_unbounded = state.rho_of(policy.protects), ""
    if rollback := ledger_guard.rollback(home):
        why_unbounded = f"{rollback.message}; run {rollback.command}"
    elif state.unprotected:
        first = state.unprotected[0]
        why_unbounded = f"results left without noise, first on {first.time[:10]} ({printable(first.reason)})"
    elif has_logged_unprotected(home, population, state.began):
        why_unbounded = "the egress log has replies without noise, or from custom code whose noise is not verified"
    return BudgetSummary(
        population=population,
        why_unbounded=why_unbounded,
        unprotected=list(state.unprotected),
        needs_noise=policy.needs_noise,
        allows_any_code=owner_policy.apps.allows_any_code,
        data=state.data,
        epsilon=epsilon_of(rho, policy.delta),
        delta=policy.delta,
        rho=rho,
        protects=policy.protects,
        runs_with_smaller_unit=[
            run.run for run in state.runs.values() if run.protects in UNITS[: UNITS.index(policy.protects)]
        ],
        budget=policy.epsilon,
        attack_tpr_percent=100.0 if why_unbounded else attack_tpr_percent(rho),
        runs=[
            RunCost(
                run=run.run,
                protects=run.protects,
                answers=run.answers,
                rho=run.rho,
                epsilon=epsilon_of(run.rho * unit_cost_factor(run.protects, policy.protects), policy.delta),
                first=run.first,
                last=run.last,
            )
            for run in state.runs.values()
        ],
        projected_epsilons={
            f"{epsilon:g}": epsilon_of(rho + rho_of(epsilon, policy.delta), policy.delta)
            for epsilon in HYPOTHETICAL_EPSILONS
        },
    )


def has_logged_unprotected(home: Home, population: str, since: str) -> bool:
    """Whether the egress log has a reply without noise that may belong to a budget, at or after an ISO time."""
    budgets = dataset_budgets(home)
    return any(
        budgets.get(name, population) == population and time[:19] >= since[:19]
        for name, time in unprotected_datasets(home).items()
    )


def dataset_budgets(home: Home) -> dict[str, str]:
    """The budget of each declared dataset."""
    try:
        return {name: dataset.access().budget for name, dataset in datasets.load(home).items()}
    except InputError:  # the ledgers are worth showing anyway, and fl site dataset check reports the error
        return {}
