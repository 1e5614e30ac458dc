"""Summarises the site's privacy ledger for ``fl site privacy``."""

from __future__ import annotations

from typing import Any

from edge.home import Home
from edge.policy import Policy
from fl.privacy.cost import attack_tpr_percent, epsilon_of, rho_of
from fl.privacy.ledger import FILE, Ledger, LedgerState, unit_cost_factor
from fl.privacy.terms import UNITS

HYPOTHETICAL_EPSILONS = (1.0, 2.0, 4.0)
"""The ε values of hypothetical further runs, for which the resulting total is shown."""


def ledger(home: Home) -> Ledger:
    """Return the site's privacy ledger, with the owner's budget.

    Raises:
        ConfigError, RefusedError: If the policy is invalid.
    """
    return Policy.from_file(home.policy).privacy.ledger(home.secagg / FILE)


def facts(home: Home) -> dict[str, Any]:
    """Return the privacy budget spent per run and in total, and the total after one more run.

    Raises:
        RefusedError: If the ledger is incomplete or damaged.
        ConfigError: If the policy is invalid.
    """
    policy = Policy.from_file(home.policy).privacy
    state = policy.ledger(home.secagg / FILE).read() if home.secagg.is_dir() else LedgerState()
    rho = state.rho_of(policy.protects)
    return {
        "data": state.data,
        "epsilon": epsilon_of(rho, policy.delta),
        "delta": policy.delta,
        "rho": rho,
        "protects": policy.protects,
        "hid_less": [run.run for run in state.runs.values() if run.protects in UNITS[: UNITS.index(policy.protects)]],
        "budget": policy.epsilon,
        "found_of_100": attack_tpr_percent(rho),
        "runs": [
            {
                "run": run.run,
                "protects": run.protects,
                "answers": run.answers,
                "rho": run.rho,
                "epsilon": epsilon_of(run.rho * unit_cost_factor(run.protects, policy.protects), policy.delta),
                "first": run.first,
                "last": run.last,
            }
            for run in state.runs.values()
        ],
        "after_another": {
            f"{epsilon:g}": epsilon_of(rho + rho_of(epsilon, policy.delta), policy.delta)
            for epsilon in HYPOTHETICAL_EPSILONS
        },
    }


def rows(summary: dict[str, Any]) -> list[tuple[str, str, str, str]]:
    """Return the rows of ``fl site privacy``."""
    found = [
        (run["run"], f"{run['answers']:,}", f"{run['epsilon']:.2f}", run["last"][:16].replace("T", " "))
        for run in summary["runs"]
    ]
    budget = summary["budget"]
    found.append(("total", "", f"{summary['epsilon']:.2f}", "no limit" if budget is None else f"of {budget:g}"))
    found += [(run, "", "", f"protected a smaller unit than a {summary['protects']}") for run in summary["hid_less"]]
    for epsilon, projected in summary["after_another"].items():
        exceeds_budget = budget is not None and projected > budget * (1 + 1e-9)
        found.append((f"and a run of ε = {epsilon}", "", f"{projected:.2f}", "refused" if exceeds_budget else ""))
    return found
