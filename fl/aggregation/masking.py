"""Runs every masked sum at the server: roster reloading, attempts, ``forget`` messages and receipts.

It depends on neither a journal nor a transport, so that training rounds, queries, class counts and Flower's
``SecureGrid`` all use it.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from fl.aggregation.credentials import Credentials
from fl.aggregation.transport import Transport, list_reasons
from fl.causes import Cause
from fl.errors import TooFewSitesError
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.driver import SessionCallbacks, drive
from fl.secagg.errors import DeclinedError, RestartError, SecAggError
from fl.secagg.masked_sum import RoundSum
from fl.secagg.parameters import MIN_SITES
from fl.system.files import write_atomic
from fl.system.text import counted

log = logging.getLogger(__name__)

NOT_IN_ROSTER = "the site is not in the roster; run fl server roster sign"
NO_SHARES = "sent no shares, and the sparse mask graph needs every site's"


class SecureAggregator:
    """Computes masked sums.

    Attributes:
        credentials: The credentials with the most recently loaded roster; use these to open a session.
        known: The active sites of that roster.
    """

    def __init__(self, credentials: Credentials) -> None:
        self.credentials, self.known = credentials, credentials.sites()

    def roster(self) -> frozenset[str]:
        """Reload the roster, and return its active sites. Call it before an attempt's sites are chosen."""
        if (newest := self.credentials.newest()) is not self.credentials:
            self.credentials, self.known = newest, newest.sites()
        return self.known

    def attempt(
        self,
        session: AggregatorSession,
        transport: Transport,
        sites: Sequence[str],
        callbacks: SessionCallbacks | None = None,
    ) -> RoundSum:
        """Run the remaining stages of one attempt.

        Raises:
            SecAggError: If it fails. The sites are then asked to erase its keys at once.
        """
        with self.forget_on_error(transport, sites):
            return drive(session, transport.exchange, callbacks=callbacks)

    @contextlib.contextmanager
    def forget_on_error(self, transport: Transport, sites: Sequence[str]) -> Iterator[None]:
        """Send ``forget`` to the sites if the block raises a ``SecAggError``."""
        try:
            yield
        except SecAggError:
            transport.forget(sites)
            raise

    def sum(
        self,
        sites: Sequence[str],
        begin: Callable[[int, Sequence[str]], tuple[AggregatorSession, Transport]],
        *,
        attempts: int,
        excluded: dict[str, str],
        refusals: set[str] | None = None,
    ) -> RoundSum:
        """Repeat attempts until one succeeds, each without the sites that made the previous one fail.

        Args:
            sites: The cohort.
            begin: Opens the session and the transport of an attempt, given its number and its sites.
            attempts: The maximum number of attempts.
            excluded: The sites that are not asked, with the reasons. Further ones are added to it.
            refusals: Receives the sites that refused an attempt.

        Raises:
            TooFewSitesError: If too few sites are left, or no attempt succeeds.
            DeclinedError: If a site needs wider ranges or a higher cap.
        """
        problem = ""
        for attempt in range(1, attempts + 1):
            known = self.roster()
            excluded |= {site: NOT_IN_ROSTER for site in sites if site not in known}
            remaining_sites = [site for site in sites if site not in excluded]
            if len(remaining_sites) < MIN_SITES:
                message = (
                    f"{counted(len(remaining_sites), 'site')} can take part, but secure aggregation needs {MIN_SITES}"
                )
                lacks_replies = len(sites) < MIN_SITES or NO_SHARES in excluded.values()
                raise TooFewSitesError(
                    message + list_reasons(excluded),
                    cause=Cause.UNAVAILABLE if lacks_replies else None,
                    hint="add sites, or run without secure aggregation if the owners allow it",
                )
            session, transport = begin(attempt, remaining_sites)
            try:
                result = self.attempt(session, transport, remaining_sites)
            except DeclinedError:
                raise
            except SecAggError as err:
                problem = err.message
                log.warning("attempt %d failed: %s", attempt, problem)
                excluded |= {site: fault.reason for site, fault in session.faults.items() if fault.refused}
                for site in err.missing if isinstance(err, RestartError) else ():
                    excluded.setdefault(site, NO_SHARES)
                continue
            finally:
                if refusals is not None:
                    refusals.update(site for site, fault in session.faults.items() if fault.refused)
            excluded |= {site: fault.reason for site, fault in session.faults.items() if site not in result.survivors}
            return result
        times = counted(attempts, "time")
        raise TooFewSitesError(
            f"secure aggregation failed {times}: {problem}{list_reasons(excluded)}", cause=Cause.UNAVAILABLE
        )

    def sum_all(
        self,
        sites: Sequence[str],
        begin: Callable[[int, Sequence[str]], tuple[AggregatorSession, Transport]],
        *,
        excluded: dict[str, str],
        refusals: set[str],
    ) -> RoundSum:
        """Make one attempt at a sum whose session allows no dropouts. The other arguments are those of ``sum``.

        Raises:
            TooFewSitesError: If it fails. The sites whose policy or roster prevents it are added to ``refusals``.
        """
        if unknown := set(sites) - self.roster():
            excluded |= dict.fromkeys(unknown, NOT_IN_ROSTER)
            refusals |= unknown
            raise TooFewSitesError(f"secure aggregation failed{list_reasons(excluded)}")
        session, transport = begin(1, sites)
        try:
            result = self.attempt(session, transport, sites)
        except SecAggError as err:
            excluded |= {site: fault.reason for site, fault in session.faults.items()}
            refusals |= {site for site, fault in session.faults.items() if fault.error.startswith(("Policy", "Roster"))}
            raise TooFewSitesError(f"secure aggregation failed: {err.message}") from err
        for site in result.survivors:  # a site that was lost after it sent its vector is in the sum
            excluded.pop(site, None)
        return result

    def save_receipt(self, result: RoundSum, path: Path, roster_path: Path | None = None) -> None:
        """Write the receipt of the last sum, and optionally the public roster that it is verified against."""
        write_atomic(path, result.receipt)
        if roster_path:
            write_atomic(roster_path, self.credentials.roster)
