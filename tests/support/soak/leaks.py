"""Finds the processes and files that must be gone when all runs have completed."""

import collections
import contextlib
import os
import time

from tests.support.soak.schedule import CENTRE, CENTRE_PROCESSES, SITE_PROCESSES

TRANSIENT = (
    "**/*.part",
    "tmp/**/*",
    "server/files/**/*",
    "server/runs/*/replay/**/*",
    "server/runs/*/sums/*",
    "server/runs/*/files.earlier/**/*",
    "server/runs/*/rounds/*/secagg-*",
    "server/runs/*/stage.json",
    "server/runs/*/waiting-for-space",
    "site-*/inbox/messages/**/*",
    "site-*/inbox/contexts/**/*",
    "site-*/outbox/**/*",
    "site-*/files/up/*",
    "site-*/kept-replies/**/*",
)
ZYGOTES = 3
"""A runner keeps one with the libraries, one for fedfleet's own app, and one for the Flower app."""
ABANDONED_AFTER_S = 3600


def age_transfers(folder):
    """Skip the hour for which the gateway keeps a crashed ServerApp's files, so that it has to delete them now."""
    then_s = time.time() - ABANDONED_AFTER_S
    for directory in folder.glob("server/files/*"):
        with contextlib.suppress(FileNotFoundError):
            os.utime(directory, (then_s, then_s))


def check_files(folder, journals):
    for pattern in TRANSIENT:
        for path in sorted(folder.glob(pattern)):
            if path.is_file():
                yield f"{path.relative_to(folder)} is left"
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
