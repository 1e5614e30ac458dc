"""Withholds the results that a release up to 0.4.0 left in the outbox, because they have no permit.

The link takes a reply without a permit for an error of the site itself, and would send it although the owner may have
revoked its study. An empty permit is a lost one: the link sends a refusal, after which the centre asks again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from edge._permits import store
from edge.home import Home
from edge.link.outbox import ANNOUNCEMENT
from edge.spool.inbox import Inbox
from fl.errors import FLError
from fl.flower.wire import fleet, heads, messages
from fl.system._file_errors import writing
from fl.system.files import sync_directory, write_atomic


def upgrade(home: Home, say: Callable[[str], None]) -> None:
    """Give each result that has no permit an empty one.

    Raises:
        StorageError: If a permit cannot be written.
    """
    for message_id in _answered_with_results(home):
        path = store.path_of(home, message_id)
        if path.exists():
            continue
        with writing(path):
            home.permits.mkdir(mode=0o700, exist_ok=True)
            sync_directory(home.path)
        write_atomic(path, b"", mode=0o600)
        say(f"the unsent reply to message {message_id[:16]} has no permit, so it is withheld; its run may ask again")


def _answered_with_results(home: Home) -> Iterator[str]:
    for envelope in Inbox(home).replies():
        if not messages.failure_in(envelope.head):
            yield heads.reply_ids(envelope.head)[1]
    for path in sorted(home.outbox.glob(f"*/{ANNOUNCEMENT}")):
        with contextlib.suppress(OSError, FLError):  # the link drops such a reply
            announcement = path.read_bytes()
            head = fleet.reply(fleet.parse("push-messages", announcement, fleet.METHODS))
            if not messages.failure_in(fleet._announced_head(announcement)):
                yield head.reply_to
