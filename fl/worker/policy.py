"""Enforces the owner's policy on every request. An operation without a rule is refused.

``authorise`` runs before any data is read, and ``check_result`` before anything is charged or sent. For a masked
result, the protocol additionally checks the server's proposal against the same policy (``fl.secagg.policy``).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from fl.errors import ConfigError
from fl.protocol import operations
from fl.protocol.operations import Operation
from fl.secagg.errors import PolicyError
from fl.worker.job import Job, Result

NO_KEYS = "this site has no keys for secure aggregation"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Which of the owner's restrictions apply to an operation."""

    releases: str
    """Empty if the result contains no statistic of the records. Otherwise the verb for refusals: the operation is then
    subject to ``secagg.required`` and ``privacy.required``, and is charged to the privacy budget if it has terms."""

    can_be_private: bool = False
    """Whether it may come with terms of differential privacy."""

    is_update: bool = False
    """Whether ``secagg.min_cohort`` applies."""

    is_query: bool = False
    """Whether the ``[data]`` table applies."""


RULES: Mapping[type[Operation], Rule] = {
    operations.Initialise: Rule(releases=""),
    operations.FetchBase: Rule(releases=""),
    operations.Ping: Rule(releases="", can_be_private=True),
    operations.CheckData: Rule(releases="", can_be_private=True),  # its detail is limited below
    operations.CountClasses: Rule(releases="evaluate"),
    operations.Evaluate: Rule(releases="evaluate"),
    operations.Train: Rule(releases="train", can_be_private=True, is_update=True),
    operations.RunQuery: Rule(releases="answer queries", can_be_private=True, is_query=True),
}


def authorise(job: Job) -> Rule:
    """Return the job's rule if the owner's policy allows the job.

    Raises:
        PolicyError: Naming the key of the policy that forbids it.
        RefusedError: If the privacy budget cannot cover it.
        ConfigError: If the site cannot answer it in the way that it is asked.
    """
    rule = RULES.get(type(job.operation))
    if rule is None:
        raise PolicyError(f"the site has no policy rule for the request {type(job.operation).__name__}")
    if job.is_masked and job.secure is None:
        raise ConfigError(NO_KEYS, public=True)
    if job.private and not rule.can_be_private:
        raise ConfigError(f"the phase {job.request.phase} does not support differential privacy", public=True)
    if not rule.releases:
        return rule
    if not job.is_masked:
        _authorise_unmasked(job, rule)
    if job.private and (job.request.stage == "advertise" or not (job.is_masked or job.stored_answer)):
        job.private.ledger.check(job.privacy_charge)
    return rule


def check_result(job: Job, rule: Rule, result: Result) -> None:
    """Refuse an answer about too few rows or people.

    Raises:
        PolicyError: Naming the key.
    """
    if rule.is_query and job.directory:
        job.data_policy.check_rows(result.rows)
        if job.query.counts_people:
            job.data_policy.check_people(result.people)


def hides_records(job: Job) -> bool:
    """Whether differential privacy applies, so that no text or digest that depends on a record may leave the site."""
    return bool(job.private or (job.secure and job.secure.policy().privacy_required))


def allows_counts(job: Job) -> bool:
    """Whether a data check may report the site's own numbers of rows, people and missing values."""
    return not (hides_records(job) or job.data_policy.secagg_only or (job.secure and job.secure.policy().required))


def _authorise_unmasked(job: Job, rule: Rule) -> None:
    if job.secure:
        job.secure.check_unmasked(rule.releases, is_private=job.private is not None)
        if rule.is_update:
            job.secure.policy().check_cohort(job.request.cohort)
    if rule.is_query:
        job.data_policy.check_unmasked()
    if job.private and job.private.terms.mode != "local":
        raise ConfigError("distributed noise requires secure aggregation: one site's share is too small", public=True)
