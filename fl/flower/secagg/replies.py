"""Reads the sites' replies to a stage of secure aggregation from a Flower Grid."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from fl.flower import records
from fl.flower.apps.delivery import Delivery
from fl.flower.apps.grid import POLL_S
from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.secagg.wire import RECORD, VECTOR
from fl.secagg.vectors import Pieces
from fl.system.text import one_line

log = logging.getLogger(__name__)


def replies_to(
    grid: Grid, message_ids: list[str], timeout_s: float, *, excuses_queue: bool = False
) -> Iterator[tuple[str, Message]]:
    """Yield message ids with their replies as they arrive, one at a time, because each may hold a masked vector."""
    if isinstance(grid, Delivery | DirectGrid):
        replies = grid.wait(message_ids, timeout_s, excuses_queue=excuses_queue)
        yield from ((reply.metadata.reply_to_message_id, reply) for reply in replies)
        return
    deadline, waiting, timed_out = time.monotonic() + timeout_s, dict.fromkeys(message_ids), False
    while waiting and not timed_out:
        timed_out, before = time.monotonic() >= deadline, len(waiting)  # poll once more, so that late replies count
        for message_id in list(waiting):
            for reply in grid.pull_messages([message_id]):
                del waiting[message_id]
                yield message_id, reply
        if len(waiting) == before and not timed_out:
            time.sleep(min(POLL_S, max(0.0, deadline - time.monotonic())))


def stage_record_of(reply: Message) -> Mapping[str, Any]:
    """Return a reply's record for the protocol; empty if it has none."""
    return {} if reply.has_error() else reply.content.config_records.get(RECORD) or {}


def answer_of(reply: Message, site: str) -> tuple[bytes, Pieces | None] | None:
    """Return a reply's protocol message and masked vector. If the site failed, log why and return ``None``."""
    reason = "its reply is not from secagg_mod"
    if reply.has_error():
        reason = one_line(str(reply.error.reason), 256)
    elif (record := reply.content.config_records.get(RECORD)) is not None:
        payload, vector = record.get("payload"), reply.content.array_records.get(VECTOR)
        if isinstance(payload, bytes):
            return payload, records.without_header([vector["vector"].data]) if vector else None
        reason = str(record.get("failure", reason))[:256]
    log.warning("%s dropped out: %s", site, reason)
    return None
