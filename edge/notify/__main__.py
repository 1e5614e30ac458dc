"""``python -m edge.notify``: the notifier's process. ``fl site run`` starts it if ``site.toml`` has ``[notify]``."""

from __future__ import annotations

import argparse
import contextlib
import time
from pathlib import Path

from edge.home import Home
from edge.notify.notifier import Notifier
from edge.status import deliveries
from fl.system.logs import log_records
from fl.system.processes import liveness

WATCH_INTERVAL_S = 5.0
POLL_INTERVAL_S = 60.0


def main() -> None:
    """Poll once a minute, and sooner when a study arrives."""
    parser = argparse.ArgumentParser(prog="edge.notify", description="Send notifications to a site's owner.")
    parser.add_argument("--home", type=Path, required=True)
    home = Home(parser.parse_args().home.resolve())
    log_records.configure()
    notifier = Notifier(home)
    deliveries.record_start(home, home.site())
    while True:
        version = _studies_version(home)
        notifier.poll()
        deadline = time.monotonic() + POLL_INTERVAL_S
        while time.monotonic() < deadline:
            liveness.beat(liveness.MAIN, patience=liveness.BACKGROUND)
            time.sleep(WATCH_INTERVAL_S)
            if _studies_version(home) != version:
                break


def _studies_version(home: Home) -> int:
    """Return a number that changes when a study's file is written, without reading any."""
    with contextlib.suppress(OSError):
        return sum(family.stat().st_mtime_ns for family in (home.approvals / "studies").iterdir())
    return 0


if __name__ == "__main__":
    main()
