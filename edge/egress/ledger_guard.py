"""Detects that a site has spent more privacy budget than its ledgers record, and stops work until the owner decides.

There are two witnesses. The egress log records each ledger's position after every reply, which reveals a restored or
deleted ``secagg/``. The centre keeps the highest number of charges that the site has reported, which reveals a new or
restored state directory. Both witnesses only ever lag behind the ledgers, so neither a crash between a charge and its
log entry nor a centre that was restored from a backup causes an alarm. A false mark from the centre can stop work, but
cannot lower what a ledger records.

A finding is an entry of the egress log, and holds until the owner's decision is logged too.
"""

from __future__ import annotations

import dataclasses
import logging
from typing import TYPE_CHECKING

from edge.egress import ledgers, witness
from edge.egress.entries import describe_owner, record_policy
from edge.egress.log import ACCEPT, Log, open_log, read_head
from edge.egress.state import Summary
from edge.home import Home
from fl.errors import ConfigError, RefusedError
from fl.link import marks

if TYPE_CHECKING:
    from edge.request import SiteRequest

logger = logging.getLogger(__name__)

RECOVER = "fl site privacy recover --reason TEXT"
ROLLED_BACK = "this site has spent more privacy budget than its ledger records, and waits for its owner's decision"
HAS_GAP = "this site's egress log has a gap, and the site waits for its owner's decision"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rollback:
    """A rollback on which the owner has not decided."""

    message: str
    """The evidence, for the owner."""
    is_behind: bool
    """Whether charges are still missing; false once the newer ledger has been put back."""
    epsilons: dict[str, float]
    """The last logged total ε of each budget whose ledger is behind, where the log has it."""


def check(home: Home, request: SiteRequest | None = None, *, version: int | None = None) -> None:
    """Refuse all work after a rollback or a gap in the egress log. A policy without a version only causes a warning.

    This precedes every task, so it also logs the policy under which the task runs.

    Args:
        home: The state directory.
        request: The request; a finding applies to all requests alike.
        version: The policy's version; read from the policy file if needed.

    Raises:
        RefusedError: If the owner has to decide first.
        StorageError: If the log cannot be read, or a finding cannot be logged.
    """
    with open_log(home.egress) as log:
        record_policy(home, log)
        if not log.summary.rollback and (message := _compare_with_log(home, log.summary)):
            _record_rollback(log, message, witness_name="log")
        summary = log.summary
    if not (summary.rollback or summary.gap):
        return
    if version is None:
        from fl.policy.loader import Policy

        version = Policy.from_file(home.policy).version
    if (version or 1) >= 2:
        if summary.rollback:
            raise RefusedError(ROLLED_BACK, hint="the site's owner runs fl site privacy", code="ledger_rolled_back")
        raise RefusedError(HAS_GAP, hint="the site's owner runs fl site log verify", code="egress_log_gap")


def rollback(home: Home) -> Rollback | None:
    """Return the rollback on which the owner has not decided, if there is one. Writes nothing."""
    summary = read_head(home.egress)[0].summary
    message = summary.rollback or _compare_with_log(home, summary)
    if not message:
        return None
    behind = ledgers.behind(home.secagg, summary.ledgers)
    return Rollback(
        message=message,
        is_behind=bool(behind) or _count_charges(home, summary) < summary.witnessed_charges,
        epsilons={name: summary.ledgers[name]["epsilon"] for name in behind if "epsilon" in summary.ledgers[name]},
    )


def resolve(home: Home, reason: str) -> None:
    """Log the owner's decision to continue with the ledgers as they are now. Does nothing without a rollback.

    Raises:
        ConfigError: If the reason is empty.
        StorageError: If the decision cannot be logged.
    """
    if not reason.strip():
        raise ConfigError(
            "the decision needs a reason, which is recorded in the egress log", hint=RECOVER, code="reason_missing"
        )
    if rollback(home) is None:
        return
    with open_log(home.egress) as log:
        summary = log.summary
        positions = ledgers.current(home.secagg, summary.ledgers)
        # The reported number must not fall below the centre's, which keeps the highest.
        lost = max(summary.charges, summary.witnessed_charges) - ledgers.count_charges(positions)
        state = {"rollback": "", "witnessed_charges": 0, "ledgers": positions, "lost_charges": max(0, lost)}
        finding = summary.rollback or _compare_with_log(home, summary)
        log.append("recovery", {"finding": finding, **describe_owner(reason), "state": state}, refusals={})


def alerts(home: Home) -> list[str]:
    """Return one line for the owner per open finding, with the command that resolves it."""
    try:
        head, problem = read_head(home.egress)
        message = head.summary.rollback or _compare_with_log(home, head.summary)
    except OSError as err:
        return [f"cannot read {err.filename}: {err.strerror}"]
    lines = [f"{message}; no privacy bound holds until you decide: {RECOVER}"] if message else []
    if gap := head.summary.gap or problem:
        lines.append(f"the egress log has a gap: {gap}; review it with fl site log verify, then: {ACCEPT}")
    return lines


def marks_for_centre(home: Home) -> dict[str, str]:
    """Return the marks for the status report: numbers of replies, which the centre can count itself."""
    try:
        summary = read_head(home.egress)[0].summary
    except OSError:
        return {}
    found = {marks.REPLIES: marks.encode(summary.replies, summary.reply_digest)} if summary.reply_digest else {}
    counts = {marks.CHARGES: summary.charges, marks.UNPROTECTED: summary.unprotected_replies}
    return found | {name: marks.encode(count) for name, count in counts.items() if count}


def compare_with_centre(home: Home, text: str) -> None:
    """Compare the site with the marks that the centre has kept, given as JSON, and log what is missing.

    Raises:
        StorageError: If a finding cannot be logged.
    """
    kept = marks.parse(text)
    if not kept or kept == marks_for_centre(home):
        return
    with open_log(home.egress) as log:
        if marks.CHARGES in kept and not log.summary.rollback:
            witnessed, _ = marks.decode(kept[marks.CHARGES])
            if witnessed > log.summary.charges and witnessed > (recorded := _count_charges(home, log.summary)):
                message = (
                    f"the privacy ledger was rolled back or lost: the centre knows of {witnessed:,} charged replies, "
                    f"and the ledger has {recorded:,}"
                )
                _record_rollback(log, message, witness_name="centre", witnessed_charges=witnessed)
        unprotected_replies, _ = marks.decode(kept.get(marks.UNPROTECTED, "0"))
        witness.compare(log, *marks.decode(kept.get(marks.REPLIES, "0")), unprotected_replies)


def _compare_with_log(home: Home, summary: Summary) -> str:
    """Describe the first ledger that is behind the egress log; empty if none is."""
    for budget in ledgers.behind(home.secagg, summary.ledgers):
        position = summary.ledgers[budget]
        name = f"the privacy ledger of {budget}" if budget else "the privacy ledger"
        total = f", with ε = {position['epsilon']:.2f}" if "epsilon" in position else ""
        return f"{name} was rolled back or lost: the egress log records it at line {position['lines']:,}{total}"
    return ""


def _count_charges(home: Home, summary: Summary) -> int:
    return summary.lost_charges + ledgers.count_charges(ledgers.current(home.secagg, summary.ledgers))


def _record_rollback(log: Log, message: str, *, witness_name: str, witnessed_charges: int = 0) -> None:
    logger.warning("%s; no privacy bound holds until the owner decides: %s", message, RECOVER)
    state = {"rollback": message, "witnessed_charges": witnessed_charges}
    log.append("rollback", {"reason": message, "witness": witness_name, "state": state})
