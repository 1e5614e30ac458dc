"""Erases the unfinished work of a revoked site, while none of its processes runs.

Only what is listed here goes, so a new kind of file stays. Site state and ``context.state`` stay too, because they hold
the owner's personalised models and baselines, and the private answers that the ledger has charged for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from edge.home import Home
from edge.owner.egress.withheld import WithheldOutcome, note_open_sums
from edge.owner.permits import store
from edge.owner.permits.withholding import Withheld
from edge.runner.state.app_state_store import REPLY
from edge.runner.state.record import ClaimFile
from edge.spool import revocation, stored_replies
from edge.spool.inbox import Inbox
from fl.errors import FLError
from fl.flower.wire import heads, messages
from fl.flower.wire.task import ids_of
from fl.system.files.trees import remove_tree
from fl.worker.update_slot import PREFIX

REASON = "the centre has revoked this site"

ERASED = (
    "outbox/*",
    "files/*",
    "kept-replies/*",
    f"site-state/*/{PREFIX}",
    "site-state/*/*/.*.part",
    f"app-state/*/{REPLY}*",
    "app-state/*/.*.part",
    "work/*",
    "inbox/*",
    "runner/*",
    "pods/*",
    "permits/*",
)
"""The directories themselves stay, because an owner may have put one on another volume."""


def erase(home: Home, say: Callable[[str], None]) -> None:
    """Log the work that will not leave, and delete it. Neither a full disk nor one stuck file stops the rest.

    Raises:
        StorageError: If the end of the erasure cannot be recorded.
    """
    try:
        for work, outcome in _unfinished(home):
            work.log(outcome, REASON)
        note_open_sums(home, REASON)
    except (FLError, OSError) as err:
        say(f"the erased work is not in the egress log: {err}")
    for path in [path for pattern in ERASED for path in home.path.glob(pattern)]:
        try:
            _delete(path)
        except OSError as err:
            say(f"cannot erase {path}: {err.strerror}; delete it by hand")
    revocation.note_erased(home)
    say(f"{REASON}: its tasks were ended, and its temporary files, work directories and unsent replies were erased")


def _unfinished(home: Home) -> Iterator[tuple[Withheld, WithheldOutcome]]:
    claimed = ClaimFile(home.path / "runner" / "task.json").read()
    if claimed and not claimed.is_logged:
        yield Withheld(home, None, claimed.task.run_id, claimed.task.kind), "stopped"
    for reply in Inbox(home).replies():
        head = reply.head
        reply_id, message_id = heads.reply_ids(head)
        if store.permitted_error(home, message_id) != reply_id:
            permit = store.read(home, store.path_of(home, message_id))
            _, run_id = ids_of(head)
            yield Withheld(home, permit, run_id, messages.type_of(head)), "interrupted"
    for entry in stored_replies.entries(home):
        permit = store.read(home, entry.path / store.OF_STORED_REPLY)
        yield Withheld(home, permit, entry.run_id, entry.message_type), "erased"


def _delete(path: Path) -> None:
    if path.is_dir():
        remove_tree(path)
    else:
        path.unlink(missing_ok=True)
