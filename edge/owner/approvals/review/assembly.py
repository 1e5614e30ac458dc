"""Gathers what the site knows about a study, and orders the sections of its review."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Sequence
from typing import TYPE_CHECKING

from edge.home import Home
from edge.owner import datasets
from edge.owner.approvals import app_masks, coverage, people_counts, policy_gaps, reasons, states, study_code
from edge.owner.approvals.people_counts import People
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.review import code, counts, execution, history, plan, refusals, study
from edge.owner.approvals.review.model import Review, Section, Statement, warning
from edge.owner.approvals.store import Entry
from edge.owner.approvals.summary import StudySummary
from fl.errors import FLError, RefusedError
from fl.policy.loader import Policy
from fl.protocol.protection import MinimumProtection
from fl.secagg.errors import PolicyError
from fl.system.text import counted
from fl.tasks.user_code.outline import of_source

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

_INVALID = (FLError, ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError)
"""Stored settings are untrusted, and need not be valid."""
_COVERAGE = "An approval covers any number of runs with the same project, purpose and task settings, by any submitter."
_ONE_MODEL = "An approval covers the test of one model."


@dataclasses.dataclass
class _Checks:
    """The results of the checks that read no record."""

    refusals: list[str] = dataclasses.field(default_factory=list)
    warnings: list[Statement] = dataclasses.field(default_factory=list)
    offer: list[Statement] = dataclasses.field(default_factory=list)


def build(
    home: Home,
    policy: Policy,
    entry: Entry,
    *,
    requirements: DataclassInstance | None = None,
    hides_values: bool = False,
) -> Review:
    """Review a study on today's data and policy. ``requirements`` is from the runner's ``requirements_review``.

    With ``hides_values``, the reason why a count failed quotes nothing from the data.

    Raises:
        ConfigError: If the stored code is missing or was changed.
    """
    scope = entry.scope
    need = coverage.of_study(home, policy, entry)
    assessments = states.assess(home, policy, states.to_assess(home, [entry]))
    (summary,) = states.summaries(home, policy, [entry], assessments)
    entry = entry.assessed(assessments.get(scope.digest))
    earlier = history.related(home, entry)
    approved = study_code.last_approved(home, entry, policy.apps.digests) if scope.app else None
    blocked = next((other.entry for other in earlier if other.resemblance), None)
    files = study_code.code(home, entry, approved, blocked) if scope.app else None
    own_decisions = history.own_decisions(home, entry)
    people = people_counts.count(home, policy, entry)
    if hides_values:
        people.counts = [dataclasses.replace(count, not_counted=count.public_reason) for count in people.counts]
    checks = _check(home, policy, entry, summary, need.dataset)
    declared = MinimumProtection.decode(scope.protection)
    sets_may_overlap = False
    if scope.kind == "custom task" and scope.app and declared.epsilon is not None:
        sets_may_overlap = of_source(entry.name, study_code.read_code(home, scope.app)).sets_may_overlap
    if scope.kind == "Flower app":
        protection = study.app_protection(app_masks.of_files(study_code.read_code(home, scope.app)))
    else:
        protection = study.protection(summary, declared, sets_may_overlap=sets_may_overlap)
    request = [
        study.claims(summary),
        study.data(summary, checks.offer),
        plan.section(summary),
        study.disclosure(summary, people.inherent, evidence=study.evidence(entry, policy)),
        protection,
    ]
    if not scope.only_tests:
        request.append(study.unbound(entry))
    if scope.app:
        request[2:2] = execution.sections(
            study_code.read_code(home, scope.app),
            home.site(),
            policy,
            is_app=scope.kind == "Flower app",
            trains=not scope.only_tests,
        )
    appendices = [history.waivers(entry, need)] if policy.approvals.enabled else []
    if scope.base:
        appendices.append(code.base_model(scope.base))
    if files and requirements:
        files["requirements"] = dataclasses.asdict(requirements)
        appendices.append(code.requirements(files["requirements"]))
    if files:
        approved_name = history.name_of_base(approved, policy) if approved else ""
        blocked_name = history.name_of_base(blocked, policy) if blocked else ""
        appendices.append(code.section(files, approved=approved_name, blocked=blocked_name))
    appendices.append(study.details(summary))

    def sections(*, is_printable: bool) -> list[Section]:
        body = [*request, *appendices]
        if scope.kind == "built-in task":
            body.insert(len(request), counts.section(people, is_printable=is_printable))
            if not is_printable:
                body.append(counts.details(people))
        findings = [
            *history.unconfirmed(entry, need),
            *checks.warnings,
            *counts.refusals(people, is_printable=is_printable),
        ]
        findings += [warning(risk.sentence) for risk in people.risks]
        if policy_gaps.UNMASKED in need.items:
            findings.append(Statement(reasons.UNMASKED))
        findings.append(_conclusion(findings, body, people, earlier, _ONE_MODEL if scope.only_tests else _COVERAGE))
        start = [history.decisions(entry, earlier, policy)] if earlier else []
        return [*start, study.overview(summary, findings), *own_decisions, *body]

    return Review(
        summary=summary,
        people=people,
        code=files,
        base=scope.base,
        refusals=[*checks.refusals, *(refusal.describe() for refusal in people.refusals if refusal.is_fatal)],
        fingerprint=_fingerprint(entry, people, need, earlier),
        coverage=need.coverage,
        sections=sections(is_printable=False),
        printable_sections=sections(is_printable=True),
    )


def _check(home: Home, policy: Policy, entry: Entry, summary: StudySummary, dataset_name: str) -> _Checks:
    checks = _Checks()
    scope = entry.scope
    try:
        dataset = datasets.resolve(home, home.site(), dataset_name)
        checks.offer += study.beyond_offer(summary, dataset, policy)
        if scope.kind != "Flower app":  # an app declares no protection
            refusals.check(policy, scope, dataset, refusals.task_of(scope))
        if summary.state == "pending":  # otherwise the study's own run may have spent the budget
            refusals.check_budget(home, policy, scope, dataset)
    except (PolicyError, RefusedError) as err:
        checks.refusals.append(err.message)
        text = f"Even with an approval, this site will refuse this study as requested: {quote(err.message)}."
        checks.warnings.append(warning(text))
    except _INVALID as err:
        reason = err.message if isinstance(err, FLError) else "they are malformed"
        checks.warnings.append(warning(f"The settings could not be checked against the policy: {quote(reason)}."))
    return checks


def _conclusion(
    findings: Sequence[Statement],
    body: Sequence[Section],
    people: People,
    earlier: Sequence[history.Earlier],
    covers: str,
) -> Statement:
    further = sum(statement.is_warning for section in body for statement in section.statements)
    if further:
        return Statement(f"The sections below have {counted(further, 'warning')}. {covers}")
    if findings or any(other.entry.is_blocked for other in earlier):
        return Statement(covers)
    if any(count.not_counted for count in people.counts):
        return Statement(f"This site could not check everything that may set people apart. {covers}")
    return Statement(f"This site's checks gave no warning. {covers}")


def _fingerprint(entry: Entry, people: People, need: coverage.Need, earlier: Sequence[history.Earlier]) -> str:
    """Covers which groups are small, because accepting one does not accept another of the same kind of risk."""
    risks = sorted(risk.kind for risk in people.risks)
    flagged = []
    for count in people.counts:
        if count.warning:
            small_groups = sorted(name for name, size in count.groups.items() if size < people.min_cell)
            flagged.append((count.analysis, count.subgroup, count.what, small_groups))
    flagged.sort()
    blocked = [other.entry.id for other in earlier if other.entry.is_blocked]
    shown = [entry.scope.digest, entry.study.submitter, risks, flagged, need.coverage.digest, blocked]
    return hashlib.sha256(json.dumps(shown).encode()).hexdigest()
