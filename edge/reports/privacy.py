"""Reports on the site's privacy ledgers, and carries out the owner's decisions about them, for ``fl site privacy``."""

from __future__ import annotations

from collections.abc import Mapping

from edge.home import Home
from edge.owner.egress import ledger_guard, ledgers, spending
from edge.owner.egress.log import read_head
from edge.reports.privacy_budget import BudgetSummary, budget_summary, dataset_budgets, has_logged_unprotected
from fl.config import check_range, unknown
from fl.config.names import printable
from fl.errors import ConfigError, FLError, RefusedError
from fl.policy.loader import Policy
from fl.privacy.cost import rho_of
from fl.privacy.ledger import Ledger, ledger_path, ledger_paths

MAX_EPSILON = 1e6
"""The largest total that an owner can state after a rollback."""

LOST_WORK = "work whose ledger entries were lost"


def ledger(home: Home, population: str = "") -> Ledger:
    """Return the ledger of a population, or of the site's common budget, with the owner's limit.

    Raises:
        ConfigError, RefusedError: If the policy is invalid.
    """
    return Policy.from_file(home.policy).privacy.ledger(ledger_path(home.secagg, population))


def populations(home: Home) -> list[str]:
    """Return the budgets that have a ledger or a dataset. The common budget is ``""``."""
    in_use = {*dataset_budgets(home).values()} or {""}
    return sorted({*ledger_paths(home.secagg), *in_use, *_rolled_back(home)})


def statement(home: Home, policy: Policy) -> list[str]:
    """Return one line for each budget that says which privacy bound holds, or why none does."""
    lines = []
    for population in populations(home):
        try:
            line = describe(budget_summary(home, population, policy))
        except RefusedError as err:
            line = f"no privacy bound holds: {err.message}"
        except (FLError, OSError):
            line = "unknown: this user cannot open the privacy ledger"
        lines.append(f"population {population}: {line}" if population else line)
    return lines


def describe(summary: BudgetSummary) -> str:
    """Return the privacy statement for a summary."""
    spent, budget = summary.epsilon, summary.budget
    if summary.why_unbounded:
        return f"no privacy bound holds: {summary.why_unbounded}"
    if not summary.needs_noise or summary.allows_any_code:
        exempt = "any custom code" if summary.needs_noise else "work without noise"
        limit = "without a limit" if budget is None else f"of {budget:g}"
        return f"{exempt} is accepted, and has no bound; private runs have spent ε = {spent:.2f} {limit}"
    unit = f"per {summary.protects} at δ = {summary.delta:g}"
    if budget is None:
        return f"noise in every run; ε = {spent:.2f} so far {unit}, without a limit"
    if spent > budget * (1 + 1e-9):
        return f"noise in every run; ε = {spent:.2f} so far {unit}, which exceeds the budget of {budget:g}"
    return f"noise in every run; ε at most {budget:g} over all runs {unit}, {spent:.2f} spent"


def rows(summary: BudgetSummary) -> list[tuple[str, str, str, str]]:
    """Return the rows of ``fl site privacy``."""
    found = [(printable(run.run), f"{run.answers:,}", f"{run.epsilon:.2f}", _minute(run.last)) for run in summary.runs]
    if summary.why_unbounded:
        found += [
            (printable(work.run), printable(work.reason), "no noise", f"since {_minute(work.time)}")
            for work in summary.unprotected
        ]
        return [*found, ("total", "", "no bound", "")]
    budget = summary.budget
    found.append(("total", "", f"{summary.epsilon:.2f}", "no limit" if budget is None else f"of {budget:g}"))
    found += [
        (run, "", "", f"protected a smaller unit than a {summary.protects}") for run in summary.runs_with_smaller_unit
    ]
    for epsilon, projected in summary.projected_epsilons.items():
        exceeds_budget = budget is not None and projected > budget * (1 + 1e-9)
        found.append((f"and a run of ε = {epsilon}", "", f"{projected:.2f}", "refused" if exceeds_budget else ""))
    return found


def begin(home: Home, population: str, name: str, because: str) -> None:
    """Start a fresh budget for new people. This also resolves a rollback that concerns only this budget.

    Raises:
        ConfigError: If the population is unknown, or as ``Ledger.begin``.
        StorageError: If writing fails.
    """
    known = _check_population(home, population)
    rollback = ledger_guard.rollback(home)
    concerned = known if rollback and rollback.is_unstated else _rolled_back(home) or known
    ledger(home, population).begin(name, because)
    if concerned == [population]:
        ledger_guard.resolve(home, because, concerned)


def recover(home: Home, because: str, spent: Mapping[str, float], *, only_private: bool = False) -> dict[str, float]:
    """Resolve a rollback: restore each budget's total, and log the owner's decision.

    Args:
        home: The state directory.
        because: The owner's explanation.
        spent: The total ε by population, according to the owner. It is raised to what the ledger, the egress log
            or the centre records.
        only_private: The owner's assurance that no work without noise was lost, if the egress log was lost too.

    Returns:
        The total ε of each budget that was restored.

    Raises:
        ConfigError: If there is no rollback, or a total is unknown or invalid. Nothing is changed then.
        StorageError: If writing fails; the command can be repeated.
    """
    rollback = ledger_guard.rollback(home)
    if rollback is None:
        raise ConfigError("this site has detected no rollback of a privacy ledger", hint="fl site privacy")
    if not because.strip():
        raise ConfigError("recovering a ledger needs a reason", hint=ledger_guard.RECOVER)
    for population, epsilon in spent.items():
        _check_population(home, population)
        check_range("--spent", epsilon, at_least=0, at_most=MAX_EPSILON)
    logged = _rolled_back(home)
    is_log_lost = rollback.is_behind and not logged
    concerned = populations(home) if is_log_lost or rollback.is_unstated else logged
    uncharged = {name for name, position in _positions(home).items() if not position["charges"]} - {*spent}
    stated = {*spent} if rollback.is_unstated else {*spent, *rollback.epsilons, *({*logged} & uncharged)}
    if missing := [name for name in concerned if name not in stated]:
        options = " ".join(f"--spent {name}=EPSILON" if name else "--spent EPSILON" for name in missing)
        if rollback.is_unstated:
            raise ConfigError("state the total ε that each budget has spent, or 0", hint=f"add {options}")
        raise ConfigError(
            "the egress log does not record how much budget was spent before the rollback",
            hint=f"put the newer ledger back, or state the total with {options}",
        )
    delta, totals = Policy.from_file(home.policy).privacy.delta, {}
    minimum_rho = _minimum_totals(home, rollback.known_rho)
    for population in sorted({*concerned, *spent, *minimum_rho}):
        total = max(spent.get(population, 0.0), rollback.epsilons.get(population, 0.0))
        restored = ledger(home, population)
        stated_rho = rho_of(total, delta) if total else 0.0
        restored.recover(max(stated_rho, minimum_rho.get(population, 0.0)), because)
        if (is_log_lost and not only_private) or has_logged_unprotected(home, population, restored.read().began):
            restored.note_unprotected("", LOST_WORK)
        totals[population] = restored.epsilon_spent()
    ledger_guard.resolve(home, because, totals)
    return totals


def _minimum_totals(home: Home, known_rho: Mapping[str, float]) -> dict[str, float]:
    """Return the least total of each budget, as ρ.

    The total of a population that the site no longer declares counts for each budget that has no history of its own,
    because the same people may now be declared under another name.
    """
    names = {population: spending.mark_name(population) for population in populations(home)}
    unclaimed_rho = sum(rho for name, rho in known_rho.items() if name not in names.values())
    totals = {}
    for population, name in names.items():
        if name in known_rho:
            totals[population] = known_rho[name]
        elif unclaimed_rho and not ledger_path(home.secagg, population).exists():
            totals[population] = unclaimed_rho
    return totals


def _positions(home: Home) -> Mapping[str, ledgers.Position]:
    return read_head(home.egress)[0].summary.ledgers


def _rolled_back(home: Home) -> list[str]:
    """The budgets whose ledger is behind the egress log."""
    return ledgers.behind(home.secagg, _positions(home))


def _check_population(home: Home, population: str) -> list[str]:
    """Refuse an unknown population, and return the known ones."""
    known = populations(home)
    if population in known:
        return known
    if not population:
        raise ConfigError("every dataset of this site has a population", hint=f"name one of: {', '.join(known)}")
    raise unknown("population", population, [name for name in known if name])


def _minute(time: str) -> str:
    return time[:16].replace("T", " ")
