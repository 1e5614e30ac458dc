"""Renew the leases of the running ServerApps, and then execute SuperLink.

SuperLink counts its own downtime as missed heartbeats, and would fail their runs. The leases are in its database, so
they are renewed before each of its starts, including a restart after a crash.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from fl.errors import StorageError
from fl.flower.wire.database import renew_task_leases
from fl.system.processes.supervision import python


def argv(database: Path, superlink: Sequence[str]) -> list[str]:
    """Return the command line that renews the leases and then executes SuperLink."""
    return python("server.flower.task_leases", str(database), *superlink)


def main(arguments: Sequence[str]) -> None:
    """Renew the leases, then execute a program. The arguments are: database, program and its options."""
    database, *program = arguments
    try:
        renew_task_leases(Path(database))
    except StorageError as err:  # not fatal: SuperLink reports a broken database itself
        sys.stderr.write(f"could not renew the leases of running tasks: {err.message}\n")
    os.execv(program[0], program)  # noqa: S606, the program comes from ``argv`` above


if __name__ == "__main__":
    main(sys.argv[1:])
