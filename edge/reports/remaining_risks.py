"""What others can still learn under a policy. A test checks that ``docs/remaining-risks.md`` has these texts."""

from __future__ import annotations

from fl.policy.loader import Policy

MEMBER, OPERATOR, CENTRE, BOUND = "a project member", "an operator", "a malicious centre", "the limit"

_RESULTS = (
    "reads exact results and models; two results from before and after a patient was added, removed or corrected "
    "reveal that patient"
)
_HELD_RESULTS = (
    "reads exact results and models; a hold reveals that the data has changed for a few people, a larger change can "
    "still isolate someone in a subgroup, and training and evaluation are not held"
)
_ANY_SELECTION = "can also read one patient's record from two ordinary runs that select rows differently"
_ALLOWED_SELECTIONS = (
    "can also combine allowed or approved selections, repeat a run on grown data, learn from an error or warning that "
    "some row has an unexpected or extreme value, and isolate a row with a chosen initial model, feature scale or "
    "training settings"
)
_CRAFTED = "can also ignore output control, and isolate a row with a crafted model, even with secure aggregation"
_ANY_CODE = "can also run code that copies every record"
_UNBOUNDED = "an owner's review does not stop every sequence of queries; only differential privacy bounds that"
_NOISED = "learns what the privacy budget allows, and what is outside its guarantee, such as numbers of rows"


def remaining_risks(policy: Policy) -> dict[str, str]:
    """Return what each party can still learn. Each can also do what those before it can."""
    if policy.apps.allows_any_code:
        return {MEMBER: _RESULTS, OPERATOR: _ANY_CODE, CENTRE: _ANY_CODE}
    if policy.privacy.required and policy.privacy.epsilon is not None:
        return dict.fromkeys((MEMBER, OPERATOR, CENTRE), _NOISED)
    is_controlled = "any" not in (policy.data.selections, policy.data.expressions, policy.data.holdouts)
    operator = _ALLOWED_SELECTIONS if is_controlled else _ANY_SELECTION
    member = _HELD_RESULTS if policy.holds_small_changes else _RESULTS
    return {MEMBER: member, OPERATOR: operator, CENTRE: _CRAFTED, BOUND: _UNBOUNDED}


def forged_approvals(*, is_isolated: bool, is_signed: bool) -> str:
    """Return whether custom code can forge an approval, which depends on the deployment too."""
    if is_isolated:
        return (
            "This site confines custom code or runs it in task pods, so that it cannot write to the site's approvals."
        )
    if is_signed:
        return (
            "Unconfined code can forge unsigned approvals, but this site accepts only signed ones. "
            "That holds only while the site's own account cannot replace or delete keys/policy.pub."
        )
    return (
        "This site does not confine custom code, and its approvals are not signed. "
        "Custom code that runs here can therefore forge approvals for other studies. "
        "Allow custom code only after someone you trust has read it."
    )
