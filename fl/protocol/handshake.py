"""The one number by which two fedfleet programs decide whether they can work together.

A site and its centre, a task pod and its runner, and a client and its centre each state ``REVISION`` when they connect.
This is the only module that knows which earlier releases exist as peers.
"""

from __future__ import annotations

REVISION = 2
"""Raise this with each change to a request, to a reply, or to what a site computes for a request."""
UNSTATED_REVISION = 1
"""The revision of a peer that states none, which is every release up to 0.5.0."""
