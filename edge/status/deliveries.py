"""Why the owner may not be receiving notifications. ``edge.notify`` writes it, and ``fl site status`` shows it."""

from __future__ import annotations

import contextlib
import datetime
import hashlib
import json
import os
from pathlib import Path

from edge.home import Home
from edge.site_file import SiteFile
from fl.errors import FLError
from fl.system.files import write_atomic
from fl.system.text import one_line

_PROCESS = "process"


def directory(home: Home) -> Path:
    """Return the directory of the notifier's files."""
    return home.path / "notify"


def try_write(path: Path, text: str) -> bool:
    """Write one of the notifier's files, and return whether that succeeded. A full disk must not stop a message."""
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(path, text, mode=0o600)
    except (FLError, OSError):
        return False
    return True


def record_start(home: Home, site: SiteFile) -> None:
    """Record that this process is the notifier, and which settings it uses."""
    try_write(directory(home) / _PROCESS, f"{os.getpid()} {_settings_digest(site)}")


def record_failure(home: Home, destination: str, reason: str) -> None:
    """Record a failed delivery. It is shown until one succeeds, even if its event has ended."""
    now = datetime.datetime.now(datetime.UTC)
    try_write(_failure_path(home, destination), f"on {now:%Y-%m-%d at %H:%M} UTC: {reason}")


def clear_failure(home: Home, destination: str) -> None:
    """Record a successful delivery."""
    with contextlib.suppress(OSError):
        _failure_path(home, destination).unlink()


def warnings(home: Home, site: SiteFile, *, is_running: bool) -> list[str]:
    """Return each warning with its command, for a site that has ``[notify]``."""
    lines = []
    for destination in ("email", "webhook"):
        failure = _read(_failure_path(home, destination))
        if failure and destination in (site.notify or {}):
            lines.append(f"notify.{destination} failed {failure}; after correcting it: fl site notify test")
    pid, _, digest = _read(directory(home) / _PROCESS).partition(" ")
    is_current = digest == _settings_digest(site) and pid.isdecimal() and Path("/proc", pid).exists()
    if is_running and not is_current:
        lines.append("no notifier is running with the current [notify]; restart the site, or see notifier.log")
    return lines


def _settings_digest(site: SiteFile) -> str:
    return hashlib.sha256(json.dumps(site.notify, sort_keys=True).encode()).hexdigest()


def _failure_path(home: Home, destination: str) -> Path:
    return directory(home) / f"{destination}.failure"


def _read(path: Path) -> str:
    try:
        return one_line(path.read_text(encoding="utf-8", errors="replace")[:1000], unprintable=" ")
    except OSError:
        return ""
