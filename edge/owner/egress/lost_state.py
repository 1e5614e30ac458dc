"""Makes a site wait for its owner after a restore, or after it has joined again without its state.

Such a site cannot know what its owner revoked, or what it sent, in the time that it has lost. One entry of the egress
log therefore starts two waits, which ``ledger_guard`` enforces:

* All work waits until the owner confirms (``acceptance``). That includes new runs, because only the centre says
  when a run began.
* Private work waits until the owner has stated the spent budgets, as after any rollback of a ledger.
"""

from __future__ import annotations

from collections.abc import Mapping

from edge.home import Home
from edge.owner.egress import spending
from edge.owner.egress.log import open_log, read_head, segments

CONFIRM = "fl site confirm"
STATE_BUDGET = f"{CONFIRM} --spent [POPULATION=]EPSILON"
REJOINED = "this site has joined again without its earlier state"
NEW_VOLUME = "this site has started on a new volume, without its earlier state"
UNSTATED = "the privacy ledgers may lack what this site has spent"


def record(home: Home, cause: str, *, known_rho: Mapping[str, float] | None = None) -> None:
    """Start the waits.

    Args:
        home: The state directory.
        cause: What has happened, as a sentence for the owner.
        known_rho: Totals that the ledgers may lack, by budget.

    Raises:
        StorageError: If the entry cannot be written.
    """
    with open_log(home.egress) as log:
        known = dict(log.summary.known_rho)
        for budget, rho in (known_rho or {}).items():
            name = spending.mark_name(budget)
            known[name] = max(rho, known.get(name, 0.0))
        state = {
            "restore": cause,
            "rollback": log.summary.rollback or UNSTATED,
            "is_budget_unstated": True,
            "awaits_centre": True,
            "known_rho": known,
        }
        log.append("restore", {"reason": cause, "state": state}, refusals={})


def check_volume(home: Home) -> None:
    """Start the waits if the log has only its head, which a pod gets back from its Secret; raises ``StorageError``."""
    if read_head(home.egress)[0].seq and not segments(home.egress):
        record(home, NEW_VOLUME)


def notice(home: Home) -> str:
    """Return what the owner has to confirm, with the command; empty if the site does not wait for that."""
    try:
        summary = read_head(home.egress)[0].summary
    except OSError:  # ``ledger_guard.alerts`` reports it
        return ""
    if not summary.restore:
        return ""
    command = STATE_BUDGET if summary.rollback else CONFIRM
    return f"{summary.restore}, so all work waits; repeat what you have revoked since, then run: {command}"
