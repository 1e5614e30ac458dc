"""Maintains each site's cached status (``Site.standing``) and the counts per status, which site lists filter by.

Any change to a site invalidates its entry (``server.store.rows``). Entries also expire, for example when a site would
count as offline. A control plane thread refreshes stale entries continuously. Lists are correct without that thread,
because they recompute stale entries themselves, but they are slower if there are many.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter as Count
from collections.abc import Callable

from sqlalchemy import bindparam, delete, select, update

from fl.errors import FLError
from server.store import Store
from server.store.tables import Site, Tally
from server.views.site import condition
from server.views.site.fleet import facts_of, gateway_down_since, row_of, search_text, status_key

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
BATCH_SIZE = 250
"""Sites per transaction; bounded because the transaction blocks other writers."""

_ANY_STALE = select(Site.number).where(Site.holds_until_s <= bindparam("now_s")).order_by(Site.holds_until_s).limit(1)
_IS_GOOD = Site.standing.in_(("active ready good", "active training good"))


def refresh_forever(
    store: Store,
    ended: threading.Event,
    changed: Callable[[str], None] = lambda site: None,
    *,
    interval_s: Callable[[float], float] = lambda active_s: active_s,
) -> None:
    """Refresh stale entries until ``ended`` is set.

    Args:
        store: The centre's database.
        ended: Stops the loop.
        changed: Called with each site whose level has changed.
        interval_s: Returns the time until the next check, given that of a busy centre.
    """
    while not ended.wait(interval_s(POLL_INTERVAL_S)):
        try:
            while not ended.is_set() and (found := refresh_stale(store, time.time())) is not None:
                for site in found:
                    changed(site)
        except FLError as err:  # for example a full disk; retried in the next iteration
            log.error("%s", err.message)


def refresh_stale(store: Store, now_s: float) -> list[str] | None:
    """Recompute one batch of stale entries.

    Returns:
        The sites whose level has changed; ``None`` if no entry was stale.

    Raises:
        StorageError: If the store cannot be written.
    """
    with store.read() as session:
        is_down = gateway_down_since(session, now_s) is not None
        is_outdated = is_down and session.scalar(select(Site.number).where(_IS_GOOD).limit(1)) is not None
        if not is_outdated and session.scalar(_ANY_STALE, {"now_s": now_s}) is None:
            return None
    due = select(Site).where(Site.holds_until_s <= now_s).order_by(Site.holds_until_s).limit(BATCH_SIZE)
    deltas, changed, values = Count[str](), [], []
    with store.routine(), store.write() as session:
        if is_outdated:  # without the gateway, no site is known to be healthy
            session.execute(update(Site).where(_IS_GOOD).values(holds_until_s=0.0))
        for facts, _ in facts_of(session, session.scalars(due).all(), now_s=now_s):
            row, before = row_of(facts, now_s), facts.site.standing
            values.append(
                {
                    "key": facts.site.number,
                    "new_standing": status_key(row),
                    "new_said": search_text(row),
                    "until_s": condition.valid_until(facts, now_s),
                }
            )
            deltas.update({status_key(row): 1})
            deltas.subtract({before: 1} if before else {})
            if not before.endswith(f" {row.level}"):
                changed.append(row.id)
        table = Site.__table__
        session.connection().execute(
            update(table)  # type: ignore[arg-type]
            .where(table.c.number == bindparam("key"))
            .values(standing=bindparam("new_standing"), said=bindparam("new_said"), holds_until_s=bindparam("until_s")),
            values,
        )
        tallies = {tally.standing: tally for tally in session.scalars(select(Tally))}
        for status, sites in deltas.items():
            if status in tallies:
                tallies[status].sites += sites
            else:
                session.add(Tally(standing=status, sites=sites))
        session.flush()
        session.execute(delete(Tally).where(Tally.sites <= 0))
    return changed
