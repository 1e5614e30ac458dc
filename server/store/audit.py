"""The tamper-evident audit log: one row per change, each linked to the previous row by a hash.

Code that changes the store calls ``append`` in the same transaction, so neither the change nor its row exists without
the other. ``verify`` recomputes the chain and names the first row that was altered, removed or inserted. Anyone with
write access to the database can recompute the whole chain, so ``fl server audit verify --expect-hash`` takes a chain
value that ``export`` printed and that was saved elsewhere (hash chaining as in Schneier and Kelsey, "Secure audit
logs to support computer forensics", TISSEC 1999, without their forward-secure keys).
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal

from sqlalchemy import bindparam, select
from sqlalchemy.orm import Session

from fl.errors import FLError
from fl.system.files import state_directory
from server.store.tables import Audit

Via = Literal["cli", "api", "web", "controller", "gateway"]

INITIAL_CHAIN = "0" * 64
"""The chain value that precedes the first row."""

HIDDEN = ("secret", "password", "token", "private", "key_pem", "cookie")
"""A field whose name contains one of these words is not recorded."""

_ROWS_AFTER = select(Audit).where(Audit.number > bindparam("after")).order_by(Audit.number)


class AuditError(FLError):
    """The audit log failed verification: a row was altered, removed or inserted."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Actor:
    """Who made a change, and through which interface."""

    who: str
    """A user name, or ``fl`` for automatic changes."""
    via: Via
    address: str = ""
    token_sha256: str | None = dataclasses.field(default=None, compare=False)
    """The access token of the request, or the one that opened its session."""


def append(
    session: Session,
    actor: Actor,
    action: str,
    subject: str,
    *,
    before: Mapping[str, Any] | None = None,
    after: Mapping[str, Any] | None = None,
    at_s: float | None = None,
) -> Audit:
    """Record a change, in the transaction that makes it.

    Args:
        session: A write transaction (``Store.write``), which excludes concurrent appends.
        actor: Who made the change.
        action: The action, such as ``run.stop``.
        subject: The changed object, such as the run's name.
        before: Old values of the changed fields. Fields that look like secrets are omitted.
        after: New values, filtered in the same way.
        at_s: Unix time in seconds. Defaults to now.
    """
    last = session.execute(select(Audit.number, Audit.chain).order_by(Audit.number.desc()).limit(1)).first()
    number, chain = (last.number, last.chain) if last else (0, INITIAL_CHAIN)
    row = Audit(
        number=number + 1,
        at_s=round(time.time() if at_s is None else at_s, 3),
        who=actor.who[:64],
        via=actor.via,
        address=actor.address[:64],
        action=action[:64],
        subject=state_directory.abbreviate(subject)[:128],
        before=_plain(before),
        after=_plain(after),
        chain="",
    )
    row.chain = link(row, chain)
    session.add(row)
    session.flush()
    return row


def link(row: Audit, before: str) -> str:
    """Compute a row's chain value: the SHA-256 of its fields and the previous row's chain value."""
    return hashlib.sha256(json.dumps([before, as_dict(row)], sort_keys=True).encode()).hexdigest()


def as_dict(row: Audit) -> dict[str, Any]:
    """Convert a row to a dictionary, without its chain value."""
    fields = ("number", "at_s", "who", "via", "address", "action", "subject", "before", "after")
    return {name: getattr(row, name) for name in fields}


def rows(session: Session, *, after: int = 0) -> Iterator[Audit]:
    """Yield the rows with a number greater than ``after``, in order."""
    yield from session.scalars(_ROWS_AFTER, {"after": after}).yield_per(1000)


def verify(found: Iterable[Audit], *, expect: str | None = None) -> tuple[int, str]:
    """Check the whole chain.

    Args:
        found: All rows, in order.
        expect: A previously saved chain value that must occur in the log.

    Returns:
        The number of rows, and the last chain value.

    Raises:
        AuditError: If a row is invalid, naming the first one, or if ``expect`` does not occur.
    """
    number, chain, has_expected = 0, INITIAL_CHAIN, expect in (None, INITIAL_CHAIN)
    for row in found:
        number += 1
        if row.number != number:
            raise AuditError(f"audit row {number} is missing: row {number - 1} is followed by row {row.number}")
        chain_here = link(row, chain)
        if chain_here != row.chain:
            raise AuditError(f"audit row {number} ({row.action} {row.subject}) was altered, or the row before it was")
        chain = chain_here
        has_expected = has_expected or chain == expect
    if not has_expected:
        raise AuditError(f"the audit log has no row with chain value {expect}: rows were removed or rewritten")
    return number, chain


def _plain(values: Mapping[str, Any] | None) -> str:
    if values is None:
        return ""
    shown = {key: value for key, value in values.items() if not any(word in key.lower() for word in HIDDEN)}
    return state_directory.abbreviate(json.dumps(shown, sort_keys=True, default=str))
