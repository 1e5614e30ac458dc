"""Answers an owner's questions about the policy in whole sentences. ``policy_report`` lists every setting."""

from __future__ import annotations

from fl.config.task_specs import analysis_spec
from fl.policy.loader import Policy
from fl.system.text import counted


def answers(policy: Policy) -> dict[str, list[str]]:
    """Return the sentences that answer each question."""
    return {
        "When are you asked?": _approvals(policy),
        "Which code may run?": _code(policy),
        "How are small groups protected?": _small_groups(policy),
        "How are results protected?": [_masks(policy), _noise(policy)],
    }


def _approvals(policy: Policy) -> list[str]:
    if policy.approvals.every_study:
        return ["Every study waits for your decision."]
    if policy.approvals.enabled:
        sentences = ["A study waits for you if it needs code, columns, a project or an analysis outside the policy."]
        if policy.data.selections == "declared":
            sentences.append("It also waits if it selects or recodes records in a way that the dataset does not list.")
        if not (policy.secagg.required or policy.secagg.allows_unmasked()):
            sentences.append("It waits if the centre would read this site's own results, without secure aggregation.")
        if policy.apps.builtin:
            sentences.append(
                "Otherwise, built-in training and simple statistics (counts, averages) on declared data need no "
                "approval. "
                "To decide on those too, have approvals.every_study set to true."
            )
    else:
        sentences = [
            "You are never asked: the site runs what the policy allows, and refuses the rest. "
            "To be asked, have approvals.enabled set to true."
        ]
    if allowed := policy.analyses.allow:
        names = ", ".join(analysis_spec(kind).title for kind in allowed)
        sentences.append(f"The policy allows these analyses: {names}.")
    else:
        outcome = "needs your approval" if policy.approvals.enabled else "is refused"
        sentences.append(f"Every analysis, such as a regression or a survival curve, {outcome}.")
    return sentences


def _code(policy: Policy) -> list[str]:
    if policy.apps.allows_any_code:
        return ["Any code that the centre sends may run. It can bypass every rule on this page, and copy every record."]
    conditions = []
    if policy.apps.digests:
        conditions.append("the policy lists it")
    if policy.apps.trusted_keys:
        conditions.append("a trusted developer has signed it")
    if policy.approvals.enabled:
        conditions.append("you approve it")
    if policy.apps.builtin:
        sentences = ["The tasks that are built into fedfleet may run."]
    else:
        sentences = ["The tasks that are built into fedfleet have no general permission to run."]
    if conditions:
        sentences.append(f"Custom code runs only if {' or '.join(conditions)}. It can then bypass the rules below.")
    else:
        sentences.append("Custom code is refused.")
    if policy.apps.sent_bases:
        sentences.append("A study may send any base model, whose chat template is code that runs on the records.")
    return sentences


def _small_groups(policy: Policy) -> list[str]:
    data = policy.data
    minimums = []
    if data.min_rows > 1:
        minimums.append(counted(data.min_rows, "record"))
    if data.min_people > 1:
        minimums.append(counted(data.min_people, "person", "people"))
    if not minimums:
        sentences = ["A result may come from a single record."]
    else:
        sentences = [f"The site refuses work on fewer than {' or '.join(minimums)}."]
    if data.min_cell > 1:
        sentences.append(f"Counts below {data.min_cell} are suppressed in statistics, data checks and evaluations.")
    else:
        sentences.append("Small counts are not suppressed.")
    if policy.analyses.min_cell > 1:
        people = counted(policy.analyses.min_cell, "person", "people")
        sentences.append(f"An analysis is refused if one of its categories has fewer than {people} here.")
    else:
        sentences.append("The sums that the site sends for an analysis can contain small counts.")
    if not policy.needs_noise:
        sentences.append(_small_changes(policy))
    return sentences


def _small_changes(policy: Policy) -> str:
    if not policy.holds_small_changes:
        return (
            "The site keeps answering after a few people were added, removed or corrected, which can reveal them. "
            "To be asked first, have approvals.hold_small_changes set to true, with data.min_cell above 1."
        )
    outcome = "wait for your decision" if policy.approvals.enabled else "are refused"
    people = counted(policy.data.min_cell, "person", "people")
    return (
        f"If fewer than {people} were added, removed or corrected since an earlier answer, "
        f"exact analyses and statistics {outcome} (approvals.hold_small_changes)."
    )


def _masks(policy: Policy) -> str:
    if policy.secagg.required:
        return (
            "Secure aggregation is required: the centre receives results as totals over at least "
            f"{counted(policy.secagg.min_aggregate, 'site')}, except for any estimates by site that are allowed."
        )
    if not policy.secagg.allows_unmasked():
        outcome = "waits for your decision" if policy.approvals.enabled else "is refused"
        return (
            "With secure aggregation, the centre receives results as totals over at least "
            f"{counted(policy.secagg.min_aggregate, 'site')}. A study without it {outcome} (secagg.unmasked)."
        )
    if policy.data.secagg_only:
        return "Statistics need secure aggregation, but the centre may read this site's own model updates."
    return "Secure aggregation is optional. If a study does not use it, the centre reads this site's own results."


def _noise(policy: Policy) -> str:
    if not policy.needs_noise:
        return "Differential privacy is optional, so no mathematical limit applies to what results reveal of a person."
    required = "Differential privacy is required: results have random noise"
    if policy.privacy.epsilon is None:
        return f"{required}, but no budget limits what all studies together reveal."
    return f"{required}, and all studies together may spend ε = {policy.privacy.epsilon:g} of each privacy budget."
