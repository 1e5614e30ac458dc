"""The spent privacy budgets as marks, so that the centre can return them to a site that has lost its ledgers.

A budget's mark is named by a digest of its population. Its counter is the number of charges in all ledgers, so that the
centre keeps the latest total, which is lower after ``fl site privacy new``. Its value is the total ρ, as a double.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Mapping
from pathlib import Path

from edge.home import Home
from edge.owner.egress.state import Summary
from fl.errors import FLError
from fl.link import marks
from fl.policy import reloading
from fl.policy.privacy import PrivacyPolicy
from fl.privacy.cost import epsilon_of
from fl.privacy.ledger import Ledger, ledger_path, ledger_paths

_LETTERS = str.maketrans("0123456789", "ghijklmnop")


def mark_name(budget: str) -> str:
    """Return the name of a budget's mark, which may have no digits."""
    return marks.SPENT + hashlib.sha256(budget.encode()).hexdigest()[:16].translate(_LETTERS)


def for_centre(home: Home, summary: Summary) -> dict[str, str]:
    """Return the mark of each budget that has been charged, unless the ledgers are in doubt."""
    found = {}
    for budget, position in () if summary.rollback else summary.ledgers.items():
        if not position["charges"]:
            continue
        with contextlib.suppress(FLError, OSError):  # a damaged ledger supports no total
            rho = _rho_at(ledger_path(home.secagg, budget), _privacy(home).protects, position["check"])
            found[mark_name(budget)] = marks.encode_total(summary.charges, rho)
    return found


def recorded_rho(home: Home, budget: str) -> float:
    """Return the total that a budget's ledger records; 0 if it is damaged."""
    try:
        return Ledger(ledger_path(home.secagg, budget)).totals().rho_of(_privacy(home).protects)
    except FLError:
        return 0.0


def unrecorded(home: Home, known_rho: Mapping[str, float]) -> dict[str, float]:
    """Return those of the known totals that are above their ledger's."""
    recorded = {mark_name(budget): recorded_rho(home, budget) for budget in ledger_paths(home.secagg)}
    return {name: rho for name, rho in known_rho.items() if rho > recorded.get(name, 0.0) * (1 + 1e-9)}


def describe(home: Home, known_rho: Mapping[str, float]) -> str:
    """Name the known totals as ε, at the owner's δ."""
    delta = _privacy(home).delta
    return " and ".join(f"ε = {epsilon_of(rho, delta):.2f}" for rho in sorted(known_rho.values()))


def _privacy(home: Home) -> PrivacyPolicy:
    try:
        return reloading.current(home.policy).privacy
    except FLError:  # the default unit gives the highest total
        return PrivacyPolicy()


@functools.lru_cache(maxsize=marks.MAX_MARKS)
def _rho_at(path: Path, unit: str, _check: str) -> float:
    """Read a ledger's total; the checksum of its logged position invalidates the cache."""
    return Ledger(path).totals().rho_of(unit)
