"""Finds the processes and files that must be gone when all runs have completed."""

import collections
import contextlib
import os
import time

from tests.support.soak.schedule import CENTRE, CENTRE_PROCESSES, SITE_PROCESSES, SITES

TRANSIENT = (
    "tmp/*",
    "server/runs/*/replay/*",
    "server/runs/*/sums/*",
    "server/runs/*/files.earlier/*",
    "server/runs/*/rounds/*/secagg-*",
    "server/runs/*/stage.json",
    "server/runs/*/waiting-for-space",
    "site-*/inbox/*.message",
    "site-*/inbox/contexts/*",
    "site-*/outbox/*",
    "site-*/files/up/*",
    "site-*/kept-replies/*",
)
ZYGOTES = 3
"""A runner keeps one with the libraries, one for fedfleet's own app, and one for the Flower app."""
EXPIRING = ("**/*.part", "server/files/*")
"""The remains of a crash that docs/reference/lifetimes.md allows for an hour."""
SWEEPERS = ("gateway", "control plane", "link")


def skip_an_hour(federation):
    """Backdate the expiring files, and restart the processes that delete them, which sweep after their start."""
    then_s = time.time() - 3600
    for host in (CENTRE, *SITES):
        (federation.folder / host / ".planted.0123abcd.part").touch()  # a kill rarely hits a write
    for pattern in EXPIRING:
        for path in federation.folder.glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                os.utime(path, (then_s, then_s))
    for host in (CENTRE, *SITES):
        for process, role in federation.processes(host).items():
            if role in SWEEPERS:
                process.terminate()


def check_files(folder, patterns):
    for pattern in patterns:
        for path in sorted(folder.glob(pattern)):
            yield f"{path.relative_to(folder)} is left"


def check_journals(folder, journals):
    for path in sorted(set(folder.glob("server/runs/*")) - set(journals)):
        yield f"{path.relative_to(folder)} belongs to no submitted run"


def check_idle_processes(roles_of, host):
    """An idle host has at most one of each supervised process."""
    allowed = collections.Counter(["supervisor", "watchdog", *(CENTRE_PROCESSES if host == CENTRE else SITE_PROCESSES)])
    allowed["serverapp"] = 0
    allowed["task process"] = ZYGOTES
    roles = roles_of(host)
    for role in collections.Counter(roles.values()) - allowed:
        yield f"too many processes of the kind {role}: {[process for process in roles if roles[process] == role]}"
