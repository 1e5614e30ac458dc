"""``edge.owner.approvals.states`` for the console, which leaves the assessments to a worker and keeps them."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Sequence

from fastapi import Request
from fastapi.concurrency import run_in_threadpool

from edge.console import page, worker
from edge.home import Home
from edge.owner.approvals import states
from edge.owner.approvals.records import Assessment
from edge.owner.approvals.store import Entry
from edge.owner.approvals.summary import StudySummary
from fl.errors import FLError
from fl.policy.loader import Policy


@dataclasses.dataclass(frozen=True, slots=True)
class Kept:
    """An assessment, which is valid while its inputs stay the same."""

    inputs: object
    assessment: Assessment | None


async def describe(request: Request, entries: Sequence[Entry]) -> list[StudySummary]:
    """Return the studies' states today. If the worker fails, they are those of their last requests."""
    home = page.home_of(request)
    policy = page.policy_of(request)
    kept: dict[str, Kept] = request.app.state.assessments
    files = states.inputs_digest(home)
    due = states.to_assess(home, entries)
    inputs = {entry.scope.digest: (files, dataclasses.replace(entry, last_s=0.0)) for entry in due}

    def is_valid(digest: str) -> bool:
        return digest in kept and kept[digest].inputs == inputs[digest]

    if outdated := [entry for entry in due if not is_valid(entry.scope.digest)]:
        with contextlib.suppress(FLError):  # the owner must still be able to find a study and revoke it
            assessed = await worker.call(request, _assess, home, outdated)
            for digest in (entry.scope.digest for entry in outdated):
                kept[digest] = Kept(inputs[digest], assessed.get(digest))
    assessments = {digest: kept[digest].assessment for digest in inputs if is_valid(digest)}
    return await run_in_threadpool(states.summaries, home, policy, entries, assessments)


def _assess(home: Home, entries: Sequence[Entry]) -> dict[str, Assessment]:
    return states.assess(home, Policy.from_file(home.policy), entries)
