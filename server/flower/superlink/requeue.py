"""Requeue messages that SuperLink marked as delivered, but that were lost when SuperLink or the gateway crashed.

Flower delivers at most once: it marks a message as delivered in its database and then returns it to the caller. If a
process is killed in between, the message is never delivered. A message has really been delivered once the gateway's
ledger records it, and a reply once Flower has deleted it, which Flower does before returning it to the ServerApp.
Anything that is marked but neither in the ledger nor deleted was therefore lost, and clearing the mark requeues it.

This is only safe while no client is polling. ``python -m server.flower.superlink.requeue`` requeues, renews the
ServerApps' leases and executes SuperLink; the gateway requeues before it accepts connections from sites.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from fl.errors import StorageError
from fl.flower.wire._leases import renew_task_leases
from fl.flower.wire.database import Released, opened, release
from fl.system.processes import python
from fl.system.text import counted


def delivered_ids(ledger: Path) -> set[str]:
    """Return the IDs of the messages in the gateway's delivery ledger.

    Raises:
        StorageError: If the ledger cannot be read.
    """
    with opened(ledger, "deliveries") as db:
        return set() if db is None else {row[0] for row in db.execute("SELECT message_id FROM deliveries")}


def argv(database: Path, ledger: Path, superlink: Sequence[str]) -> list[str]:
    """Return the command line that requeues lost messages and then executes SuperLink."""
    return python("server.flower.superlink.requeue", str(database), str(ledger), *superlink)


def main(arguments: Sequence[str]) -> None:
    """Requeue lost messages, then execute a program. The arguments are: database, ledger, program and its options."""
    database, ledger, *program = arguments
    try:
        released = release(Path(database), delivered_ids(Path(ledger)), replies=True)
    except StorageError as err:  # not fatal: SuperLink reports a broken database itself
        sys.stderr.write(f"could not requeue lost messages: {err.message}\n")
    else:
        if released != Released():
            sys.stderr.write(
                f"requeued: {counted(released.messages, 'message')}, {counted(released.replies, 'reply', 'replies')}\n"
            )
    try:
        renew_task_leases(Path(database))
    except StorageError as err:
        sys.stderr.write(f"could not renew the leases of running tasks: {err.message}\n")
    os.execv(program[0], program)  # noqa: S606, the program comes from ``argv`` above


if __name__ == "__main__":
    main(sys.argv[1:])
