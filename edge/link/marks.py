"""While the link runs, compares the site with its marks at the centre; see ``edge.owner.egress.ledger_guard``."""

from __future__ import annotations

import asyncio
import contextlib

from edge.connection.channel import Channel
from edge.link.status import TICK_S, Status
from edge.owner.egress import ledger_guard
from edge.spool import standby
from fl.errors import FLError
from fl.link import marks

LAST_REPORT_S = 1.0


async def watch(channel: Channel) -> None:
    """Detect a state directory that is restored while the site runs. Runs until cancelled."""
    compared = None
    while True:
        await asyncio.sleep(standby.interval_s(channel.home, TICK_S))
        both = channel.stored_marks, ledger_guard.marks_for_centre(channel.home)
        if both != compared:
            with contextlib.suppress(FLError):  # a full disk, which also stops all replies
                await asyncio.to_thread(ledger_guard.compare_with_centre, channel.home, channel.stored_marks)
                compared = both


async def report_last(channel: Channel, status: Status) -> None:
    """Send the marks of the last replies before the link stops, if the centre keeps marks and lacks these."""
    stored = marks.parse(channel.stored_marks)
    if not channel.stored_marks or marks.highest(stored, ledger_guard.marks_for_centre(channel.home)) == stored:
        return
    with contextlib.suppress(FLError):
        async with channel.calling(LAST_REPORT_S) as stub:
            await stub.Report(await status.logged_report(), timeout=LAST_REPORT_S)
