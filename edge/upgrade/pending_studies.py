"""Lets the owner approve a study that has waited since a release up to 0.4.0, without showing it again.

Those releases omitted the gaps of a study's analyses after a probe, although their review described the analyses. So
these gaps are recorded as shown, with those that the study's file lists. Any other gap must still be shown first.
"""

from __future__ import annotations

import dataclasses

from edge.home import Home
from edge.owner.approvals import coverage, policy_gaps, store
from edge.upgrade import remains
from fl.policy.loader import Policy


def upgrade(home: Home, policy: Policy) -> None:
    """Record what the review of each such study showed."""
    digests = remains.unshown_studies(home)
    for entry in store.entries(home):
        if entry.scope.digest not in digests:
            continue
        need = coverage.of_study(home, policy, entry)
        gaps = set(policy_gaps.items(gap for gap in need.gaps if gap in entry.gaps))
        gaps.update(key for key in need.coverage.gaps if key.startswith(("analysis:", "by_site")))
        store.write_shown(home, entry.scope, dataclasses.replace(need.coverage, gaps=frozenset(gaps)))
