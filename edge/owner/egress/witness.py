"""The centre as a witness of the egress log: it keeps the number and a digest of the site's latest reply."""

from __future__ import annotations

import json
import os
import re

from edge.owner.egress.entries import describe_owner
from edge.owner.egress.log import MAX_LINE_BYTES, Log, segment_path
from edge.owner.egress.state import witness_digest

_REPLY = re.compile(rb'"reply":(\d{1,18}),"check":')


def compare(log: Log, replies: int, digest: str, unprotected_replies: int) -> None:
    """Record a gap if the log lacks replies that the centre has marks of.

    A centre that was restored from a backup has the mark of an earlier reply, which the log still contains. While a gap
    is open, no further gap is recorded, so that a centre cannot fill the log with false marks.

    The first comparison after a restore is expected to find a gap, which the owner's confirmation accepts.
    """
    summary = log.summary
    if summary.gap and not summary.awaits_centre:
        return
    lost_unprotected = max(0, unprotected_replies - summary.unprotected_replies)
    if replies > summary.replies:
        gap = f"the centre knows of {replies:,} replies, and the log has {summary.replies:,}"
        gap += ": the state directory is new or was restored, or the log was deleted"
    elif replies > summary.unwitnessed and _find_digest(log, replies) != digest:
        gap = f"reply {replies:,} has another checksum than the centre knows: the log was rewritten or replaced"
    elif lost_unprotected:
        gap = f"the centre knows of {lost_unprotected:,} more replies without noise than the log has"
    else:
        if summary.awaits_centre:
            reason = "the centre knows of no reply that the log lacks"
            log.append("restore", {"reason": reason, "state": {"awaits_centre": False}})
        return
    last = max(replies, summary.replies)
    state = {
        "gap": summary.gap or gap,
        "replies": last,
        "reply_digest": "",
        "unwitnessed": last,
        "awaits_centre": False,
    }
    state["unprotected_replies"] = summary.unprotected_replies + lost_unprotected
    log.append("gap", {"reason": gap, "witness": "centre", "lost_unprotected": lost_unprotected, "state": state})
    if summary.awaits_centre and not summary.restore:
        entry = {"findings": [gap], "files": {}, **describe_owner("confirmed with the restore")}
        log.append("acceptance", entry | {"state": {"gap": summary.gap}}, refusals={})


def _find_digest(log: Log, number: int) -> str:
    """Return the witness digest of a reply by binary search; empty if the current file does not have it."""
    if number == log.summary.replies:
        return log.summary.reply_digest
    with segment_path(log.directory, log.head.segment).open("rb") as file:
        low, high = 0, os.fstat(file.fileno()).st_size
        while low < high:
            middle = file.seek((low + high) // 2)
            file.readline(MAX_LINE_BYTES)  # the rest of a line; the first line of a file is never a reply
            found = None
            while file.tell() <= high and (line := file.readline(MAX_LINE_BYTES)):
                if found := _REPLY.search(line):
                    break
            if found is None or int(found[1]) > number:
                high = middle
            elif int(found[1]) < number:
                low = file.tell() - 1
            else:
                try:
                    return witness_digest(json.loads(line))
                except ValueError:
                    break
    return ""
