"""The output that ``fl server restore``, ``confirm`` and ``prepare`` share: what a restore has rolled back."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from fl import console
from fl.secagg.roster import iso

if TYPE_CHECKING:
    from server.actions.recovery import Restored, Unconfirmed
    from server.registry.registrar import Registrar


def as_facts(pending: Unconfirmed) -> dict[str, Any]:
    """Convert what a restore has suspended to a JSON-compatible dictionary."""
    facts = dataclasses.asdict(pending)
    facts["runs"] = [{"name": run.name, "rounds": run.rounds} for run in pending.runs]
    return {"backup": iso(facts.pop("backup_s")), "restored": iso(facts.pop("restored_s")), **facts}


def print_rollback(pending: Unconfirmed, registrar: Registrar) -> None:
    """Print what was rolled back, and what awaits the operator's confirmation."""
    age = console.human_seconds(max(0.0, pending.restored_s - pending.backup_s))
    console.say(f"rolled back {age}, to {iso(pending.backup_s)}: later revocations, enrolments, runs and audit entries")
    rows = [("site", site, f"quarantined; keys {keys}") for site, keys in pending.sites.items()]
    rows += [("user", user, f"disabled; tokens: {', '.join(ids) or 'none'}") for user, ids in pending.users.items()]
    rows += [
        ("run", run.name, "paused; no journal" if run.rounds is None else f"paused{run.position}")
        for run in pending.runs
    ]
    if rows:
        console.print_table(["kind", "name", "until confirmed"], rows)
    for site in pending.withdrawn_join_tokens:
        console.say(f"the unused join token of {site} is withdrawn: fl server site rejoin {site}")
    _print_roster_advice(registrar)


def print_confirmed_rollback(registrar: Registrar, backup_s: float) -> None:
    """Print what a restore that suspended nothing has rolled back."""
    console.say(f"rolled back to {iso(backup_s)}: later revocations, enrolments, runs and audit entries")
    _print_roster_advice(registrar)


def print_erasures(restored: Restored) -> None:
    """Print the erasures that a restore has repeated."""
    for number in restored.erased_models:
        console.say(f"erased model {number} again, and deleted its run, because it was erased after the backup")


def _print_roster_advice(registrar: Registrar) -> None:
    if not registrar.rosters.signs_here:
        console.say("install the newest signed roster again, as sites refuse older ones: fl server roster install FILE")
