"""The one number by which two fedfleet programs decide whether they can work together.

A site and its centre, a task pod and its runner, and a client and its centre each state ``REVISION`` when they connect.
This is the only module that knows which earlier releases exist as peers.
"""

from __future__ import annotations

REVISION = 2
"""Raise this with each change to a request, to a reply, or to what a site computes for a request."""
UNSTATED_REVISION = 1
"""The revision of a peer that states none, which is every release up to 0.5.0."""


def task_pod_refusal(*, pod: int, runner: int) -> str:
    """Return why a task pod and its runner cannot work together, or an empty string. The text may leave the site."""
    if pod < runner:
        return (
            f"the site's task image is outdated (revision {pod}, but the site has {runner}); "
            "its owner must upgrade it (tasks.image in the Helm chart, or image in pods.toml)"
        )
    if pod > runner:
        return (
            f"the site is older than its task image (revision {runner}, but the image has {pod}); "
            "its owner must upgrade the site (image in the Helm chart), or take tasks.image back"
        )
    return ""
