"""Applies an edited policy to a request whose task has already read the earlier one. Nothing is read or charged.

``request_checks.authorise`` is simply repeated. The limits that only the task can apply, because they need the records
or the protocol's state, are compared instead: if one that concerns the request is stricter, the work must be repeated.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from fl.policy import analysis_checks, request_checks
from fl.policy.loader import Policy
from fl.policy.request import DecodedRequest
from fl.protocol.operations import CheckData, RunQuery, computes
from fl.queries.base import KIND


def _is_higher(old: float, new: float) -> bool:
    return new > old


def _is_lower(old: float | str | None, new: float | str | None) -> bool:
    return _limit(new) < _limit(old)


def _limit(value: float | str | None) -> float:
    return math.inf if value is None or isinstance(value, str) else value


def _is_closed(old: str | bool, new: str | bool) -> bool:
    return old in ("any", True) and new != old


def _has_fewer_sums(old: Mapping[str, int], new: Mapping[str, int]) -> bool:
    return any(_is_lower(old.get(kind), sums) for kind, sums in new.items())


def is_narrower(old: Collection[str] | None, new: Collection[str] | None) -> bool:
    """Return whether a list of what is allowed has lost an item. ``None`` allows everything."""
    return new is not None and (old is None or not set(old) <= set(new))


def _is_replaced(old: object, new: object) -> bool:
    return bool(new) and new != old


_Limits = dict[str, Callable[[Any, Any], bool]]
"""For each key, whether a new value is stricter than an old one."""

_WRITTEN_KEYS = {"needs_noise": "privacy", "analyses.sums": "analyses.max_sums"}

_OF_RESULTS: _Limits = {
    "data.min_people": _is_higher,
    "data.min_cell": _is_higher,
    "data.groups": _is_closed,
    "data.paths": _is_closed,
    "data.row_numbers": _is_closed,
}
_OF_QUERIES: _Limits = {"data.min_rows": _is_higher}
_OF_COUNTS: _Limits = {"data.secagg_only": _is_higher, "secagg.required": _is_higher, "needs_noise": _is_higher}
_OF_FITS: _Limits = {
    "analyses.min_cell": _is_higher,
    "analyses.max_terms_per_row": _is_lower,
    "analyses.sums": _has_fewer_sums,
}
_OF_PRIVATE_RESULTS: _Limits = {"privacy.epsilon": _is_lower, "privacy.delta": _is_lower, "privacy.group": _is_replaced}
_OF_PROPOSALS: _Limits = {
    "secagg.min_sites": _is_higher,
    "secagg.max_dropout_fraction": _is_lower,
    "secagg.profiles": is_narrower,
    "secagg.suites": is_narrower,
    "secagg.max_clip": _is_lower,
    "secagg.max_parameters": _is_lower,
    "secagg.max_attempts": _is_lower,
    "secagg.aggregator": _is_replaced,
}
_OF_SURVIVORS: _Limits = {
    "secagg.min_aggregate": _is_higher,
    "secagg.min_difference": _is_higher,
    "secagg.similar_cohorts": lambda before, after: (before, after) == ("allow", "ask"),
}
_OF_BASES: _Limits = {"data.model_dirs": is_narrower}
_OF_VOTES: _Limits = {"vote": _is_replaced}
_OF_FLOWER_APPS: _Limits = {
    "secagg.required": _is_higher,
    "needs_noise": _is_higher,
    "privacy.epsilon_per_run": _is_lower,
    "privacy.modes": is_narrower,
    "privacy.protects": _is_replaced,
    **_OF_PRIVATE_RESULTS,
    **_OF_PROPOSALS,
}


def recheck(job: DecodedRequest, before: Policy, *, rows: int | None, has_base: bool) -> str:
    """Check a run file's request against the job's policy, and return the key of a limit that has become stricter.

    Args:
        job: The request, with the current policy.
        before: The policy that the task has applied.
        rows: The rows behind the result, once the task has finished.
        has_base: Whether the task loads a base model.

    Raises:
        InputError: If the policy refuses the request.
    """
    rule = request_checks.authorise(job, checks_budget=False)  # the task may have charged the ledger already
    if rule.releases and rows and not job.private:
        job.policy.data.check_rows(rows)
    limits = dict(_OF_BASES) if has_base else {}
    for group in _limits_of(job, rule):
        limits |= group
    key = _first_stricter(limits, before, job.policy)
    has_counts = isinstance(job.operation, CheckData) and rows is not None
    if has_counts and not (key or request_checks.allows_unmasked(job)):
        return "secagg.unmasked"
    return key


def recheck_app(policy: Policy, before: Policy) -> str:
    """As ``recheck`` for a Flower app, whose protection the site cannot see from outside."""
    return _first_stricter(_OF_FLOWER_APPS, before, policy)


def _limits_of(job: DecodedRequest, rule: request_checks.Rule) -> Iterator[_Limits]:
    if job.is_masked:
        yield _OF_PROPOSALS
    if job.request.stage in ("agree", "unmask"):
        yield _OF_SURVIVORS
    is_query = rule.is_query or isinstance(job.operation, CheckData)
    if not (computes(job.request) and (rule.releases or is_query)):
        return
    yield _OF_RESULTS
    if is_query or job.private:
        yield _OF_QUERIES
    if not (job.is_masked or job.private or rule.is_update):  # these keys also remove counts from an allowed reply
        yield _OF_COUNTS
    if job.private:
        yield _OF_PRIVATE_RESULTS
    if analysis_checks.is_fit(job):
        yield _OF_FITS
    if isinstance(job.operation, RunQuery) and job.operation.query.get(KIND) == "vote":
        yield _OF_VOTES


def _first_stricter(limits: _Limits, before: Policy, after: Policy) -> str:
    for key, is_stricter in limits.items():
        value_in = operator.attrgetter(key)
        if is_stricter(value_in(before), value_in(after)):
            return _WRITTEN_KEYS.get(key, key)
    return ""
