"""Gives a task pod the totals of a privacy ledger instead of its lines, and takes back the lines that the pod adds.

In the pod, ``privacy.base`` has the totals, and ``privacy.jsonl`` only the new lines, which continue the hash chain.
"""

from __future__ import annotations

import dataclasses

from fl.errors import RefusedError, StorageError
from fl.privacy.ledger import Ledger, LedgerState, NewerLedgerError

UNREADABLE = "a pod uploaded a privacy ledger that cannot be read"


class PodLedger(Ledger):
    """The operations that move a ledger between a site and its pods."""

    @property
    def is_excerpt(self) -> bool:
        """Whether this is a pod's copy, without the earlier lines."""
        return self._base.exists()

    def excerpt(self) -> dict[str, bytes]:
        """Return the files, by name, with which a pod decides and charges as it would with the whole ledger."""
        with self._locked():
            try:
                state = self._read()
            except NewerLedgerError:  # the pod then refuses private work with the same error
                return {path.name: path.read_bytes() for path in (self.path, self._head) if path.exists()}
            except RefusedError:  # the pod then refuses private work only
                return {self._head.name: b"damaged"}
        base = self._encode(dataclasses.replace(state, whole_bytes=0))
        return {self._base.name: base, self._head.name: f"{state.lines} {state.check}".encode()}

    def check_lines(self, lines: bytes) -> None:
        """Verify a pod's new lines. The caller holds the lock until it has called ``add_lines``.

        Raises:
            StorageError: If they do not continue the ledger, or would restore spent budget.
        """
        try:
            before = self._read()
            after = self._decode(self._encode(before))
            self._apply(after, lines)
            check_budget_stays_spent(before, after)
        except (RefusedError, KeyError, TypeError, ValueError, OverflowError) as err:
            raise StorageError(UNREADABLE) from err
        if after.whole_bytes != before.whole_bytes + len(lines):
            raise StorageError("a pod uploaded a privacy ledger in which entries are missing")

    def add_lines(self, lines: bytes) -> None:
        """Durably append the lines that ``check_lines`` has accepted.

        Raises:
            StorageError: If writing fails.
        """
        for line in lines.split(b"\n")[:-1]:  # singly, because only the last line may be torn after a power failure
            self._write(self._read(), line + b"\n")


def check_budget_stays_spent(before: LedgerState, after: LedgerState) -> None:
    """Raise ``StorageError`` if a pod's lines start a new budget or lower the total."""
    is_same_budget = after.began == before.began and set(before.unprotected) <= set(after.unprotected)
    if not (is_same_budget and after.rho >= before.rho):
        raise StorageError("a pod uploaded a privacy ledger that restores spent budget")
