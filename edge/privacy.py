"""What runs have learned about one record of this site: its ledger, for the owner to read."""

from __future__ import annotations

from typing import Any

from edge.home import Home
from edge.policy import Policy
from fl.privacy.cost import epsilon_of, found_of_100, rho_of
from fl.privacy.ledger import FILE, Book, Ledger, price
from fl.privacy.terms import UNITS

WOULD_BE = (1.0, 2.0, 4.0)
"""Runs of which it is said what they would make of the sum."""


def ledger(home: Home) -> Ledger:
    """The site's ledger, with its owner's budget.

    Raises:
        ConfigError, RefusedError: If the policy cannot be used.
    """
    return Policy.from_file(home.policy).privacy.ledger(home.secagg / FILE)


def facts(home: Home) -> dict[str, Any]:
    """What was paid, and what more would come to.

    Raises:
        RefusedError: If the ledger is not whole.
        ConfigError: If the policy cannot be used.
    """
    policy = Policy.from_file(home.policy).privacy
    book = policy.ledger(home.secagg / FILE).read() if home.secagg.is_dir() else Book()
    rho = book.rho_of(policy.protects)
    return {
        "data": book.data,
        "epsilon": epsilon_of(rho, policy.delta),
        "delta": policy.delta,
        "rho": rho,
        "protects": policy.protects,
        "hid_less": [run.run for run in book.runs.values() if run.protects in UNITS[: UNITS.index(policy.protects)]],
        "budget": policy.epsilon,
        "found_of_100": found_of_100(rho),
        "runs": [
            {
                "run": run.run,
                "protects": run.protects,
                "answers": run.answers,
                "rho": run.rho,
                "epsilon": epsilon_of(run.rho * price(run.protects, policy.protects), policy.delta),
                "first": run.first,
                "last": run.last,
            }
            for run in book.runs.values()
        ],
        "after_another": {
            f"{epsilon:g}": epsilon_of(rho + rho_of(epsilon, policy.delta), policy.delta) for epsilon in WOULD_BE
        },
    }


def rows(said: dict[str, Any]) -> list[tuple[str, str, str, str]]:
    """The lines of ``fl site privacy``."""
    found = [
        (run["run"], f"{run['answers']:,}", f"{run['epsilon']:.2f}", run["last"][:16].replace("T", " "))
        for run in said["runs"]
    ]
    budget = said["budget"]
    found.append(("together", "", f"{said['epsilon']:.2f}", "no limit" if budget is None else f"of {budget:g}"))
    found += [(run, "", "", f"hid less than a {said['protects']}") for run in said["hid_less"]]
    for epsilon, would_be in said["after_another"].items():
        is_too_much = budget is not None and would_be > budget * (1 + 1e-9)
        found.append((f"and a run of ε = {epsilon}", "", f"{would_be:.2f}", "refused" if is_too_much else ""))
    return found
