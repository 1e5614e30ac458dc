"""Reviews and approves a study. Both count people, so they run in a worker, and return only text."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING

from edge.approvals import _binding, decisions, store
from edge.approvals._summary import StudySummary
from edge.home import Home
from fl.errors import ConfigError
from fl.policy.loader import Policy

if TYPE_CHECKING:
    from edge.approvals._review import Review


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RenderedReview:
    """A review for a study's page."""

    html: str
    fingerprint: str
    summary: StudySummary
    reviewed: str
    removed_datasets: list[str]
    risks: list[str]
    """The sentences that the owner must accept."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Approval:
    """What a person has sent with the approval form."""

    by: str
    until: str
    shown: str
    fingerprint: str
    accepted_fields: Sequence[str]


def render(home: Home, digest: str) -> RenderedReview:
    """Review a study on today's data."""
    from edge.approvals._review import page

    policy = Policy.from_file(home.policy)
    review = _build(home, policy, store.find(home, digest))
    return RenderedReview(
        html=page.fragment(review),
        fingerprint=review.fingerprint,
        summary=review.summary,
        removed_datasets=review.people.removed_datasets,
        reviewed=review.coverage.token,
        risks=_risks(review),
    )


def printable(home: Home, digest: str) -> str:
    """Return the review as a page that can be handed on."""
    from edge.approvals._review import page

    review = _build(home, Policy.from_file(home.policy), store.find(home, digest))
    return page.printable(review, home.site().id)


def approve(home: Home, digest: str, approval: Approval) -> None:
    """Approve a study, if it and its risks are as they were shown.

    Raises:
        ChangedError: If they are not.
        FLError: If a risk was not accepted, or as ``decisions.approve``.
    """
    policy = Policy.from_file(home.policy)
    entry = store.find(home, digest)
    review = _build(home, policy, entry)
    if review.fingerprint != approval.fingerprint:
        raise _binding.ChangedError(
            f"study {entry.id}, its gaps or its risks have changed since it was shown", hint="read the review again"
        )
    risks = _risks(review)
    if any(f"risk-{index}" not in approval.accepted_fields for index in range(len(risks))):
        raise ConfigError("a risk of this study was not accepted", hint="accept each risk, or reject the study")
    decisions.approve(
        home,
        policy,
        entry,
        approval.until,
        accept_risk=bool(risks),
        by=approval.by,
        shown=approval.shown,
        people=review.people,
        reviewed=review.coverage.token,
    )


def exceeded(home: Home) -> dict[str, float | None]:
    """Return each study's ``Notes.exceeded_s`` under today's files, by digest."""
    from edge.approvals import _coverage

    entries = _coverage.entries(home, Policy.from_file(home.policy))
    return {entry.scope.digest: entry.notes.exceeded_s for entry in entries}


def settle(home: Home, name: str, by: str) -> None:
    """Settle a removed dataset."""
    from edge.approvals import _removed

    _removed.settle(home, name, by=by)


def _build(home: Home, policy: Policy, entry: store.Entry) -> Review:
    from edge.approvals import _review  # imports the tasks, which the console itself must not hold
    from edge.runner import _requirements_review

    return _review.build(home, policy, entry, requirements=_requirements_review.review(home, entry), hides_values=True)


def _risks(review: Review) -> list[str]:
    return [risk.sentence for risk in review.people.risks]
