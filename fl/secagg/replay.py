"""Resumes a secure aggregation session after a server crash, by replaying the messages that it had accepted.

The server stores ``AggregatorSession.dump()`` and ``sum_vector`` together (``fl.aggregation.secure_store``). A site
never answers a stage twice, so it counts as a dropout if its reply to the open stage was not stored before the crash.
"""

from __future__ import annotations

from fl.secagg.aggregator import AggregatorSession
from fl.secagg.encoding import dec, dec_text
from fl.secagg.errors import MessageError
from fl.secagg.masked_sum import IN_SUM
from fl.secagg.profiles import Vector


def replay(session: AggregatorSession, events: bytes, vector: Vector | None) -> None:
    """Restore the state of an earlier session into a new one that was created with the same arguments.

    Args:
        session: The new session.
        events: The earlier session's ``dump``.
        vector: Its ``sum_vector`` at the same moment.

    Raises:
        SecAggError: If the events do not belong to such a session.
    """
    session.sum_vector = vector
    for event in dec(events):
        kind, *rest = dec(event) or [b""]
        if kind == b"close":
            session.close_stage()
        elif kind == b"reply" and len(rest) == 2:
            session.receive(dec_text(rest[0]), rest[1], IN_SUM)
        else:
            raise MessageError("the stored data is not a session's event log")
