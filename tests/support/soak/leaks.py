"""Finds the processes and files that must be gone when all runs have completed."""

import collections
import contextlib
import os
import time

from server import submitting
from tests.support.soak.schedule import CENTRE, CENTRE_PROCESSES, SITE_PROCESSES, SITES

TRANSIENT = (
    "tmp/*",
    "tmp/*/*",
    "server/runs/*/replay/*",
    "server/runs/*/sums/*",
    "server/runs/*/files.earlier/*",
    "server/runs/*/rounds/*/secagg-*",
    "server/runs/*/stage.json",
    "server/runs/*/waiting-for-space",
    "site-*/inbox/*.message",
    "site-*/outbox/*",
    "site-*/files/up/*",
)
ZYGOTES = 3
"""A runner keeps one with the libraries, one for fedfleet's own app, and one for the Flower app."""
HOUR_S = 3600
DAY_S = 24 * HOUR_S
EXPIRING = {
    "**/*.part": HOUR_S,
    "server/files/*": HOUR_S,
    "server/runs/*/submitting": HOUR_S,
    "site-*/permits/*": 2 * HOUR_S,
    "site-*/kept-replies/*": HOUR_S,
    "site-*/inbox/contexts/*": 30 * DAY_S,
    "site-*/inbox/runs/*": 30 * DAY_S,
}
"""The remains of a crash or of a missed end of a run, with their documented lifetimes."""
KILLED_SUBMISSIONS = {"server/runs/*": HOUR_S}
"""Matches the submitted runs too, which must stay."""
MODEL_CACHE = "site-*/files/*"
CACHED_MODELS = 2
SITE_TMPDIR = "tmp/fl-????????-*"
"""Each running site has one, which must be empty."""
SWEEPERS = ("gateway", "control plane", "link", "runner")


def expire_files(federation):
    """Backdate the expiring files, and restart the processes that delete them, which sweep after their start."""
    for host in (CENTRE, *SITES):
        (federation.folder / host / ".planted.0123abcd.part").touch()  # a kill rarely hits a write
    planted = federation.folder / "server/runs/20260101-120000-planted"
    (planted / "rounds").mkdir(parents=True)
    submitting.mark(planted)
    for pattern, lifetime_s in (EXPIRING | KILLED_SUBMISSIONS).items():
        then_s = time.time() - lifetime_s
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
            # A restarted link marks its cached models as partial.
            if not (path.match(MODEL_CACHE) or path.match(SITE_TMPDIR)):
                yield f"{path.relative_to(folder)} is left"
    if (count := len(list(folder.glob(SITE_TMPDIR)))) > len(SITES):
        yield f"{len(SITES)} sites have {count} temporary directories"
    cached = collections.Counter(path.parent for path in folder.glob(MODEL_CACHE) if path.is_file())
    for directory, count in cached.items():
        if count > CACHED_MODELS:
            yield f"{directory.relative_to(folder)} has {count} models"


def check_journals(folder, journals):
    present = set(folder.glob("server/runs/*"))
    for path in sorted(present - set(journals)):
        yield f"{path.relative_to(folder)} belongs to no submitted run"
    for path in sorted(set(journals) - present):
        yield f"{path.relative_to(folder)} is gone"


def check_idle_processes(roles_of, host):
    """An idle host has at most one of each supervised process."""
    allowed = collections.Counter(["supervisor", "watchdog", *(CENTRE_PROCESSES if host == CENTRE else SITE_PROCESSES)])
    allowed["serverapp"] = 0
    allowed["task process"] = ZYGOTES
    roles = roles_of(host)
    for role in collections.Counter(roles.values()) - allowed:
        yield f"too many processes of the kind {role}: {[process for process in roles if roles[process] == role]}"
