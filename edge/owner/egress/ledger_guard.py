"""Detects that a site has spent more privacy budget than its ledgers record, and stops work until the owner decides.

There are two witnesses. The egress log records each ledger's position after every reply, which reveals a restored or
deleted ``secagg/``. The centre keeps the highest number of charges that the site has reported, which reveals a new or
restored state directory, and the budgets' totals at that time (``spending``).

Both witnesses only ever lag behind the ledgers, so neither a crash between a charge and its log entry nor a centre that
was restored from a backup causes an alarm. A false mark from the centre can stop work or raise a total, but cannot
lower what a ledger records.

A finding is an entry of the egress log, and holds until the owner's decision is logged too.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Collection, Mapping

from edge.home import Home
from edge.owner.egress import ledgers, lost_state, spending, witness
from edge.owner.egress.entries import describe_owner, record_policy
from edge.owner.egress.log import ACCEPT, Log, open_log, read_head
from edge.owner.egress.state import Head, Summary
from fl.causes import Cause
from fl.errors import ConfigError, NotNowError
from fl.link import marks
from fl.protocol.approval import probe_interval_s

logger = logging.getLogger(__name__)

RECOVER = "fl site privacy recover --reason TEXT"
ROLLED_BACK = "this site has spent more privacy budget than its ledger records, and waits for its owner's decision"
HAS_GAP = "this site's egress log has a gap, and the site waits for its owner's decision"
RESTORED = f"this site was restored or has lost its state, and waits for its owner to run {lost_state.CONFIRM}"
UNSTATED = f"private work waits for this site's owner to state the spent budget with {lost_state.CONFIRM} --spent"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rollback:
    """A rollback on which the owner has not decided."""

    message: str
    """The evidence, for the owner."""
    is_behind: bool
    """Whether charges are still missing; false once the newer ledger has been put back."""
    epsilons: dict[str, float]
    """The last logged total ε of each budget whose ledger is behind, where the log has it."""
    known_rho: Mapping[str, float]
    """The totals that the centre or a backup has, by ``spending.mark_name``."""
    is_unstated: bool
    """Whether the site was restored or has lost its state, so that the owner must state every total."""

    @property
    def command(self) -> str:
        """The command that resolves it."""
        return lost_state.STATE_BUDGET if self.is_unstated else RECOVER


def check(home: Home) -> None:
    """Make all work wait after a restore, a rollback or a gap in the egress log.

    This precedes every task, so it also logs the policy under which the task runs.

    Raises:
        NotNowError: If the owner has to decide first.
        StorageError: If the log cannot be read, or a finding cannot be logged.
    """
    with open_log(home.egress) as log:
        record_policy(home, log)
        if not log.summary.rollback and (message := _compare_with_log(home, log.summary)):
            _record_rollback(log, message, witness_name="log")
    if wait := _wait_of(log.summary):
        raise _not_now(log.head, *wait)


def check_budget(home: Home, budget: str) -> None:
    """Make private work wait until the owner has stated what a budget has spent. Raises like ``check``."""
    name = spending.mark_name(budget)
    with open_log(home.egress) as log:
        known = {key: rho for key, rho in log.summary.known_rho.items() if key == name}
        if known and not log.summary.rollback and spending.unrecorded(home, known):
            # The owner has declared this population again since the last statement.
            message = f"a population's privacy ledger was lost, and had reached {spending.describe(home, known)}"
            _record_rollback(log, message, witness_name="centre", is_budget_unstated=True)
    if log.summary.rollback:
        raise _not_now(log.head, UNSTATED, "budget_unstated")


def wait_reason(home: Home) -> str:
    """Return why all work waits, according to the log; empty if it does not. The text may leave the site."""
    try:
        wait = _wait_of(read_head(home.egress)[0].summary)
    except OSError:
        return ""
    return wait[0] if wait else ""


def _wait_of(summary: Summary) -> tuple[str, str] | None:
    """Return the reason and the error code."""
    if summary.restore:
        return RESTORED, "site_restored"
    if summary.rollback and not summary.is_budget_unstated:
        return ROLLED_BACK, "ledger_rolled_back"
    if summary.gap:
        return HAS_GAP, "egress_log_gap"
    return None


def _not_now(head: Head, reason: str, code: str) -> NotNowError:
    """A repeated refusal is not logged, so the age of the last entry serves as the time waited."""
    now_s = time.time()
    until_s = now_s + probe_interval_s(now_s - head.mtime_ns / 1e9)
    return NotNowError(reason, until_s=until_s, code=code, cause=Cause.OWNER)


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
        known_rho=summary.known_rho,
        is_unstated=summary.is_budget_unstated,
    )


def resolve(home: Home, reason: str, budgets: Collection[str] = ()) -> None:
    """Log the owner's decision to continue with the ledgers as they are now. Does nothing without a rollback.

    The known totals of ``budgets`` are accounted for. Any other waits for its population to be declared again.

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
        settled = set(map(spending.mark_name, budgets))
        state["known_rho"] = {name: rho for name, rho in summary.known_rho.items() if name not in settled}
        state["is_budget_unstated"] = False
        finding = summary.rollback or _compare_with_log(home, summary)
        log.append("recovery", {"finding": finding, **describe_owner(reason), "state": state}, refusals={})


def alerts(home: Home) -> list[str]:
    """Return one line for the owner per open finding, with the command that resolves it."""
    try:
        head, problem = read_head(home.egress)
        message = head.summary.rollback or _compare_with_log(home, head.summary)
    except OSError as err:
        return [f"cannot read {err.filename}: {err.strerror}"]
    if home.restoring.exists():
        return ["a restore is unfinished; start or restart the site to finish it"]
    if notice := lost_state.notice(home):  # its command also resolves the other findings
        return [notice]
    lines = []
    if head.summary.is_budget_unstated:
        lines.append(f"{message}; private work waits until you state the total: {lost_state.STATE_BUDGET}")
    elif message:
        lines.append(f"{message}; no privacy bound holds until you decide: {RECOVER}")
    if gap := head.summary.gap or problem:
        lines.append(f"the egress log has a gap: {gap}; review it with fl site log verify, then: {ACCEPT}")
    return lines


def marks_for_centre(home: Home) -> dict[str, str]:
    """Return the marks for the status report: numbers of replies and their cost, which the centre can add up itself."""
    try:
        summary = read_head(home.egress)[0].summary
    except OSError:
        return {}
    found = {marks.REPLIES: marks.encode(summary.replies, summary.reply_digest)} if summary.reply_digest else {}
    counts = {marks.CHARGES: summary.charges, marks.UNPROTECTED: summary.unprotected_replies}
    found |= {name: marks.encode(count) for name, count in counts.items() if count}
    return found | spending.for_centre(home, summary)


def compare_with_centre(home: Home, text: str) -> None:
    """Compare the site with the marks that the centre has kept, given as JSON, and log what is missing.

    Raises:
        StorageError: If a finding cannot be logged.
    """
    stored = marks.parse(text)
    awaits_centre = bool(text) and read_head(home.egress)[0].summary.awaits_centre
    if not awaits_centre and (not stored or stored == marks_for_centre(home)):
        return
    with open_log(home.egress) as log:
        if log.summary.awaits_centre or not log.summary.rollback:
            _compare_charges(home, log, stored)
        unprotected_replies, _ = marks.decode(stored.get(marks.UNPROTECTED, "0"))
        witness.compare(log, *marks.decode(stored.get(marks.REPLIES, "0")), unprotected_replies)


def _compare_charges(home: Home, log: Log, stored: Mapping[str, str]) -> None:
    summary = log.summary
    witnessed, _ = marks.decode(stored.get(marks.CHARGES, "0"))
    if witnessed <= max(summary.charges, summary.witnessed_charges):
        return
    recorded = _count_charges(home, summary)
    if witnessed <= recorded:
        return
    totals = marks.totals(stored)
    message = (
        f"the privacy ledger was rolled back or lost: the centre knows of {witnessed:,} charged replies"
        f"{f', with {spending.describe(home, totals)}' if totals else ''}, and the ledger has {recorded:,}"
    )
    if summary.awaits_centre and not summary.rollback and not spending.unrecorded(home, totals):
        state = {"lost_charges": summary.lost_charges + witnessed - recorded}
        entry = {"finding": message, **describe_owner("the stated budget covers them"), "state": state}
        log.append("recovery", entry, refusals={})
        return
    known_rho = dict(summary.known_rho)
    for name, rho in totals.items():
        known_rho[name] = max(rho, known_rho.get(name, 0.0))
    _record_rollback(
        log,
        message,
        witness_name="centre",
        witnessed_charges=witnessed,
        known_rho=known_rho,
        is_budget_unstated=summary.awaits_centre,
    )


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


def _record_rollback(log: Log, message: str, *, witness_name: str, **changes: object) -> None:
    command = lost_state.STATE_BUDGET if changes.get("is_budget_unstated") else RECOVER
    logger.warning("%s; no privacy bound holds until the owner decides: %s", message, command)
    state = {"rollback": message, **changes}
    log.append("rollback", {"reason": message, "witness": witness_name, "state": state})
