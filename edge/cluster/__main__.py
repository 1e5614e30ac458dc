"""``python -m edge.cluster``: sync a running site's identity to its Secret. Started by ``fl site run``.

Renewed certificates, new rosters and ledger entries reach the Secret within a few seconds. The Kubernetes client is
imported only after a change, in a short-lived child process, so that it uses no memory at an idle site. This
process also switches the site's policy when the owner's ConfigMap appears or disappears.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from pathlib import Path

from edge.cluster.identity import save, state_digest
from edge.cluster.owner_files import link_policy
from edge.home import Home
from fl import console
from fl.errors import FLError
from fl.system.processes import liveness

POLL_S = 5.0
RETRY_S = 30.0
POLICY_POLL_S = 0.5


def main() -> int:
    """Poll the state directory and save each change to the Secret."""
    parser = argparse.ArgumentParser(prog="edge.cluster", description="Keep a site's identity in a Secret.")
    parser.add_argument("--home", type=Path, required=True)
    parser.add_argument("--secret", required=True)
    args = parser.parse_args()
    home = Home(args.home.resolve())
    saved = ""
    while True:
        current = state_digest(home)
        if current != saved:
            saved = current if _save_in_child(home, args.secret) else ""
            if not saved:
                _watch_policy(home, RETRY_S)
        _watch_policy(home, POLL_S)


def _watch_policy(home: Home, duration_s: float) -> None:
    """Keep the policy's link up to date for some time."""
    until = time.monotonic() + duration_s
    while time.monotonic() < until:
        liveness.beat("policy", patience=liveness.BLOCKING)
        try:
            link_policy(home)
        except FLError as err:
            console.report_error(err)
            time.sleep(POLL_S)
        time.sleep(POLICY_POLL_S)


def _save_in_child(home: Home, secret: str) -> bool:
    """Write the Secret in a child process, and return whether that succeeded."""
    pid = os.fork()
    if pid:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    status = 1
    try:
        from edge.cluster.secret import ClusterSecret

        if save(home, ClusterSecret(secret)):
            console.say("the Secret is up to date")
        status = 0
    except FLError as err:
        console.report_error(err)
    finally:
        sys.stdout.flush()
        os._exit(status)


if __name__ == "__main__":
    sys.exit(main())
