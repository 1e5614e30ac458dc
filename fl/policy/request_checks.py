"""Enforces the owner's policy on every request. An operation without a rule is refused.

``authorise`` runs before any data is read, and ``check_result`` before anything is charged or sent. For a masked
result, the protocol additionally checks the server's proposal against the same policy (``fl.secagg.policy``).
``minimums`` has the minimum counts of training and evaluation, and ``analysis_checks`` the limits on fits.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from fl.analyses import Analysis
from fl.data.holdout import BY_KEYS, holdout_of, parse_split
from fl.errors import ConfigError, TaskError
from fl.policy import analysis_checks, minimums, row_selections
from fl.policy.data import check_access
from fl.policy.request import Counts, DecodedRequest
from fl.protocol import operations
from fl.protocol.operations import Operation
from fl.queries import Moments
from fl.secagg.errors import PolicyError
from fl.tasks.builtin.row_filter import built_in_option
from fl.tasks.data.units import Part, count_people
from fl.tasks.registry.unloaded import UnloadedTask
from fl.tasks.weights import provenance

NO_KEYS = "this site has no keys for secure aggregation"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Which of the owner's restrictions apply to an operation."""

    releases: str
    """Empty if the result contains no statistic of the records. Otherwise the verb for refusals: the operation is then
    subject to ``allows_unmasked`` and ``privacy.required``, and is charged to the privacy budget if it has terms."""

    can_be_private: bool = False
    """Whether it may come with terms of differential privacy."""

    is_update: bool = False
    """Whether ``secagg.min_cohort`` applies."""

    is_query: bool = False
    """Whether the whole ``[data]`` table applies."""

    is_counts: bool = False
    """Whether the result consists of counts, which ``data.secagg_only`` covers."""

    needs_masks: bool = False
    """Whether it exists only as a masked sum."""


RULES: Mapping[type[Operation], Rule] = {
    operations.Initialise: Rule(releases=""),
    operations.FetchBase: Rule(releases=""),
    operations.DescribeModel: Rule(releases=""),
    operations.CompareModels: Rule(releases="compare an initial model", needs_masks=True),
    operations.SendIdentical: Rule(releases=""),  # the site verifies that other sites have the same tensors
    operations.AverageModels: Rule(releases="average an initial model", needs_masks=True),
    operations.CompareCalls: Rule(releases="compare a call of pooled"),
    operations.SendCall: Rule(releases=""),  # the site verifies that other sites make the same call
    operations.Ping: Rule(releases="", can_be_private=True),
    operations.CheckData: Rule(releases="", can_be_private=True),  # its detail is limited below
    operations.CountClasses: Rule(releases="evaluate", is_counts=True),
    operations.Evaluate: Rule(releases="evaluate"),
    operations.EvaluatePersonalised: Rule(releases="evaluate"),
    operations.Personalise: Rule(releases="", can_be_private=True),  # its result stays at the site
    operations.TrainBaseline: Rule(releases="", can_be_private=True),
    operations.CompareBaseline: Rule(releases="", can_be_private=True),
    operations.Trial: Rule(releases=""),  # only a finding leaves
    operations.Train: Rule(releases="train", can_be_private=True, is_update=True),
    operations.RunQuery: Rule(releases="answer queries", can_be_private=True, is_query=True),
}

_OF_OWN_MODEL = Rule(releases="send a model that may depend on its data")
"""Replaces the rules of ``Initialise`` and ``FetchBase`` for such a model, which is a result like an update."""


def authorise(job: DecodedRequest, *, checks_budget: bool = True) -> Rule:
    """Return the job's rule if the owner's policy allows the job, and with ``checks_budget`` also its privacy ledger.

    Raises:
        PolicyError: Naming the key of the policy that forbids it.
        RefusedError: If the privacy budget cannot cover it.
        ConfigError: If the site cannot answer it in the way that it is asked.
    """
    rule = RULES.get(type(job.operation))
    if rule is None:
        raise PolicyError(f"the site has no policy rule for the request {type(job.operation).__name__}", code="no_rule")
    if _asks_for_own_model(job):
        check_initial_model(job)
        rule = _OF_OWN_MODEL
    if rule.needs_masks and not job.is_masked:
        raise ConfigError(f"a site can only {rule.releases} with secure aggregation", public=True)
    if job.is_masked and isinstance(job.operation, operations.Preparation) and not rule.releases:
        raise ConfigError(f"{type(job.operation).__name__} is not a masked sum", public=True)
    if job.is_masked and job.secure is None:
        raise ConfigError(NO_KEYS, public=True, code="no_secagg_keys")
    if job.private and not rule.can_be_private:
        raise ConfigError(f"the phase {job.request.phase} does not support differential privacy", public=True)
    if job.private and isinstance(job.operation, operations.Train) and job.operation.variables:
        raise ConfigError("differential privacy does not cover a strategy's variables", public=True)
    if job.private and (method := job.training.personalisation) and method.method != "finetune":
        raise ConfigError(f"the method {method.method} does not support differential privacy", public=True)
    if job.request.stage == "forget":
        return rule
    if not isinstance(job.operation, operations.Ping):
        check_access(job.task, job.site)
        _check_holdout(job)
        _check_selections(job)
    if analysis_checks.is_fit(job):
        analysis_checks.check_options(job)
        if job.private:
            analysis_checks.check_private_query(job)
    if isinstance(job.operation, operations.Personalise | operations.Trial | operations.SendCall) and not job.private:
        job.policy.check_non_private()  # whether it fails depends on the records
    if operations.is_interval_query(job.operation) and (refusal := intervals_refusal(job)):
        raise PolicyError(refusal, key="data.intervals")
    if not rule.releases:
        return rule
    if not job.is_masked:
        _authorise_unmasked(job, rule)
    elif not job.private:  # the protocol refuses too, but could not name the budget
        job.policy.check_non_private()
    if checks_budget and job.private and (job.request.stage == "advertise" or not (job.is_masked or job.stored_answer)):
        job.private.ledger.check(job.privacy_charge)
    return rule


def check_result(job: DecodedRequest, rule: Rule, result: Counts) -> None:
    """Refuse an answer about too few rows or people.

    Raises:
        PolicyError: Naming the key.
    """
    if not rule.is_query:
        return
    if analysis_checks.is_fit(job) and not job.private:
        analysis_checks.check_rows(job, result.rows, result.people)
        analysis_checks.warn_of_coverage(job)
        return
    data = job.policy.data
    has_default_limit = data.min_rows == 1
    if job.operation.uses_split and not job.private and has_default_limit and result.rows < 1:
        raise PolicyError("the site has no evaluation examples", key="data.min_rows")
    data.check_rows(result.rows)
    if isinstance(job.query, Moments) and job.query.training_only:
        _check_both_parts(job, result)
    if job.operation.uses_split and not job.private:
        minimums.check_min_cell(job, "evaluation")
    if data.min_people and isinstance(job.task, Analysis) and job.operation.uses_split and not job.private:
        data.check_people(job.task.read(job.site, "evaluation").people)  # only complete cases are evaluated
    elif data.min_people:
        part: Part | None = "evaluation" if job.operation.uses_split else None
        if part is None and not (job.private or (holdout := holdout_of(job.site.split)).is_default):
            part = "evaluation" if holdout.fraction == 1 else "training"  # statistics leave the test set out
        data.check_people(count_people(job.task, job.site, part))


def _check_both_parts(job: DecodedRequest, training: Counts) -> None:
    """Apply the minimum counts to the evaluation rows too, because the statistics of all rows would reveal theirs."""
    data = job.policy.data
    if not data.has_minimums:
        return
    whole = job.task.survey(job.site)
    num_held_out = whole.rows - training.rows
    if not num_held_out:
        return
    minimums.check(job, "training", training.rows)
    try:
        data.check_rows(num_held_out)
        minimums.check(job, "evaluation", num_held_out)
        if whole.people and training.people:
            data.check_people(whole.people - training.people)
    except PolicyError as err:
        raise PolicyError(f"in its evaluation set, {err.message}", key=err.key) from err


def check_initial_model(job: DecodedRequest) -> None:
    """Refuse to build a run's initial model if it may depend on the records, and the owner requires noise.

    Raises:
        PolicyError: Naming the key.
    """
    try:
        if provenance.may_depend_on_data(job.task, job.site):
            job.policy.check_non_private()
    except PolicyError as err:
        problem = f"the task's model may depend on the records, so the run needs run.initial_model: {err.message}"
        raise PolicyError(problem, hint="name the untrained model's file there", code=err.code, key=err.key) from err


def _asks_for_own_model(job: DecodedRequest) -> bool:
    """Whether a request asks for unmasked tensors that may depend on the records. Only a loaded task can tell."""
    operation = job.operation
    is_initial_model = isinstance(operation, operations.Initialise) and not operation.list_buffers
    if not (is_initial_model or isinstance(operation, operations.FetchBase)) or isinstance(job.task, UnloadedTask):
        return False
    return provenance.may_depend_on_data(job.task, job.site)


def intervals_refusal(job: DecodedRequest) -> str:
    """Return why the site sends no sums for intervals; empty if it does. No data is read."""
    if hides_records(job):
        return "the sums for intervals have no form with differential privacy"
    if job.policy.data.intervals is False:
        return "the site's policy sets data.intervals = false"
    if job.policy.data.intervals or job.site.access.approved_intervals:
        return ""
    return "the site's policy does not allow the sums for intervals; its owner can set data.intervals = true"


def hides_records(job: DecodedRequest) -> bool:
    """Whether differential privacy applies, so that no text or digest that depends on a record may leave the site."""
    return bool(job.private) or job.policy.needs_noise


def allows_counts(job: DecodedRequest) -> bool:
    """Whether a data check may report the site's own numbers of rows, people and missing values."""
    return allows_unmasked(job) and not (hides_records(job) or job.policy.data.secagg_only)


def allows_unmasked(job: DecodedRequest) -> bool:
    """Whether the owner lets the site's own results leave it. Local noise is no permission: the centre chooses ε."""
    return job.policy.secagg.allows_unmasked(is_approved=bool(job.site.access.permits_unmasked))


def allows_sums(job: DecodedRequest) -> bool:
    """Whether class counts, confusion matrices and score histograms may be part of the result."""
    return job.is_masked or not job.policy.data.secagg_only


def _authorise_unmasked(job: DecodedRequest, rule: Rule) -> None:
    if not (job.private or job.policy.secagg.required):  # first, because no approval could settle it
        job.policy.check_non_private()
    job.policy.secagg.check_unmasked(rule.releases, is_approved=bool(job.site.access.permits_unmasked))
    if rule.is_update and job.secure:
        job.policy.secagg.check_cohort(job.request.cohort)
    if rule.is_query or isinstance(job.operation, operations.CompareCalls):
        job.policy.data.check_unmasked()
    if rule.is_counts and not allows_sums(job):
        raise PolicyError(
            "the site's policy sets data.secagg_only: class counts are only sent with secure aggregation",
            hint="add [secagg] to the run file, or list training.class_weights as numbers",
            key="data.secagg_only",
        )
    if job.private and job.private.terms.mode != "local":
        raise ConfigError(
            "distributed noise requires secure aggregation: one site's share is too small",
            public=True,
            code="needs_secagg",
        )


def _check_selections(job: DecodedRequest) -> None:
    """Refuse selections that the owner has neither declared nor approved. No data is read."""
    site, reads_rows = job.site, not isinstance(job.operation, operations.Initialise | operations.FetchBase)
    if job.private and built_in_option(job.task, "filter"):
        raise ConfigError("task.filter does not support differential privacy", public=True)
    if not reads_rows or site.access.approved_selections or row_selections.allows_any(job.policy):
        return
    if isinstance(job.task, UnloadedTask):  # its options are checked once it is loaded
        found = tuple(row_selections.of_split(site.split, uses_all_rows=True))
    else:
        found = row_selections.of_task(job.task, site.split)
    if found := row_selections.undeclared(found, job.policy, site.access, site.task, is_private=bool(job.private)):
        raise PolicyError(
            row_selections.explain(found),
            hint="the owner can declare it in the dataset's allow table (a holdout in data.holdouts), "
            "or enable approvals and approve the study",
        )


def _check_holdout(job: DecodedRequest) -> None:
    """Refuse a split that the site does not know, or whose column is not allowed. No data is read.

    Raises:
        ConfigError: If the split is unknown, or does not support differential privacy.
        PolicyError: Naming the column.
    """
    method, holdout = parse_split(job.site.split)
    if method not in ("hash", BY_KEYS) and job.site.split != "position":
        raise ConfigError(f"the site does not know the split method {method[:40]!r}", public=True)
    if holdout.is_default:
        return
    if job.private or job.policy.needs_noise:
        holdout.check_private()
    try:
        job.site.access.check_columns(filter(None, [holdout.column]), (), job.site.task)
    except TaskError as err:
        raise PolicyError(f"holdout.column: {err.message}", hint="use another column, or ask the owner") from err
