"""The owner's decision to continue after a gap in the egress log, or a restore. It is an entry, and repairs nothing."""

from __future__ import annotations

import collections

from edge.home import Home
from edge.owner.egress.entries import describe_owner
from edge.owner.egress.log import ACCEPT, open_log, segment_path
from edge.owner.egress.reader import Finding, Progress, Reader, file_digest
from fl.errors import ConfigError


def accept(home: Home, reason: str, progress: Progress | None = None) -> list[Finding]:
    """Verify the whole log, accept its open findings and any restore, and return the findings.

    The entry holds the digest of each damaged file, so that any further change to that file is a new finding.

    Raises:
        ConfigError: If the reason is empty.
        StorageError: If the log cannot be read or written.
    """
    if not reason.strip():
        raise ConfigError("the decision needs a reason, which is recorded in the egress log", hint=ACCEPT)
    with open_log(home.egress):  # records the gap, if the site has not noticed it yet
        pass
    reader = Reader(home.egress)  # without the lock, because verifying a long log must not delay replies
    collections.deque(reader.forward(progress), maxlen=0)
    found = reader.open_findings
    texts = [finding.text for finding in found]
    with open_log(home.egress) as log:
        current = segment_path(home.egress, log.head.segment).name
        if damage := [finding.text for finding in found if finding.file == current]:
            log.start_segment(damage[0])
        if restore := log.summary.restore:
            texts.append(restore)
        if texts:
            files = {finding.file: file_digest(home.egress / finding.file) for finding in found if finding.file}
            state = {"gap": "" if log.summary.gap in texts else log.summary.gap, "restore": ""}
            entry = {"findings": texts, "files": files, **describe_owner(reason), "state": state}
            log.append("acceptance", entry, refusals={})
    return found
