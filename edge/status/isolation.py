"""Whether the latest task pod found its NetworkPolicy unenforced. The runner records it, and the link reports it."""

from __future__ import annotations

import contextlib

from edge.home import Home
from edge.site_file import SiteFile
from edge.spool import datagrams

MARKER = "tasks-not-isolated"
UNENFORCED = "task pods are not isolated: one connected to a port that their NetworkPolicy should deny"
FIX = (
    "enable the cluster's network policy controller (K3s needs the kernel module ip_set), "
    "and check the chart's networkPolicy.enabled and networkPolicy.taskEgress"
)
UNKNOWN = "the task pod did not test its isolation"
UNKNOWN_FIX = "use the chart of the site's release; without the chart, set probe_port in pods.toml"


def is_unenforced(home: Home, site: SiteFile) -> bool:
    """Return whether the site's task pods are known not to be isolated."""
    return site.pods is not None and (home.path / MARKER).exists()


def record(home: Home, *, is_isolated: bool) -> None:
    """Store a pod's result, and have the link report a change. After a failed write, the next pod repeats it."""
    marker = home.path / MARKER
    if marker.exists() != is_isolated:
        return
    with contextlib.suppress(OSError):
        if is_isolated:
            marker.unlink()
        else:
            marker.touch(0o600)
    datagrams.send(home.link_socket, {"isolation": True})
