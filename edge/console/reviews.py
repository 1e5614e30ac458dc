"""Reviews and approves a study. Both count people, so they run in a worker, and return only text."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING

from edge.console import assumptions
from edge.home import Home
from edge.owner.approvals import decisions, store
from edge.owner.approvals.summary import StudySummary
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.web.forms import Change, Form, StaleFormError, State

if TYPE_CHECKING:
    from edge.owner.approvals.review import Review


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RenderedReview:
    """A review for a study's page."""

    html: str
    assumed: State
    """What an approval assumes about the review."""
    summary: StudySummary
    reviewed: str
    removed_datasets: list[str]
    risks: list[str]
    """The sentences that the owner must accept."""


def render(home: Home, digest: str) -> RenderedReview:
    """Review a study on today's data."""
    from edge.owner.approvals.review import page

    policy = Policy.from_file(home.policy)
    review = _build(home, policy, store.find(home, digest))
    return RenderedReview(
        html=page.fragment(review),
        assumed=assumptions.of_review(review),
        summary=review.summary,
        removed_datasets=review.people.removed_datasets,
        reviewed=review.coverage.token,
        risks=_risks(review),
    )


def printable(home: Home, digest: str) -> str:
    """Return the review as a page that can be handed on."""
    from edge.owner.approvals.review import page

    review = _build(home, Policy.from_file(home.policy), store.find(home, digest))
    return page.printable(review, home.site().id)


def approve(home: Home, digest: str, form: Form, by: str) -> Sequence[Change]:
    """Approve a study, or return how it differs from what the form's page showed.

    Raises:
        FLError: If a risk was not accepted, or as ``decisions.approve``.
    """
    try:
        _approve(home, digest, form, by)
    except StaleFormError as stale:
        return stale.changes
    return ()


def _approve(home: Home, digest: str, form: Form, by: str) -> None:
    policy = Policy.from_file(home.policy)
    entry = store.find(home, digest)
    review = _build(home, policy, entry)
    form.check(assumptions.of_review(review))
    entered = dict(form.entered)
    risks = _risks(review)
    if any(entered.get(f"risk-{index}") != "accepted" for index in range(len(risks))):
        raise ConfigError("a risk of this study was not accepted", hint="accept each risk, or reject the study")
    decisions.approve(
        home,
        policy,
        entry,
        entered.get("until", ""),
        accept_risk=bool(risks),
        by=by,
        check=lambda stored: form.check(assumptions.of_decision(home, stored)),
        people=review.people,
        reviewed=review.coverage.token,
    )


def _build(home: Home, policy: Policy, entry: store.Entry) -> Review:
    from edge.owner.approvals import review  # imports the tasks, which the console itself must not hold
    from edge.runner.wheelhouse import requirements_review

    return review.build(home, policy, entry, requirements=requirements_review.review(home, entry), hides_values=True)


def _risks(review: Review) -> list[str]:
    return [risk.sentence for risk in review.people.risks]
